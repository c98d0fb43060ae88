"""The time to open a cleanly closed embedded store, get one object and close it."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.markdown import section, table

N_ROUNDS = 100
WORKER = Path(__file__).with_name("embedded_open_worker.py")


class VisitTime(NamedTuple):
    wall_seconds: float
    cpu_seconds: float


def start_worker(stack: ExitStack) -> Callable[[str], VisitTime]:
    """Start a process with a store of its own, and return a function that times one visit to that store."""
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    command = [sys.executable, "-P", str(WORKER), f"{folder}/store"]
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )

    def visit(mode: str) -> VisitTime:
        assert process.stdout is not None
        print(mode, file=process.stdin, flush=True)
        return VisitTime(*map(float, process.stdout.readline().split()))

    visit("default")
    return visit


def measure(n_rounds: int = N_ROUNDS) -> str:
    rows = []
    with ExitStack() as stack:
        visit = start_worker(stack)
        for mode in ("default", "read-only"):
            times = [visit(mode) for _ in range(n_rounds)]
            rows.append([mode, *(f"{median(seconds) * 1e3:.1f}" for seconds in zip(*times, strict=True))])
    method = f"""A process opens a cleanly closed embedded store, gets its only object of 4 KiB and closes the
        store. Imports are not included. Figures are medians of {n_rounds} rounds."""
    return section(
        "Opening an embedded store", method, table(["Open", "Wall time (ms)", "CPU time (ms)"], rows)
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.embedded_open", description=__doc__)
    parser.add_argument("--rounds", type=int, default=N_ROUNDS)
    args = parser.parse_args()
    print(measure(args.rounds))


if __name__ == "__main__":
    main()
