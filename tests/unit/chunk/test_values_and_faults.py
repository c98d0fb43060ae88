"""Reads and writes return correct bytes and leak no load accounting when members are faulty."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
import trio.testing

from blockstore.chunk.client import ChunkReader, DataWriter, NodeTable
from blockstore.codec.messages import Extent, Granted, Placement
from blockstore.errors import ProtocolViolation, QuorumLost
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from tests.unit.chunk.fake_nodes import VOLUME, FakeCluster

FAULTS = ("dead", "paused", "slow", "rotten", "misplaced", "forgetful")


def inject_fault(cluster: FakeCluster, disk: int, mode: str) -> None:
    node = cluster.nodes[disk]
    node.is_dead, node.is_paused = mode == "dead", mode == "paused"
    node.delay = 0.4 if mode == "slow" else node.delay
    for fragment in node.fragments.values():
        fragment.rotten, fragment.misplaced = mode == "rotten", mode == "misplaced"
    if mode == "forgetful":
        node.fragments.clear()


def loads(nodes: NodeTable) -> list[int]:
    return [node.load_bytes for node in nodes._nodes.values()]


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize(("k", "m"), [(1, 2), (2, 2), (4, 2)])
async def test_random_reads_tolerate_faults(
    k: int, m: int, seed: int, autojump_clock: trio.testing.MockClock
) -> None:
    rng, cluster, nodes = random.Random(seed), FakeCluster(6), NodeTable()
    nodes.update(cluster.view())
    writer = DataWriter(cluster, nodes, cluster.granter(k, m, 2 * MiB), random.Random(seed))
    values = [rng.randbytes(rng.choice((1, 100, 70 * KiB, 300 * KiB))) for _ in range(8)]
    extents = [await writer.write(value, trio.current_time() + 30) for value in values]
    bad = rng.sample(range(1, k + m + 1), rng.randint(1, m))
    # Without a spare fragment, a wrong one could not be identified.
    for position, disk in enumerate(bad):
        inject_fault(cluster, disk, rng.choice(FAULTS if position == 0 or k == 1 else FAULTS[:4]))
    reader = ChunkReader(cluster, nodes, random.Random(seed))
    for _ in range(6):
        wants, expected = list[Any](), list[bytes]()
        for index in rng.sample(range(len(values)), rng.randint(1, len(values))):
            start = rng.randrange(len(values[index]))
            end = rng.choice((len(values[index]), rng.randint(start + 1, len(values[index]))))
            start = rng.choice((0, start))
            wants.append((extents[index], cluster.placements, start, end))
            expected.append(values[index][start:end])
        is_whole = all(
            end - start == sum(item.length for item in value_extents)
            for value_extents, _, start, end in wants
        )
        if is_whole or not any(
            item.misplaced for disk in bad for item in cluster.nodes[disk].fragments.values()
        ):
            assert await reader.read_many(wants, trio.current_time() + 30) == expected
        assert loads(nodes) == [0] * 6
        assert cluster.n_released == cluster.n_payloads


async def test_a_read_that_is_cancelled_leaves_no_load_behind(autojump_clock: trio.testing.MockClock) -> None:
    cluster, nodes = FakeCluster(3), NodeTable()
    nodes.update(cluster.view())
    writer = DataWriter(cluster, nodes, cluster.granter(1, 2, 64 * MiB), random.Random(1))
    extents = await writer.write(bytes(600 * KiB), trio.current_time() + 30)
    for node in cluster.nodes.values():
        node.delay = 1.0
    reader = ChunkReader(cluster, nodes, random.Random(1))
    for seconds in (0.01, 0.2, 0.7):
        for n_wants in (1, 3):
            with trio.move_on_after(seconds) as scope:
                await reader.read_many([(extents, cluster.placements, 0, 500 * KiB)] * n_wants, 1e9)
            assert scope.cancelled_caught
            assert loads(nodes) == [0] * 3


async def test_quorum_lost_until_members_return(
    autojump_clock: trio.testing.MockClock,
) -> None:
    cluster, nodes = FakeCluster(3), NodeTable()
    nodes.update(cluster.view())
    writer = DataWriter(cluster, nodes, cluster.granter(2, 1, 64 * MiB), random.Random(1))
    data = random.Random(1).randbytes(100 * KiB)
    extents = await writer.write(data, trio.current_time() + 30)
    reader = ChunkReader(cluster, nodes, random.Random(1))
    for disk in (1, 2):
        inject_fault(cluster, disk, "dead")
    with pytest.raises(QuorumLost):
        await reader.read(extents, cluster.placements, 0, len(data), trio.current_time() + 5)
    cluster.nodes[1].is_dead = False
    assert await reader.read(extents, cluster.placements, 0, len(data), trio.current_time() + 5) == data


# --- what is granted


@pytest.mark.parametrize(
    ("disks", "capacity"), [((0, 0, 0), MiB), ((1, 2), MiB), ((1, 2, 3), 0), ((1, 2, 3, 4), MiB)]
)
async def test_invalid_grant_is_refused(
    disks: tuple[int, ...], capacity: int, autojump_clock: trio.testing.MockClock
) -> None:
    cluster, nodes, wrong = FakeCluster(4), NodeTable(), [True]
    nodes.update(cluster.view())
    grant = cluster.granter(1, 2, MiB)

    async def grant_wrongly_once(*asked: Any) -> Granted:
        if wrong:
            wrong.clear()
            return Granted(ChunkId(VOLUME, 1, 99), 1, Placement(1, 2, tuple(map(DiskId, disks))), capacity)
        granted: Granted = await grant(*asked)
        return granted

    writer = DataWriter(cluster, nodes, grant_wrongly_once, random.Random(1))
    with pytest.raises(ProtocolViolation):
        await writer.write(b"x" * 1_000, trio.current_time() + 30)
    assert await writer.write(b"x" * 1_000, trio.current_time() + 30)


async def test_unknown_disk_is_avoided(
    autojump_clock: trio.testing.MockClock,
) -> None:
    cluster, nodes = FakeCluster(4), NodeTable()
    nodes.update(cluster.view())
    cluster.nodes[9] = cluster.nodes.pop(2)
    cluster.nodes[9].disk = DiskId(9)
    writer = DataWriter(cluster, nodes, cluster.granter(1, 2, MiB), random.Random(1))
    cluster.place = lambda k, m: Placement(  # type: ignore[method-assign]
        k, m, tuple(map(DiskId, (1, 3, 4) if 9 in cluster.avoided[-1] else (1, 3, 9)))
    )
    (extent,) = await writer.write(b"x" * 1_000, trio.current_time() + 30)
    assert cluster.placements[extent.chunk].disks == (1, 3, 4)
    assert cluster.avoided == [(), (9,)]


async def test_stale_epoch_closes_all_open_chunks(
    autojump_clock: trio.testing.MockClock,
) -> None:
    cluster, nodes = FakeCluster(3), NodeTable()
    nodes.update(cluster.view())
    writer = DataWriter(cluster, nodes, cluster.granter(1, 2, 64 * MiB), random.Random(1), 3)
    cluster.grant_delay = 0.001
    for node in cluster.nodes.values():
        node.delay = 0.01
    results = list[tuple[Extent, ...]]()

    async def write() -> None:
        results.append(await writer.write(bytes(9 * MiB), trio.current_time() + 30))

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(write)
    assert cluster.n_grants == len(writer._open) == 3, "as many as it may have, though four write"
    cluster.epoch = 2
    for node in cluster.nodes.values():
        node.fenced = 2
    (extent,) = await writer.write(b"x" * 1_000, trio.current_time() + 30)
    assert (extent.chunk.epoch, cluster.n_grants) == (2, 4)
    assert len(cluster.finished) == 3


async def test_each_append_carries_the_grant_token(autojump_clock: trio.testing.MockClock) -> None:
    """Nodes refuse a client's bytes without it."""
    cluster, nodes, shown = FakeCluster(3), NodeTable(), list[bytes]()
    nodes.update(cluster.view())
    grant = cluster.granter(1, 2, MiB)

    async def with_token(*asked: Any) -> Granted:
        granted: Granted = await grant(*asked)
        return Granted(granted.chunk, granted.epoch, granted.placement, granted.capacity, b"token")

    for node in cluster.nodes.values():

        def serve(message: Any, payload: bytes, serve: Any = node.serve) -> Any:
            shown.append(message.grant)
            return serve(message, payload)

        node.serve = serve  # type: ignore[method-assign]
    writer = DataWriter(cluster, nodes, with_token, random.Random(1))
    for _ in range(2):
        await writer.write(b"x" * 1_000, trio.current_time() + 30)
    assert shown == [b"token"] * 6
