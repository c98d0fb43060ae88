"""A few seeds of `python -m tests.search.simulation --space` (invariant 22)."""

import pytest

from tests.support.simulation.report import show
from tests.support.simulation.space.seed import run_space_seed


@pytest.mark.parametrize("seed", [23, 25])
def test_full_disks_are_overwritten_among_faults(seed):
    outcome = run_space_seed(seed)
    assert not outcome.violations, show(outcome, is_space=True)
    assert outcome.n_faults
    assert outcome.seen["polls during a pass"]
    assert outcome.seen["writes under the invariant"] > outcome.n_acknowledged / 2
