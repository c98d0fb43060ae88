"""`python -m tests.search.crash [--operations N] [--depth N] [--subject NAME]`: see `explore.py`.

Tries all sequences of that many operations, or with `--minutes` a random sample. Prints counts and, for the
first failures, the sequence, the crash point and the lost writes.
"""

from __future__ import annotations

import argparse
import os
import sys

from tests.support.crash.explore import DEPTH
from tests.support.crash.parallel import SUBJECTS, explore, explore_sample

FAILURES_SHOWN = 5


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.search.crash")
    parser.add_argument("--operations", type=int, default=2, help="operations per sequence (default 2)")
    parser.add_argument(
        "--depth", type=int, default=DEPTH, help=f"maximum depth of crashes during recovery (default {DEPTH})"
    )
    parser.add_argument(
        "--subject", choices=tuple(SUBJECTS), action="append", help="test only this subject (repeatable)"
    )
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    extent.add_argument("--minutes", type=float, help="try random sequences for this long, in one process")
    parser.add_argument("--seed", type=int, default=0, help="seed of the sample (default 0)")
    options = parser.parse_args()
    n_failures = 0
    names = options.subject or SUBJECTS
    for name in names:
        if options.minutes is None:
            outcome = explore(name, options.operations, options.depth, options.processes)
        else:
            seconds = 60 * options.minutes / len(names)
            outcome = explore_sample(name, options.operations, options.depth, options.seed, seconds)
        print(f"{name}: {outcome.counts}; {outcome.cpu_seconds:.0f} CPU seconds", flush=True)
        for failure in outcome.failures[:FAILURES_SHOWN]:
            print(f"  {failure}")
        n_failures += len(outcome.failures)
    print(f"{n_failures} failures" if n_failures else "no failures")
    return min(n_failures, 1)


if __name__ == "__main__":
    sys.exit(main())
