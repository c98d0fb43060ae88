"""Full-cluster seeds retire open chunks without violations."""

from __future__ import annotations

import pytest

from tests.support.simulation.coverage import (
    RETIRED_PURPOSES,
    RETIRING_COVERAGE_SEEDS,
    SEARCH_RETIRING_ADVICE,
    run_retiring_seed,
)
from tests.support.simulation.report import show

pytestmark = pytest.mark.timeout(3600)


def test_seeds_retire_both_kinds_of_open_chunks() -> None:
    retired: set[str] = set()
    for seed in RETIRING_COVERAGE_SEEDS:
        outcome, purposes = run_retiring_seed(seed)
        assert not outcome.violations, show(outcome)
        retired |= purposes
    assert retired >= RETIRED_PURPOSES, SEARCH_RETIRING_ADVICE
