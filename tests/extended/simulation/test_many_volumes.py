"""Idle volumes do not slow down busy ones when a node fails or returns."""

from __future__ import annotations

import pytest

from tests.support.simulation.many_volumes import check_bounds, run_many_volumes

N_VOLUMES = 100


@pytest.mark.parametrize("kill_leader", [False, True])
def test_pauses_and_commits_are_bounded_and_owners_even_out(kill_leader: bool) -> None:
    check_bounds(run_many_volumes(N_VOLUMES, kill_leader=kill_leader), N_VOLUMES)
