"""At least one fixed seed of each simulator.

Each simulator checks its own invariants. `tests/integration` runs other seeds, and `make soak` replays
the recorded seeds of the core and cluster simulations.
"""

from __future__ import annotations

import pytest

from tests.support.properties import raft_world
from tests.support.simulation import mounts, trees
from tests.support.simulation.cores.timed import ACKNOWLEDGED_MIN, FAULTS_MIN, run_timed
from tests.support.simulation.cores.walk import STEPS, run_walk
from tests.support.simulation.report import show
from tests.support.simulation.seed import N_FAULTS, OPERATIONS_MIN, run_seed

RAFT_SEEDS = (*range(30), 2_981_232)
"""Add every Raft seed that fails."""


def test_cluster() -> None:
    outcome = run_seed(12)
    assert not outcome.violations, show(outcome)
    assert outcome.n_faults == N_FAULTS, show(outcome)
    assert outcome.n_acknowledged >= OPERATIONS_MIN, show(outcome)


def test_cluster_with_a_tree() -> None:
    outcome = run_seed(31, n_faults=8, n_operations=60)
    assert not outcome.violations, show(outcome)
    assert outcome.seen["changes of trees"] > 0


def test_cores_timed() -> None:
    report = run_timed(12)
    assert report.n_faults >= FAULTS_MIN
    assert report.n_acknowledged >= ACKNOWLEDGED_MIN


def test_cores_walk() -> None:
    assert run_walk(3746).n_steps >= STEPS


@pytest.mark.parametrize("seed", RAFT_SEEDS)
def test_raft(seed: int) -> None:
    raft_world.run_seed(seed)


def test_trees() -> None:
    n_changes, _ = trees.try_seed(1)
    assert n_changes > 3


def test_mounts() -> None:
    assert mounts.try_seed(1) > 10
