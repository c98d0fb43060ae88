"""Replica selection order and temporary avoidance of slow nodes."""

from __future__ import annotations

import random
from collections import Counter

from blockstore.chunk.node_table import LOAD_GRANULARITY_BYTES, SUSPECT_SECONDS, NodeTable
from blockstore.codec.messages import NodeView, View
from blockstore.ids import DiskId, NodeId

HERE = "this machine"
MEMBERS = [(shard, DiskId(disk)) for shard, disk in enumerate((1, 2, 3))]


def view(*, here: int = 0, dead: int = 0, disks_of_first: tuple[int, ...] = (1,)) -> View:
    """Disk n is on node n; the first may have several."""
    nodes = tuple(
        NodeView(
            NodeId(n), f"host-{n}", 7000 + n, "", HERE if n == here else f"m{n}", (), n != dead,
            tuple(map(DiskId, disks_of_first)) if n == 1 else (DiskId(n),),
        )
        for n in (1, 2, 3)
    )  # fmt: skip
    return View("test", 1, NodeId(1), nodes, None)


def table(**mode: int) -> NodeTable:
    nodes = NodeTable(HERE)
    nodes.update(view(**mode))  # type: ignore[arg-type]
    return nodes


def order(nodes: NodeTable, now: float = 0.0, seed: int = 1) -> list[int]:
    result = [int(disk) for _, disk in nodes.sort_by_preference(MEMBERS, now, random.Random(seed))]
    assert nodes.preferred_disk([disk for _, disk in MEMBERS], now, random.Random(seed)) == result[0]
    return result


def test_local_node_is_first_and_dead_nodes_last() -> None:
    for here in (1, 2, 3):
        assert order(table(here=here))[0] == here
        assert order(table(here=here, dead=here))[-1] == here
    nodes = table()
    assert nodes.sort_by_preference([(0, DiskId(9)), (1, DiskId(3))], 0.0, random.Random(1))[-1] == (0, 9)
    assert nodes.preferred_disk([DiskId(0), DiskId(0)], 0.0, random.Random(1)) == 0
    assert nodes.preferred_disk([DiskId(0), DiskId(2)], 0.0, random.Random(1)) == 2


def test_slow_node_is_temporarily_avoided() -> None:
    nodes = NodeTable(HERE)
    nodes.update(view(here=1, disks_of_first=(1, 4)))
    nodes.suspect(DiskId(4), 10.0)
    assert order(nodes, 10.0)[-1] == 1
    assert not nodes.is_healthy(DiskId(1), 10.0)
    assert nodes.is_live(DiskId(1))
    nodes.update(view(here=1, disks_of_first=(1, 4)))  # what was seen stays
    assert order(nodes, 10.0 + SUSPECT_SECONDS / 2)[-1] == 1
    assert order(nodes, 10.0 + SUSPECT_SECONDS)[0] == 1
    assert nodes.is_healthy(DiskId(4), 10.0 + SUSPECT_SECONDS)


def test_loaded_node_is_tried_last() -> None:
    nodes = table()
    first, *_ = order(nodes)
    nodes.add_load(DiskId(first), LOAD_GRANULARITY_BYTES - 1)
    assert order(nodes)[0] == first, "a small difference in load is ignored"
    nodes.add_load(DiskId(first), 1)
    assert order(nodes)[-1] == first
    nodes.add_load(DiskId(first), -5 * LOAD_GRANULARITY_BYTES)
    nodes.add_load(DiskId(first), LOAD_GRANULARITY_BYTES - 1)
    assert order(nodes)[0] == first, "load cannot be negative"


def test_each_client_has_a_stable_preference() -> None:
    firsts = Counter(order(table(), seed=seed)[0] for seed in range(300))
    assert set(firsts) == {1, 2, 3}
    assert min(firsts.values()) > 50
    nodes = table()
    assert len({tuple(order(nodes, seed=seed)) for seed in range(20)}) == 1


def test_disk_address_follows_the_latest_view() -> None:
    nodes = table()
    result = nodes.address_of_disk(DiskId(2))
    assert result is not None
    assert (result.host, result.port, result) == ("host-2", 7002, nodes.address_of_node(NodeId(2)))
    nodes.update(view(disks_of_first=(2,)))
    assert nodes.address_of_disk(DiskId(1)) is None
    assert not nodes.is_live(DiskId(1))
    nodes.update(View("test", 2, NodeId(1), (), None))
    assert nodes.address_of_node(NodeId(2)) is None


def test_spread_reads_follow_the_speed_of_the_nodes() -> None:
    nodes, rng = table(), random.Random(1)
    nodes.spreads_reads = True

    def count_reads_of_first_node(slowdown: int) -> int:
        for _ in range(50):
            disks = []
            for _ in range(60):
                disks.append(nodes.preferred_disk((1, 2, 3), 0.0, rng))
                nodes.add_load(disks[-1], 110_000)
            for disk in set(disks):
                nodes.add_load(disk, -110_000 * disks.count(disk))
                nodes.note_batch(disk, 0.001 * disks.count(disk) * (slowdown if disk == 1 else 1))
        return disks.count(1)

    assert count_reads_of_first_node(4) <= 10
    assert 17 <= count_reads_of_first_node(1) <= 23
