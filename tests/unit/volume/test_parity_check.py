"""The parity check detects inconsistent fragments despite concurrent changes and failures."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from blockstore.codec.messages import CompareFragments, FragmentComparison
from blockstore.config import SCRUB_SECONDS
from blockstore.errors import Unavailable
from blockstore.ids import ChunkId, DiskId
from blockstore.runtime.interfaces import Payload, RpcResponse
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.parity_pace import EXTRA_RATE, ParityPace
from blockstore.volume.chunks.repair import RepairPlanner
from blockstore.volume.maintenance.parity_check import FIRST_SECONDS, ParityCheckTask
from tests.unit.volume.test_repair import VOLUME, chunk, table


class Nodes:
    """Fake nodes: disk n is at address n, and silent disks do not respond."""

    def __init__(self, pace=None, **disks_by_chunk: tuple[int, ...]) -> None:
        self.table = table(**disks_by_chunk)
        self.repairs = RepairPlanner(VOLUME, self.table)
        self.differing: dict[ChunkId, tuple[int, ...]] = {}
        self.silent = set[int]()
        self.asked: list[ChunkId] = []
        self.events: list[str] = []
        self.during = lambda: None
        world = SimpleNamespace(
            clock=SimpleNamespace(now=trio.current_time),
            nodes=SimpleNamespace(address_of_disk=lambda disk: None if disk in self.silent else disk),
            caller=self,
            parity_pace=pace or ParityPace(),
            control=SimpleNamespace(event=lambda kind, text: self.events.append(text)),
        )
        self.task = ParityCheckTask(cast("OwnerServices", world), self.table, self.repairs, random.Random(1))

    async def call(
        self, address: Any, message: CompareFragments, payload: Any, deadline: float
    ) -> RpcResponse:
        entry = self.table.find(message.chunk)
        assert entry is not None
        assert (message.sources, message.length) == (entry.placement.disks, entry.length)
        self.asked.append(message.chunk)
        self.during()
        if message.chunk.number == 9:
            raise Unavailable("A member is away.")
        return RpcResponse(
            FragmentComparison(self.differing.get(message.chunk, ())), Payload(memoryview(b""), int)
        )

    async def compare_for(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self.task.run()


async def test_every_chunk_is_checked_each_period_and_mismatch_is_repaired(
    autojump_clock: trio.testing.MockClock,
) -> None:
    nodes = Nodes(c1=(1, 2, 3), c2=(1, 2, 3), c3=(1, 2, 3), c9=(1, 2, 3), o4=(1, 2, 3), c5=(1,), c6=(1, 0, 3))
    nodes.differing = {chunk(2): (1,), chunk(3): (0, 2)}
    await nodes.compare_for(SCRUB_SECONDS)
    assert sorted(nodes.asked) == [chunk(number) for number in (1, 2, 3, 9)]
    assert nodes.repairs.differing == {(chunk(2), 1)}, "with several mismatches the faulty one is unknown"
    assert len(nodes.events) == 2
    await nodes.compare_for(2 * SCRUB_SECONDS)
    assert len(nodes.asked) == 12
    assert nodes.repairs.count_inconsistent() == 1
    nodes.table.drop(chunk(3))
    assert nodes.repairs.count_inconsistent() == 0


@pytest.mark.parametrize("what", ["dropped", "moved"])
async def test_chunk_moved_or_dropped_during_check_is_not_flagged(
    what: str, autojump_clock: trio.testing.MockClock
) -> None:
    nodes = Nodes(c1=(1, 2, 3))
    nodes.differing = {chunk(1): (1,)}
    nodes.during = lambda: (
        nodes.table.drop(chunk(1))
        if what == "dropped"
        else nodes.table.set_fragment_disk(chunk(1), 1, DiskId(7))
    )
    await nodes.compare_for(100)
    assert nodes.asked == [chunk(1)]
    assert (nodes.repairs.differing, nodes.events) == (set(), [])


async def test_unresponsive_node_does_not_block_other_checks(autojump_clock: trio.testing.MockClock) -> None:
    nodes = Nodes(c1=(1, 2, 3), c2=(1, 3, 2))
    nodes.silent = {3}
    await nodes.compare_for(100)
    assert nodes.asked == [chunk(2)]


async def test_volumes_of_a_node_share_the_extra_rate(autojump_clock):
    pace = ParityPace()
    volumes = [Nodes(pace, c1=(1, 2, 3)) for _ in range(100)]
    chunk_seconds = 3 * volumes[0].table.find(chunk(1)).length / EXTRA_RATE
    async with trio.open_nursery() as nursery:
        for volume in volumes:
            nursery.start_soon(volume.compare_for, FIRST_SECONDS + 9.5 * chunk_seconds)
    assert sum(len(volume.asked) for volume in volumes) == 10


def test_large_volume_is_checked_within_the_period_however_long_the_queue():
    pace, now = ParityPace(), 0.0
    pace.reserve(10**15, 10**15, now)
    for _ in range(1000):
        now += pace.reserve(10**10, 10**13, now)
    assert now == pytest.approx(SCRUB_SECONDS)
