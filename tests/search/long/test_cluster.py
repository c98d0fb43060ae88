"""The recorded cluster seeds that are too expensive for CI. `make soak` runs them."""

from __future__ import annotations

import pytest

from tests.support.simulation.kept_seeds import KEPT, REGRESSION_SEED
from tests.support.simulation.report import show
from tests.support.simulation.seed import run_seed


@pytest.mark.parametrize("seed", [seed for seed in KEPT if seed != REGRESSION_SEED])
def test_recorded_seed(seed: int) -> None:
    outcome = run_seed(seed)
    assert not outcome.violations, show(outcome)
