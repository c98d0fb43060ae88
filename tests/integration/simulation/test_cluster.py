"""Full-cluster seeds run without violations, deterministically and with enough coverage."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.simulation.coverage import (
    COVERING_SEEDS,
    SEARCH_ADVICE,
    find_gaps,
)
from tests.support.simulation.parallel import run_shares
from tests.support.simulation.report import SeedTotals, show
from tests.support.simulation.seed import N_FAULTS, OPERATIONS_MIN, SeedOutcome

N_CHECKED_MIN = 200
"""Minimum of checked operations per seed."""
ALWAYS_SEEN = ("terms", "epochs", "sealed fragments", "records applied", "answers of how safe data is")

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def outcomes() -> list[SeedOutcome]:
    """Run the seeds. The first runs again after others, in a process with a different hash seed."""
    return list(run_shares([COVERING_SEEDS[0::2], [*COVERING_SEEDS[1::2], COVERING_SEEDS[0]]]))


def test_no_seed_has_violations(outcomes: list[SeedOutcome]) -> None:
    failed = [show(outcome) for outcome in outcomes if outcome.violations]
    assert not failed, "\n".join(failed)


def test_every_seed_has_enough_operations_and_faults(outcomes: list[SeedOutcome]) -> None:
    for outcome in outcomes:
        assert outcome.n_faults == N_FAULTS, show(outcome)
        assert outcome.n_acknowledged >= OPERATIONS_MIN, show(outcome)
        assert outcome.n_checked >= N_CHECKED_MIN, show(outcome)
        assert all(outcome.seen[label] for label in ALWAYS_SEEN), outcome.seen


@pytest.mark.timeout(3600)
def test_seeds_cover_all_fault_kinds_and_checkers(outcomes: list[SeedOutcome]) -> None:
    total = SeedTotals()
    for outcome in outcomes:
        total.add(outcome)
    print(total.summary())
    gaps = find_gaps(total)
    assert not gaps, f"No seed covers {sorted(gaps)}. {SEARCH_ADVICE}"


def test_seed_is_deterministic_across_processes(outcomes: list[SeedOutcome]) -> None:
    [(seed, _)] = Counter(result.seed for result in outcomes).most_common(1)
    first, second = [(result.trace_sum, result.n_events) for result in outcomes if result.seed == seed]
    assert first == second, f"seed {seed}"
