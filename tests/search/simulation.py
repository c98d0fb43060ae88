"""Simulate whole clusters from seeds.

    python -m tests.search.simulation --seed 7            one seed, with a trace of all its events
    python -m tests.search.simulation --seeds 1-500       many, one line each
    python -m tests.search.simulation --minutes 60        fresh seeds until the time is over
    python -m tests.search.simulation --cover 1-200       seeds that cover what the fixed seeds miss
    python -m tests.search.simulation --cover-retiring 1-200      a seed that retires both kinds of chunks
    python -m tests.search.simulation --space --minutes 60        seeds that overwrite small, full disks

Exit 0: no violation. Exit 1: violations, each with the command that shows how it came about, or a search for
coverage that found too little."""

from __future__ import annotations

import argparse
import itertools
import random
import sys
import time
from collections.abc import Iterable, Iterator

from tests.support.simulation.coverage import COVERING_SEEDS, RETIRED_PURPOSES, find_gaps, run_retiring_seed
from tests.support.simulation.parallel import N_PROCESSES, run_shares, share_seeds
from tests.support.simulation.report import SeedTotals, show
from tests.support.simulation.seed import run_seed
from tests.support.simulation.space.seed import run_space_seed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.search.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=int, help="run one seed and print its trace")
    which.add_argument("--seeds", metavar="A-B", help="run seeds A to B without traces")
    which.add_argument("--minutes", type=float, help="run new seeds for this many minutes")
    which.add_argument("--cover", metavar="A-B", help="find seeds that cover what the fixed seeds miss")
    which.add_argument(
        "--cover-retiring", metavar="A-B", help="find a seed that retires a journal chunk and a packed chunk"
    )
    parser.add_argument("--first-seed", type=int, help="first seed for --minutes (default: random)")
    parser.add_argument(
        "--processes", type=int, default=N_PROCESSES, help="number of worker processes (default: %(default)s)"
    )
    parser.add_argument("--space", action="store_true", help="run the seeds that check invariant 22")
    options = parser.parse_args()
    if options.space and (options.cover or options.cover_retiring):
        parser.error("--space needs --seed, --seeds or --minutes")
    if options.seed is not None:
        return _trace_seed(options.seed, is_space=options.space)
    if options.seeds is not None:
        return _run_many(_seed_range(options.seeds), options.processes, is_space=options.space)
    if options.cover is not None:
        return _search_coverage(_seed_range(options.cover), options.processes)
    if options.cover_retiring is not None:
        return _search_retiring(_seed_range(options.cover_retiring))
    return _run_many(_fresh(options.minutes, options.first_seed), options.processes, is_space=options.space)


def _seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _fresh(minutes: float, first: int | None) -> Iterator[int]:
    """Yield consecutive seeds, from a random start by default, until the time is over."""
    until = time.monotonic() + 60 * minutes
    if first is None:
        first = random.SystemRandom().randrange(10**6, 10**9)
    print(f"running from seed {first} for {minutes:g} minutes", flush=True)
    return itertools.takewhile(lambda _: time.monotonic() < until, itertools.count(first))


def _trace_seed(seed: int, *, is_space: bool) -> int:
    run = run_space_seed if is_space else run_seed
    outcome = run(seed, lambda when, machine, message: print(f"{when:9.4f} {machine:9} {message}"))
    print(show(outcome, is_space=is_space))
    return 1 if outcome.violations else 0


def _run_many(seeds: Iterable[int], n_processes: int, *, is_space: bool) -> int:
    total = SeedTotals()
    for outcome in run_shares(share_seeds(seeds, n_processes), run_space_seed if is_space else run_seed):
        print(show(outcome, is_space=is_space), flush=True)
        total.add(outcome)
    print(total.summary())
    return 1 if total.failed else 0


def _search_coverage(candidates: Iterable[int], n_processes: int) -> int:
    """Run the fixed seeds, then candidates until nothing is missing. Print each one that closes a gap."""
    total = SeedTotals()
    for outcome in run_shares(share_seeds(COVERING_SEEDS, n_processes)):
        print(show(outcome), flush=True)
        total.add(outcome)
    gaps = find_gaps(total)
    print(f"the fixed seeds miss: {', '.join(sorted(gaps)) or 'nothing'}", flush=True)
    needed = itertools.takewhile(lambda _: find_gaps(total), candidates)
    for outcome in run_shares(share_seeds(needed, n_processes)):
        total.add(outcome)
        closed, gaps = gaps - find_gaps(total), find_gaps(total)
        if outcome.violations:
            print(show(outcome), flush=True)
        if closed:
            print(f"add seed {outcome.seed}: it covers {', '.join(sorted(closed))}", flush=True)
    if gaps:
        print(f"still missing: {', '.join(sorted(gaps))}; try another range")
    return 1 if gaps or total.failed else 0


def _search_retiring(candidates: Iterable[int]) -> int:
    """Run candidates until one retires chunks of every purpose, or has a violation."""
    for seed in candidates:
        outcome, purposes = run_retiring_seed(seed)
        print(f"seed {seed} retires: {', '.join(sorted(purposes)) or 'nothing'}", flush=True)
        if outcome.violations:
            print(f"{show(outcome)}\n    with the same settings: --cover-retiring {seed}")
            return 1
        if purposes >= RETIRED_PURPOSES:
            print(f"add seed {seed}")
            return 0
    print("no seed retires both kinds of chunks; try another range")
    return 1


if __name__ == "__main__":
    sys.exit(main())
