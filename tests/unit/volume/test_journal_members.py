"""Journal records become durable once and in order when members fail, hang or fill up."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from blockstore.chunk.lateness import ALL_SILENT_SECONDS
from blockstore.codec.files.journal_record import DeleteRecord, PutRecord
from blockstore.codec.messages import ANY, AppendFragment, FragmentAppended, SealFragment
from blockstore.config import CHUNK_BYTES_MAX, MEMBER_LATE_SECONDS, RESERVE_JOURNAL_BYTES
from blockstore.errors import BlockStoreError, DiskFailed, StaleEpoch
from blockstore.ids import ChunkId, DiskId, RequestId, SessionId
from blockstore.placement.policy import Policy
from blockstore.runtime.interfaces import Payload, RpcResponse
from blockstore.volume.chunks.allocator import ChunkAllocator
from blockstore.volume.journal.control_record import Deposed
from blockstore.volume.journal.writer import CommittedBatch, Journal
from blockstore.volume.journal.writer_driver import SILENT_SECONDS, JournalDriver
from tests.support.waiting import async_wait_until
from tests.unit.volume.control_in_memory import ME, FakeControlPlane, world_of
from tests.unit.volume.test_control_record import VOLUME, change_by_others, owner_context_of, record

POLICY = Policy.parse("replicated(2)")


class Disks:
    """Four fake disks, one per node, that respond immediately unless a fault is injected."""

    def __init__(self) -> None:
        self.lengths: dict[tuple[DiskId, ChunkId], int] = {}
        self.capacities: dict[ChunkId, int] = {}
        self.sealed: list[tuple[DiskId, ChunkId, int]] = []
        self.failing: dict[int, BlockStoreError] = {}
        self.silent, self.full, self.slow = set[int](), set[int](), set[int]()
        self.down = set[int]()

    def channel(self, disk: DiskId) -> Any:
        def post(message: Any, payload: Any, deadline: float, then: Callable[[object], None]) -> None:
            if disk in self.silent:
                return
            outcome: object = self.failing.get(disk)
            if isinstance(message, SealFragment):
                self.sealed.append((disk, message.chunk, message.length))
                return
            assert isinstance(message, AppendFragment)
            if outcome is None:
                fragment = disk, message.chunk
                assert self.lengths.get(fragment, 0) == message.offset
                if message.create is not None:
                    self.capacities[message.chunk] = message.create.capacity
                self.lengths[fragment] = message.offset + sum(map(len, payload))
                outcome = RpcResponse(
                    FragmentAppended(self.lengths[fragment]), Payload(memoryview(b""), lambda: None)
                )
            trio.lowlevel.current_trio_token().run_sync_soon(then, outcome)

        return SimpleNamespace(post=post)


class JournalDriverHarness:
    def __init__(self) -> None:
        self.control = FakeControlPlane(4)
        self.control.cluster.create("photos", POLICY.text)
        change_by_others(self.control, owner=ME)
        self.disks = disks = Disks()
        self.committed: list[CommittedBatch] = []
        self.refused: list[object] = []
        everything = frozenset(map(DiskId, (1, 2, 3, 4)))
        silent = lambda node: 99.0 if node in disks.silent else 0.0  # noqa: E731
        self.control.silent_seconds = silent  # type: ignore[attr-defined]
        world = world_of(
            self.control, local_disks=lambda: frozenset({DiskId(1)}), active_disks=lambda: everything,
            live_disks=lambda: everything - disks.silent, suspect_disks=lambda: frozenset(disks.failing),
            full_disks=lambda: frozenset(disks.full), slow_disks=lambda: frozenset(disks.slow),
            unhealthy_disks=lambda: frozenset({*disks.failing, *disks.slow}), network=disks,
            nodes=SimpleNamespace(address_of_disk=lambda disk: disk, distance=lambda disk: 2),
        )  # fmt: skip
        self.control.may_live = lambda node: node not in disks.down  # type: ignore[attr-defined]
        self.sealed: dict[ChunkId, int] = {}
        """The lengths in the chunk table that no journal record has set."""
        self.core = Journal(SessionId(1), 1, {})
        allocator = ChunkAllocator(VOLUME, record(self.control).epoch, random.Random(1))
        owner = SimpleNamespace(
            journal=self.core, allocator=allocator, apply=self.committed.append,
            refuse=lambda tokens, why: self.refused.extend(tokens),
            state=SimpleNamespace(chunks=SimpleNamespace(seal=self.sealed.__setitem__)),
        )  # fmt: skip
        self.driver = JournalDriver(owner_context_of(world, self.control, owner, POLICY))
        self.n_added = 0

    def add(self, n: int = 1) -> None:
        for _ in range(n):
            self.n_added += 1
            request = RequestId(SessionId(9), self.n_added)
            self.core.add(DeleteRecord(request, 0, b"k", ANY), None, self.n_added)
        self.driver.wake()

    @property
    def tokens(self) -> list[object]:
        return [token for commit in self.committed for token in commit.tokens if token is not None]

    @property
    def members(self) -> set[int]:
        """The disks of the current chunk."""
        assert self.core.writer is not None
        return {disk for _, disk in self.core.writer.members}


@asynccontextmanager
async def writing() -> AsyncGenerator[JournalDriverHarness]:
    harness = JournalDriverHarness()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.driver.run)
        harness.add()
        await trio.sleep(1)
        assert harness.tokens == [1]
        yield harness
        nursery.cancel_scope.cancel()
    numbers = [number for commit in harness.committed for number in range(len(commit.batch.records))]
    first = [commit.batch.base_sequence for commit in harness.committed]
    assert first == sorted(first)
    assert first[-1] + len(harness.committed[-1].batch.records) == len(numbers) + 1, "no sequence is left out"
    for commit in harness.committed:
        assert commit.chunk in {named.chunk for named in record(harness.control).journal}


@pytest.mark.parametrize("how", ["fails", "is silent"])
async def test_journal_moves_to_other_disks_after_member_failure(
    how: str, autojump_clock: trio.testing.MockClock
) -> None:
    async with writing() as harness:
        previous, length = (
            harness.core.chunk,
            harness.committed[-1].offset + harness.committed[-1].batch.length,
        )
        bad = max(harness.members)
        if how == "fails":
            harness.disks.failing[bad] = DiskFailed("sim", "EIO")
        else:
            harness.disks.silent.add(bad)
        harness.add(3)
        began = trio.current_time()
        await async_wait_until(lambda: len(harness.tokens) >= 4)
        assert trio.current_time() - began < (0.2 if how == "fails" else MEMBER_LATE_SECONDS + 0.5)
        assert harness.tokens == [1, 2, 3, 4]
        assert bad not in harness.members
        ended = [named for named in record(harness.control).journal if named.chunk == previous]
        assert [named.length for named in ended] == [length], "where all had it"
        assert {(chunk, at) for _, chunk, at in harness.disks.sealed} == {(previous, length)}


async def test_member_on_a_down_node_is_not_awaited(autojump_clock: trio.testing.MockClock) -> None:
    async with writing() as harness:
        harness.disks.silent = harness.disks.down = {max(harness.members)}
        harness.add()
        await trio.sleep(0.7 * MEMBER_LATE_SECONDS)
        assert harness.tokens == [1, 2]


async def test_idle_journal_leaves_offline_member(autojump_clock: trio.testing.MockClock) -> None:
    async with writing() as harness:
        previous, gone = harness.core.chunk, max(harness.members)
        harness.disks.silent.add(gone)
        await trio.sleep(SILENT_SECONDS)
        assert harness.driver.is_closed
        [listed] = record(harness.control).journal
        assert listed.length > 0
        assert harness.sealed == {previous: listed.length}, "it can be repaired"
        harness.add()
        await trio.sleep(1)
        assert harness.tokens == [1, 2]
        assert gone not in harness.members
        again = harness.core.chunk
        await trio.sleep(60)
        assert harness.core.chunk == again, "each costs a commit"


async def test_deposed_owner_stops_writing(autojump_clock: trio.testing.MockClock) -> None:
    harness, is_deposed = JournalDriverHarness(), False
    harness.add()
    with trio.move_on_after(1):
        await harness.driver.run()
    harness.disks.failing = dict.fromkeys((1, 2, 3, 4), StaleEpoch(VOLUME, 1, 2))
    harness.add()
    with trio.move_on_after(5):
        try:
            await harness.driver.run()
        except* Deposed:
            is_deposed = True
    assert is_deposed
    assert harness.tokens == [1]


async def test_full_store_accepts_deletes_rejects_puts_and_recovers(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with writing() as harness:
        assert harness.disks.capacities[harness.committed[0].chunk] == CHUNK_BYTES_MAX
        harness.disks.full = {1, 2, 3, 4}
        harness.disks.failing[max(harness.members)] = DiskFailed("sim", "EIO")
        put = PutRecord(RequestId(SessionId(9), 99), 0, b"k", b"", 1, 0, ANY, inline=True)
        harness.core.add(put, b"v", "put")
        harness.add()
        await trio.sleep(5)
        assert (harness.refused, harness.tokens, harness.driver.is_full) == (["put"], [1, 2], True)
        assert harness.core.chunk is not None
        assert harness.disks.capacities[harness.core.chunk] == RESERVE_JOURNAL_BYTES
        harness.disks.full.clear()
        await trio.sleep(1)
        assert not harness.driver.is_full
        harness.driver.abandon_chunk(harness.core.chunk)
        harness.add()
        await trio.sleep(1)
        assert harness.disks.capacities[harness.core.chunk] == CHUNK_BYTES_MAX
        assert harness.tokens == [1, 2, 3]


async def test_no_disk_is_avoided_when_all_are_late(autojump_clock: trio.testing.MockClock) -> None:
    async with writing() as harness:
        harness.disks.silent = {1, 2, 3, 4}
        harness.add()
        await trio.sleep(ALL_SILENT_SECONDS + 0.5)
        assert harness.tokens == [1]
        assert harness.driver._allocator.avoided(trio.current_time()) == frozenset()
        harness.disks.silent.clear()
        await trio.sleep(2 * ALL_SILENT_SECONDS)  # The next chunk gets twice the time.
        assert harness.tokens == [1, 2]


async def test_failed_disk_is_avoided_temporarily(autojump_clock: trio.testing.MockClock) -> None:
    async with writing() as harness:
        bad = max(harness.members)
        harness.disks.failing[bad] = DiskFailed("sim", "EIO")
        harness.add()
        await trio.sleep(0.5)
        assert harness.driver._allocator.avoided(trio.current_time()) == {bad}
        await trio.sleep(10)
        assert harness.driver._allocator.avoided(trio.current_time()) == frozenset()


async def test_degraded_journal_moves_when_disks_return(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = JournalDriverHarness()
    harness.disks.silent = {2, 3, 4}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.driver.run)
        harness.add()
        await trio.sleep(5)
        assert (harness.tokens, harness.members) == ([1], {1})
        harness.disks.silent.clear()
        await trio.sleep(1)
        assert harness.driver.is_closed
        harness.add()
        await trio.sleep(1)
        assert (harness.tokens, len(harness.members)) == ([1, 2], 2)
        nursery.cancel_scope.cancel()


async def test_simultaneous_records_share_an_append(autojump_clock: trio.testing.MockClock) -> None:
    async with writing() as harness:
        n_before = len(harness.committed)
        for _ in range(20):
            harness.add()
        await trio.sleep(1)
        assert harness.tokens == list(range(1, 22))
        assert len(harness.committed) - n_before <= 2
