"""Raft's claims under every fault it must survive; see `raft_world.py`. A test's name has its seed."""

from __future__ import annotations

import pytest

from tests.support.properties.raft_world import World
from tests.support.seeds import seeds

KEPT = (*range(30), 2_981_232)
"""These always run. One that has failed belongs here too: the other seeds change with the source."""


@pytest.mark.parametrize("seed", [*KEPT, *seeds(45)])
def test_a_group_keeps_its_promises_and_recovers(seed: int) -> None:
    world = World(seed, n_voters=(1, 2, 3, 3, 3, 5)[seed % 6])
    world.run(6.0)
    world.recover(20.0)


def test_one_seed_always_gives_the_same_run() -> None:
    def run() -> tuple[int, dict[int, bytes], int]:
        world = World(3, n_voters=3)
        world.run(4.0)
        return world.committed, world.acknowledged, next(world.order)

    assert run() == run()
