"""Raft safety and liveness under simulated faults (`raft_world.py`). Each test ID contains its seed."""

from __future__ import annotations

import pytest

from tests.support.properties import hidden_damage_world
from tests.support.properties.raft_world import RaftWorld, run_seed
from tests.support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(45))
def test_raft_group_stays_safe_and_recovers(seed: int) -> None:
    run_seed(seed)


@pytest.mark.parametrize("seed", seeds(6))
def test_raft_group_with_recovered_logs_stays_safe_and_recovers(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftWorld, "are_logs_recovered", True)
    run_seed(seed)


@pytest.mark.parametrize("seed", seeds(9))
def test_hidden_damage_to_one_disk_loses_no_committed_entry(seed: int) -> None:
    hidden_damage_world.run_seed(seed)


def test_simulation_is_deterministic() -> None:
    def run() -> tuple[int, dict[int, bytes], int]:
        world = RaftWorld(3, n_voters=3)
        world.run(4.0)
        return world.committed, world.acknowledged, next(world.order)

    assert run() == run()
