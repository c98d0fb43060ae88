"""A reader behind a slow link requests each byte once, and still avoids a node that stays silent."""

from __future__ import annotations

import random

import pytest

from blockstore.chunk.client import ChunkReader
from blockstore.config import ATTEMPT_SECONDS
from blockstore.ids import MiB
from tests.unit.chunk.test_reader_driver import DATA, StoredTestValue

PATIENCE_SECONDS = 10.0


def store_value(k: int, m: int, size: int) -> StoredTestValue:
    stored = StoredTestValue(k, m, DATA[:size])
    stored.reader = ChunkReader(stored.cluster, stored.nodes, random.Random(2), None, PATIENCE_SECONDS)
    return stored


@pytest.mark.parametrize(("k", "m"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("size", [1000, 5 * MiB])
def test_slow_responses_are_not_requested_again(k: int, m: int, size: int) -> None:
    stored = store_value(k, m, size)
    nodes = stored.cluster.nodes.values()
    for node in nodes:
        node.delay = 3 * ATTEMPT_SECONDS
    assert stored.read(seconds=60) == stored.data
    assert sum(length for node in nodes for _, _, length in node.asked) == size


def test_silent_node_costs_one_attempt() -> None:
    stored = store_value(1, 2, 1000)
    stored.read()
    [preferred] = [node for node in stored.cluster.nodes.values() if node.asked]
    preferred.delay, began = 1000.0, stored.cluster.now()
    assert stored.read(seconds=60) == stored.data
    assert stored.cluster.now() - began < PATIENCE_SECONDS + 2 * ATTEMPT_SECONDS
