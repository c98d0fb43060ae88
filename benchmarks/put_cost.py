"""The CPU time of small puts into an embedded store, in alternating runs with another installation.

Run `python -m benchmarks.put_cost --compare OTHER/bin/python`.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile

from benchmarks.markdown import section, spread, table

WORKLOADS = ("One put of 1 KiB", "One put in a batch of 500")
PROGRAM = """
import time, blockstore
with blockstore.open("store") as store:
    bucket, value = store.create_bucket("bench"), bytes(1_024)
    for number in range(100):
        bucket.put(f"warm/{number}", value)
    start = time.process_time()
    for number in range(1_000):
        bucket.put(f"single/{number % 500}", value)
    middle = time.process_time()
    for first in range(0, 10_000, 500):
        with bucket.batch() as batch:
            for number in range(first, first + 500):
                batch.put(f"batched/{number % 5_000}", b"value")
    print((middle - start) / 1_000 * 1e6, (time.process_time() - middle) / 10_000 * 1e6)
"""
"""The measured program, which uses only the released API. Half of its puts overwrite an object."""


def measure(other_python: str, n_rounds: int) -> str:
    pythons = (sys.executable, os.path.abspath(other_python))
    results: tuple[list[list[float]], ...] = ([], [])
    for number in range(n_rounds):
        for side in (number % 2, 1 - number % 2):
            results[side].append(_run(pythons[side]))
    rows = []
    for index, label in enumerate(WORKLOADS):
        ours, other = ([run[index] for run in runs] for runs in results)
        ratio = statistics.median(a / b for a, b in zip(ours, other, strict=True))
        rows.append([label, spread(ours, ".1f"), spread(other, ".1f"), f"{ratio:.2f}"])
    return section(
        "Cost of a put",
        f"The CPU time of the whole process, in {n_rounds} alternating runs.",
        table(["Workload", "CPU µs", "Other installation", "Ratio"], rows),
    )


def _run(python: str) -> list[float]:
    """Run the program and return the microseconds per put of each workload."""
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.run([python, "-c", PROGRAM], cwd=directory, check=True, stdout=subprocess.PIPE)
    return [float(word) for word in output.stdout.split()]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.put_cost", description=__doc__)
    parser.add_argument("--compare", required=True, metavar="PYTHON", help="the other installation")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    print(measure(args.compare, args.rounds))


if __name__ == "__main__":
    main()
