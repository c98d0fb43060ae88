"""The time to open a cleanly closed embedded store, get one object and close it, beside release 0.3.0."""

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
from tests.support.processes.release import released

N_ROUNDS = 100
BASELINE = "1756af66"
"""Release 0.3.0."""
WORKER = Path(__file__).with_name("embedded_open_worker.py")


class VisitTime(NamedTuple):
    wall_seconds: float
    cpu_seconds: float


def start_worker(stack: ExitStack, commit: str) -> Callable[[str], VisitTime]:
    """Start a process with a store of its own, and return a function that times one visit to that store."""
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    command = [*(released(commit) if commit else ()), sys.executable, "-P", str(WORKER), f"{folder}/store"]
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )

    def visit(mode: str) -> VisitTime:
        assert process.stdout is not None
        print(mode, file=process.stdin, flush=True)
        return VisitTime(*map(float, process.stdout.readline().split()))

    visit("default")
    return visit


def compare(old: list[float], new: list[float]) -> list[str]:
    """Return both medians in milliseconds, and the median ratio within a round."""
    ratio = median(after / before for before, after in zip(old, new, strict=True))
    return [f"{median(old) * 1e3:.1f}", f"{median(new) * 1e3:.1f}", f"{ratio:.2f}"]


def measure(n_rounds: int = N_ROUNDS, baseline: str = BASELINE) -> str:
    rows = []
    with ExitStack() as stack:
        workers = [start_worker(stack, commit) for commit in (baseline, "")]
        for mode in ("default", "read-only"):
            times: list[list[VisitTime]] = [[], []]
            for number in range(n_rounds):
                for side in (number % 2, 1 - number % 2):
                    times[side].append(workers[side](mode))
            for index, clock in enumerate(("wall time", "CPU time")):
                old, new = ([visit[index] for visit in visits] for visits in times)
                rows.append([f"{mode}, {clock}", *compare(old, new)])
    method = f"""A process opens a cleanly closed embedded store, gets its only object of 4 KiB and closes the
        store. Imports are not included. Figures are medians of {n_rounds} alternating rounds."""
    return section(
        "Opening an embedded store", method, table(["Open", f"{baseline} (ms)", "Now (ms)", "Ratio"], rows)
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.embedded_open", description=__doc__)
    parser.add_argument("--rounds", type=int, default=N_ROUNDS)
    parser.add_argument("--baseline", default=BASELINE, help="the commit to compare with")
    args = parser.parse_args()
    print(measure(args.rounds, args.baseline))


if __name__ == "__main__":
    main()
