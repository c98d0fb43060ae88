"""The speed of a mount, in alternating runs with `--export` and with another installation.

Run `python -m benchmarks.mount_cost --compare OTHER/bin/python`.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import blockstore
from benchmarks.markdown import section, spread, table
from benchmarks.small_files import COMMAND_SECONDS_MAX, N_NODES, create_source
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled

N_FILES = 1_000
WORKLOADS = {
    f"`tar x` of {N_FILES:,} small files": "tar xf ../source.tar",
    "Read them": "grep -rc '' source",
    "`ls -lR`, five times": "for _ in 1 2 3 4 5; do ls -lR source; done",
    "Write 64 MiB in 16 KiB calls": "dd if=/dev/zero of=large bs=16K count=4K status=none",
    "`rm -r`": "rm -r source",
}


def run_workloads(command: Sequence[str], directory: Path) -> list[float]:
    """Start a mount with `command`, and return the milliseconds of each workload."""
    durations = []
    with subprocess.Popen(command, cwd=directory.parent, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            if not process.stdout.readline():
                raise RuntimeError("The file tree could not be mounted. See the error above.")
            for script in WORKLOADS.values():
                began = time.perf_counter()
                subprocess.run(["sh", "-c", script], cwd=directory, check=True, stdout=subprocess.DEVNULL)
                durations.append((time.perf_counter() - began) * 1e3)
        finally:
            process.terminate()
            process.communicate(timeout=COMMAND_SECONDS_MAX)
    return durations


def measure(other_python: str, n_rounds: int) -> str:
    results: tuple[list[list[float]], ...] = ([], [], [])
    with (
        tempfile.TemporaryDirectory() as name,
        LocalCluster.create(Path(name, "cluster"), N_NODES) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        wait_until_settled(cluster)
        create_source(Path(name), N_FILES)
        directory = Path(name, "mount")
        directory.mkdir()
        sides = [[sys.executable], [os.path.abspath(other_python)], [sys.executable, "--export"]]
        for number in range(n_rounds):
            for side in ((number + step) % len(sides) for step in range(len(sides))):
                python, *options = sides[side]
                tree = store.create_file_tree(f"tree-{number}-{side}")
                command = [python, "-m", "blockstore_cli.main", "mount", tree.name, str(directory), *options]
                command += [f"state-{number}"] if options else []
                command += ["--store", cluster.location, "--credentials", str(cluster.credentials)]
                results[side].append(run_workloads(command, directory))
    rows = []
    for index, label in enumerate(WORKLOADS):
        plain, other, exported = ([run[index] for run in runs] for runs in results)
        ratios = [
            statistics.median(a / b for a, b in zip(*pair, strict=True))
            for pair in ((plain, other), (exported, plain))
        ]
        rows.append([label, spread(plain, ",.0f"), *(f"{ratio:.2f}" for ratio in ratios)])
    return section(
        "Cost of a mount",
        f"""Three kinds of mount alternate for {n_rounds} rounds on {N_NODES} nodes. A ratio is the median of
        the rounds' ratios of time.""",
        table(["Workload", "Plain mount, ms", "Plain to other installation", "`--export` to plain"], rows),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.mount_cost", description=__doc__)
    parser.add_argument("--compare", required=True, metavar="PYTHON", help="the other installation")
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    print(measure(args.compare, args.rounds))


if __name__ == "__main__":
    main()
