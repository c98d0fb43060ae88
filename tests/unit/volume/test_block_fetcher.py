"""The index block fetcher batches requests and calls each waiter exactly once."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import cast

import pytest
import trio

from blockstore.chunk.reader_driver import ChunkReader
from blockstore.codec.files.run_file import RunEntry, StoredVersion, encode_version
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, Unavailable
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.volume.chunks.node_services import OnRead, OwnerServices
from blockstore.volume.journal.block_fetcher import RunBlockFetcher, with_blocks
from blockstore.volume.lsm.block_cache import BlockCache, HeldBlocks
from blockstore.volume.lsm.sorted_run import BlockRange, BlocksMissing, SortedRun
from tests.support import lsm_runs
from tests.support.lsm_runs import RunStore
from tests.support.waiting import LIMIT_SECONDS

VOLUME = VolumeId(1)
ENTRIES: list[RunEntry] = [
    (b"%d" % number, encode_version(StoredVersion(number + 1, b"m")), ()) for number in range(6)
]


class Nodes:
    """A fake `ChunkReader` that responds when the test allows it."""

    def __init__(self, store: RunStore, run: SortedRun) -> None:
        self.rounds: list[int] = []
        self.seconds_left: list[float] = []
        self.error: BlockStoreError | None = None
        self.failing_extents: object = None  # fail only reads of these extents; None fails all
        self.asked, self.answers = trio.Event(), trio.Event()
        self.returns_corrupt_data = False
        self._whole = bytes(store.data_of(run, 0, run.n_blocks))

    async def read_many(
        self, wants: Sequence[tuple[object, object, int, int]], deadline: float
    ) -> list[bytes]:
        self.rounds.append(len(wants))
        self.seconds_left.append(float(deadline) - RealClock().now())
        self.asked.set()
        await self.answers.wait()
        if self.error is not None and (
            self.failing_extents is None or self.failing_extents in [extents for extents, *_ in wants]
        ):
            raise self.error
        results: list[bytes] = []
        for extents, _, start, end in wants:
            at = extents[0].offset + start  # type: ignore[index] # as extents_of says
            data = self._whole[at : at + end - start]
            results.append(bytes(len(data)) if self.returns_corrupt_data else data)
        return results


class OwnDisk:
    """A fake `LocalReader` whose disk holds the chunk."""

    def __init__(self, whole: bytes) -> None:
        self.n_read = 0
        self.is_damaged = False
        self._whole = whole

    def read(self, disk: DiskId, chunk: ChunkId, offset: int, length: int, on_done: OnRead) -> None:
        assert disk == 1
        self.n_read += 1
        on_done(Corrupt("a fragment", "rot") if self.is_damaged else self._whole[offset : offset + length])

    def read_unchecked_now(self, disk: DiskId, chunk: ChunkId, offset: int, length: int) -> memoryview | None:
        self.n_read += 1
        data = bytearray(self._whole[offset : offset + length])
        data[-1] ^= self.is_damaged
        return memoryview(data)


class FetcherHarness:
    def __init__(self, own_disks: frozenset[DiskId] = frozenset()) -> None:
        store = RunStore(VOLUME)
        self.cache = BlockCache(0)
        self.run = store.run_of(ENTRIES, self.cache)
        self.nodes = Nodes(store, self.run)
        self.disk = OwnDisk(bytes(store.data_of(self.run, 0, self.run.n_blocks)))
        world = SimpleNamespace(
            reader=self.nodes, clock=RealClock(), local=self.disk, local_disks=lambda: own_disks
        )
        self.fetcher = RunBlockFetcher(cast(OwnerServices, world))
        self.held: dict[str, HeldBlocks] = {}
        self.told: list[tuple[str, BlockStoreError | None]] = []
        self.has_enough_responses = trio.Event()
        self._n_expected = 0

    def prefetch(self, name: str, *blocks: int) -> None:
        def on_there(why: BlockStoreError | None) -> None:
            self.told.append((name, why))
            if len(self.told) == self._n_expected:
                self.has_enough_responses.set()

        self._n_expected += 1
        self.has_enough_responses = trio.Event()
        ranges = tuple(BlockRange(self.run, block, block + 1) for block in blocks)
        self.held[name] = {}
        if self.fetcher.load_missing(BlocksMissing(ranges), self.held[name], on_there):
            on_there(None)

    def extents_of(self, block: int) -> object:
        """Return the extents of a block."""
        return self.run.extents_of(block, block + 1)[0]

    def has(self, name: str) -> list[int]:
        """Return the blocks fetched for the named request."""
        return sorted(block for _, block in self.held[name])


@asynccontextmanager
async def running() -> AsyncGenerator[FetcherHarness]:
    harness = FetcherHarness()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.fetcher.run)
        with trio.fail_after(LIMIT_SECONDS):
            yield harness
        nursery.cancel_scope.cancel()


async def test_requests_during_a_fetch_share_the_next() -> None:
    async with running() as harness:
        harness.prefetch("first", 0)
        await harness.nodes.asked.wait()
        harness.prefetch("second", 1, 2)
        harness.prefetch("third", 2)
        assert harness.told == [], "no callback runs immediately"
        harness.nodes.answers.set()
        await harness.has_enough_responses.wait()
        assert harness.told == [("first", None), ("second", None), ("third", None)]
        assert harness.nodes.rounds == [1, 2], "a shared block is fetched once"
        assert [harness.has(name) for name in ("first", "second", "third")] == [[0], [1, 2], [2]]
        assert harness.fetcher.n_fetched == 4


@pytest.mark.parametrize("rots", [False, True])
async def test_failed_fetch_notifies_all_waiters_and_next_succeeds(rots: bool) -> None:
    async with running() as harness:
        harness.nodes.error, harness.nodes.returns_corrupt_data = (
            None if rots else Unavailable("nobody answers"),
            rots,
        )
        harness.nodes.answers.set()
        harness.prefetch("first", 0)
        harness.prefetch("second", 1)
        await harness.has_enough_responses.wait()
        expected = Corrupt if rots else Unavailable
        assert [(name, type(why)) for name, why in harness.told] == [
            ("first", expected),
            ("second", expected),
        ]
        assert harness.has("first") == []
        harness.nodes.error, harness.nodes.returns_corrupt_data = None, False
        harness.prefetch("again", 0)
        await harness.has_enough_responses.wait()
        assert harness.told[2:] == [("again", None)]
        assert harness.has("again") == [0]


async def test_local_block_is_read_immediately_unless_damaged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lsm_runs, "EXTENT_BYTES", 1_000_000)
    harness = FetcherHarness(frozenset({DiskId(1)}))
    harness.prefetch("near", 1, 3)
    assert (harness.told, harness.has("near"), harness.disk.n_read) == ([("near", None)], [1, 3], 2)
    harness.disk.is_damaged = True
    harness.nodes.answers.set()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.fetcher.run)
        with trio.fail_after(LIMIT_SECONDS):
            harness.prefetch("damaged", 2)
            await harness.has_enough_responses.wait()
        nursery.cancel_scope.cancel()
    assert (harness.told[1:], harness.has("damaged"), harness.nodes.rounds) == ([("damaged", None)], [2], [1])


def test_read_now_returns_local_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lsm_runs, "EXTENT_BYTES", 1_000_000)
    harness = FetcherHarness(frozenset({DiskId(1)}))
    data = harness.fetcher.read_now(harness.run, 1)
    assert data is not None
    assert list(harness.run.bodies(1, 2, data))
    assert FetcherHarness().fetcher.read_now(harness.run, 1) is None, "not on a disk of this node"
    harness.disk.is_damaged = True
    rotten = harness.fetcher.read_now(harness.run, 1)
    assert rotten is not None
    with pytest.raises(Corrupt):
        list(harness.run.bodies(1, 2, rotten))


async def test_unavailable_block_fails_only_its_own_request() -> None:
    async with running() as harness:
        harness.prefetch("first", 0)
        await harness.nodes.asked.wait()
        harness.nodes.error, harness.nodes.failing_extents = (
            Unavailable("nobody has it"),
            harness.extents_of(3),
        )
        for name, block in (("sound", 1), ("hurt", 3), ("last", 2)):
            harness.prefetch(name, block)
        harness.nodes.answers.set()
        await harness.has_enough_responses.wait()
        assert [(name, why is None) for name, why in harness.told] == [
            ("first", True), ("sound", True), ("hurt", False), ("last", True)
        ]  # fmt: skip
        assert [harness.has(name) for name in ("sound", "hurt", "last")] == [[1], [], [2]]
        assert harness.nodes.rounds == [1, 3, 1, 1, 1]


async def test_shutdown_returns_each_waiter_once() -> None:
    async with running() as harness:
        harness.prefetch("under way", 0)
        await harness.nodes.asked.wait()
        harness.prefetch("waiting", 1)
    for on_there in harness.fetcher.abandon_all():
        on_there(Unavailable("it fell"))
    assert [name for name, _ in harness.told] == ["under way", "waiting"]
    assert harness.fetcher.abandon_all() == []


async def test_with_blocks_retries_until_all_blocks_are_loaded() -> None:
    """This must work even if the cache barely holds one block."""
    harness = FetcherHarness()
    harness.nodes.answers.set()
    n_tries = 0

    def read_backwards() -> list[bytes]:
        nonlocal n_tries
        n_tries += 1
        return [next(harness.run.entries_from(key))[0] for key, *_ in reversed(ENTRIES)]  # type: ignore[misc]

    reader = cast(ChunkReader, harness.nodes)
    assert await with_blocks(reader, RealClock(), harness.cache, read_backwards) == [
        key for key, *_ in reversed(ENTRIES)
    ]
    assert n_tries > 2
    assert min(harness.nodes.seconds_left) > OPERATION_SECONDS / 2


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_only_locally_unreadable_blocks_are_fetched_remotely(
    monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    """The disk answers later; one of the blocks may be damaged."""
    monkeypatch.setattr(lsm_runs, "EXTENT_BYTES", 1_000_000)
    harness = FetcherHarness(frozenset({DiskId(1)}))
    reads: list[tuple[int, OnRead]] = []
    read = harness.disk.read

    def read_later(disk: DiskId, chunk: ChunkId, offset: int, length: int, on_done: OnRead) -> None:
        reads.append((len(reads), on_done))
        read(disk, chunk, offset, length, answers.append)

    answers: list[bytes | BlockStoreError] = []
    monkeypatch.setattr(harness.disk, "read", read_later)
    harness.nodes.answers.set()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.fetcher.run)
        with trio.fail_after(LIMIT_SECONDS):
            harness.prefetch("three", 0, 2, 4)
            assert harness.told == []
            if is_damaged:
                answers[1] = Corrupt("a fragment", "rot")
            for number, on_done in reads:
                assert harness.told == [], "before the last is there"
                on_done(answers[number])
            await harness.has_enough_responses.wait()
        nursery.cancel_scope.cancel()
    assert (harness.told, harness.has("three")) == ([("three", None)], [0, 2, 4])
    assert harness.nodes.rounds == [1] * is_damaged
