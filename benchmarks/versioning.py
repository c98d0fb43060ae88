"""The CPU time of versioned and unversioned buckets."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.markdown import section, table

N_ROUNDS, N_NAMES, N_VERSIONS = 40, 2_000, 100_000
WORKER = Path(__file__).with_name("versioning_worker.py")

Worker = Callable[[str], float]
"""Runs a workload of `versioning_worker.py`, and returns the CPU seconds per operation."""


def start_worker(stack: ExitStack, *arguments: object) -> Worker:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    command = [sys.executable, "-P", WORKER, folder, *map(str, arguments)]
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )

    def run(workload: str) -> float:
        assert process.stdout is not None
        print(workload, file=process.stdin, flush=True)
        return float(process.stdout.readline())

    run("get")
    return run


def compare(sides: list[tuple[Worker, str]], n_rounds: int) -> list[str]:
    """Return the first side's time in microseconds, and the median ratio of each other side to it."""
    times: list[list[float]] = [[] for _ in sides]
    for number in range(n_rounds):
        for offset in range(len(sides)):
            index = (number + offset) % len(sides)
            worker, workload = sides[index]
            times[index].append(worker(workload))
    ratios = (median(own / first for own, first in zip(each, times[0], strict=True)) for each in times[1:])
    return [f"{median(times[0]) * 1e6:.1f}", *(f"{ratio:.2f}" for ratio in ratios)]


def measure(n_rounds: int = N_ROUNDS, n_versions: int = N_VERSIONS) -> str:
    rows = []
    for route in ("embedded", "node"):
        with ExitStack() as stack:
            workers = [start_worker(stack, route, kind, N_NAMES, 0) for kind in ("plain", "versioned")]
            for workload in ("get", "list", "put"):
                rows.append(
                    [f"{workload}, {route}", *compare([(each, workload) for each in workers], n_rounds)]
                )
    with ExitStack() as stack:
        worker = start_worker(stack, "node", "versioned", N_NAMES, n_versions)
        depths = [
            [verb, *compare([(worker, f"{verb}-shallow"), (worker, f"{verb}-deep")], n_rounds)]
            for verb in ("get", "put")
        ]
    method = f"""CPU time of the client and the store together, for {N_NAMES:,} names, each written three
        times with 4 KiB. The store is embedded, or one node with TLS. Requests are sequential, and a listing
        counts per name. Ratios are medians of {n_rounds} alternating rounds."""
    return section(
        "Versioning",
        method,
        table(["Operation", "Unversioned (µs)", "Versioned, ratio"], rows),
        table(["Operation on a node", "About 10 versions (µs)", f"{n_versions:,} versions, ratio"], depths),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versioning", description=__doc__)
    parser.add_argument("--rounds", type=int, default=N_ROUNDS)
    parser.add_argument("--versions", type=int, default=N_VERSIONS, help="the versions of one name")
    args = parser.parse_args()
    print(measure(args.rounds, args.versions))


if __name__ == "__main__":
    main()
