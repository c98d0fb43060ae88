"""Runs core simulation seeds in parallel processes and prints replay commands for failures."""

from __future__ import annotations

import os
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from tests.support.spread import spread

PART_SEEDS = 20
"""Seeds per process: a few seconds of work, for load balance.

The process then exits without garbage collection, because finding a world's reference cycles costs a sixth of
the time and breaking them a fifteenth.
"""
FAILURES_SHOWN_MAX = 20


@dataclass
class SeedBatchOutcome[R]:
    reports: list[R] = field(default_factory=list[R])
    failures: list[tuple[int, str]] = field(default_factory=list[tuple[int, str]])

    def merge(self, other: SeedBatchOutcome[R]) -> None:
        self.reports += other.reports
        self.failures += other.failures


def run_seeds[R](
    run: Callable[[int], R], seeds: Iterable[int], processes: int | None = None, until: float | None = None
) -> SeedBatchOutcome[R]:
    """Call the module-level function `run` for each seed. No seed starts after the Unix time `until`."""
    ordered = list(seeds)
    parts = [(run, ordered[at : at + PART_SEEDS], until) for at in range(0, len(ordered), PART_SEEDS)]
    outcome: SeedBatchOutcome[R] = SeedBatchOutcome()
    for partial_outcome in spread(_run_part, parts, processes):
        outcome.merge(partial_outcome)
    return outcome


def _run_part[R](part: tuple[Callable[[int], R], list[int], float | None]) -> SeedBatchOutcome[R]:
    return run_here(*part)


def run_here[R](
    run: Callable[[int], R], seeds: Iterable[int], until: float | None = None
) -> SeedBatchOutcome[R]:
    outcome: SeedBatchOutcome[R] = SeedBatchOutcome()
    for seed in seeds:
        if until is not None and time.time() >= until:
            break
        try:
            outcome.reports.append(run(seed))
        except Exception as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            location = f"{os.path.basename(where.filename)}:{where.lineno}"
            outcome.failures.append((seed, f"{type(error).__name__} at {location}: {error}"))
    return outcome


def format_failures[R](outcome: SeedBatchOutcome[R], option: str) -> str:
    """Format the failures, each with a replay command that ends in `option`."""
    return "\n".join(
        f"seed {seed}: {why}\n  replay: python -m tests.search.cores {seed}{option}"
        for seed, why in sorted(outcome.failures)[:FAILURES_SHOWN_MAX]
    )
