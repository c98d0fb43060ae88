"""The fixed seeds of the cluster simulation cover every kind of fault and every checker."""

from __future__ import annotations

import pytest

from tests.integration.simulation.test_cluster import SEEDS
from tests.support.simulation.plan import ALL_KINDS
from tests.support.simulation.report import Total, show
from tests.support.simulation.shares import in_turns, run_shares


@pytest.mark.timeout(3600)
def test_all_kinds_of_faults_happen_and_all_is_looked_at() -> None:
    total = Total()
    for outcome in run_shares(in_turns(SEEDS)):
        assert not outcome.violations, show(outcome)
        total.add(outcome)
    print(total.summary())
    assert all(total.mishaps.values()), f"some never happened: {total.mishaps}"
    assert all(total.seen.values()), f"some were never looked at: {total.seen}"
    assert [kind for kind in ALL_KINDS if not total.faults[kind]] == []
