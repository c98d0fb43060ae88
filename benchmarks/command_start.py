"""The CPU time of short commands, which is mostly that of their imports.

To alternate with another installation, run `python -m benchmarks.command_start --compare OTHER/bin/python`.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.markdown import section, spread, table
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled

ROUNDS = 15
COMMAND = ("-c", "from blockstore_cli.start import main; main()")
"""The interpreter arguments that do what the `blockstore` script does."""


def measure(other_python: str | None = None, n_rounds: int = ROUNDS) -> str:
    pythons = [sys.executable, *([os.path.abspath(other_python)] if other_python else [])]
    rows = []
    with tempfile.TemporaryDirectory() as name, LocalCluster.create(Path(name, "cluster"), 3) as nodes:
        wait_until_settled(nodes)
        directory = Path(name)
        cluster = ("--store", nodes.location, "--credentials", str(nodes.credentials))
        (directory / "file").write_bytes(b"content")
        _store_object(sys.executable, directory, cluster)
        embedded = ("--store", "embedded")
        _store_object(pythons[-1], directory, embedded)  # An older release may not open a newer store.
        workloads = {
            "`python -c pass`": ("-c", "pass"),
            "`blockstore --help`": (*COMMAND, "--help"),
            "`blockstore stat`, cluster with TLS": (*COMMAND, "stat", "docs:file", *cluster),
            "`blockstore stat`, embedded store": (*COMMAND, "stat", "docs:file", *embedded),
        }
        for label, arguments in workloads.items():
            rounds = [[_run(python, arguments, directory) for python in pythons] for _ in range(1 + n_rounds)]
            measured = rounds[1:]  # The first round fills the bytecode cache.
            row = [label, *(spread(times, ".0f") for times in zip(*measured, strict=True))]
            if other_python:
                row.append(f"{statistics.median(ours / other for ours, other in measured):.2f}")
            rows.append(row)
    return section(
        "Starting a command",
        f"The user and system CPU time of the whole process, in {n_rounds} runs with cached bytecode.",
        table(["Command", "CPU ms", *(["Other installation", "Ratio"] if other_python else [])], rows),
    )


def _run(python: str, arguments: Sequence[str], directory: Path) -> float:
    """Run the interpreter and return its CPU time in milliseconds."""
    # A private bytecode cache treats read-only and writable installations alike.
    environment = {**os.environ, "PYTHONPYCACHEPREFIX": str(directory / "bytecode")}
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPATH", "BLOCKSTORE", "BLOCKSTORE_CREDENTIALS"):
        environment.pop(name, None)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [python, *arguments], cwd=directory, env=environment, stdout=subprocess.DEVNULL, check=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def _store_object(python: str, directory: Path, store: Sequence[str]) -> None:
    _run(python, (*COMMAND, "bucket", "create", "docs", *store), directory)
    _run(python, (*COMMAND, "put", "file", "docs:file", *store), directory)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.command_start", description=__doc__)
    parser.add_argument("--compare", metavar="PYTHON", help="the interpreter of another installation")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="the number of runs of each command")
    args = parser.parse_args()
    print(measure(args.compare, args.rounds))


if __name__ == "__main__":
    main()
