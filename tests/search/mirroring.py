"""Simulate a mirrored volume in two clusters from seeds.

    python -m tests.search.mirroring --seed 7          one seed, with a trace of its events
    python -m tests.search.mirroring --seeds 1-500     many, one line each
    python -m tests.search.mirroring --minutes 60      fresh seeds until the time is over

With --commands, a careless operator runs any role command and restores sites from older images.

Exits with 1 if a seed violates a rule.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Iterable

from tests.search.simulation import _fresh, _seed_range
from tests.support.simulation.mirroring.commands import run_commands
from tests.support.simulation.mirroring.seed import run_seed

COMMAND = "python -m tests.search.mirroring"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog=COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=int, help="run one seed and print its trace")
    which.add_argument("--seeds", metavar="A-B", help="run seeds A to B without traces")
    which.add_argument("--minutes", type=float, help="run new seeds for this many minutes")
    parser.add_argument("--first-seed", type=int, help="first seed for --minutes (default: random)")
    parser.add_argument("--commands", action="store_true", help="run arbitrary commands and restores")
    options = parser.parse_args()
    run, command = (run_commands, f"{COMMAND} --commands") if options.commands else (run_seed, COMMAND)
    if options.seed is not None:
        run(options.seed, lambda when, machine, message: print(f"{when:9.4f} {machine:9} {message}"))
        return 0
    if options.seeds is not None:
        return _run_many(run, command, _seed_range(options.seeds))
    return _run_many(run, command, _fresh(options.minutes, options.first_seed))


def _run_many(run: Callable[[int], Counter[str]], command: str, seeds: Iterable[int]) -> int:
    totals, n_seeds, n_failed = Counter[str](), 0, 0
    for seed in seeds:
        n_seeds += 1
        try:
            totals += run(seed)
        except Exception as error:
            n_failed += 1
            print(f"FAILED: {command} --seed {seed}: {_first_leaf(error)!r:.300}", flush=True)
        else:
            print(f"seed {seed} passed", flush=True)
    print(", ".join(f"{name}: {count:,}" for name, count in sorted(totals.items())))
    print(f"{n_seeds} seeds, {n_failed} failed")
    return 1 if n_failed else 0


def _first_leaf(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


if __name__ == "__main__":
    sys.exit(main())
