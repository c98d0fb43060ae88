"""Fetching of run blocks from local disks or other nodes.

Remote fetches are queued. Those that arrive during one round are batched into the next, with one message per
node. If a round fails, each waiter is retried separately, so that one unreadable block does not fail the
others.

Compaction can replace a run and delete its chunks while a block is being fetched. The fetch then ends without
an error, and the operation starts again on the current runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from blockstore.chunk.reader_driver import ChunkReader, ValueRange
from blockstore.codec.messages import Extent
from blockstore.errors import BlockStoreError
from blockstore.ids import DiskId
from blockstore.runtime.deadlines import Deadline, SoftDeadline
from blockstore.runtime.interfaces import Clock
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.lsm.block_cache import BlockCache, HeldBlocks
from blockstore.volume.lsm.sorted_run import BlockRange, BlocksMissing, SortedRun

OnFetched = Callable[[BlockStoreError | None], None]

OBSOLETE_CHECK_SECONDS = 0.25
"""How long a fetch waits for unresponsive nodes after its run has been replaced."""


async def read_blocks(reader: ChunkReader, ranges: Sequence[BlockRange], deadline: Deadline) -> list[bytes]:
    """Return the raw bytes of each block range."""
    requests: list[ValueRange] = []
    for run, first, last in ranges:
        extents, start, end = run.extents_of(first, last)
        requests.append((extents, run.info.placements, start, end))
    return await reader.read_many(requests, deadline)


async def fetch_blocks(reader: ChunkReader, ranges: Sequence[BlockRange], deadline: Deadline) -> HeldBlocks:
    """Fetch the blocks into the cache and return their bodies.

    If compaction replaces one of the runs, the result may be empty. The caller repeats its operation, which
    names the blocks that it needs now.
    """
    held: HeldBlocks = {}
    try:
        for (run, first, last), data in zip(ranges, await read_blocks(reader, ranges, deadline), strict=True):
            held |= run.cache_blocks(first, last, memoryview(data))
    except BlockStoreError:
        if not _any_obsolete(ranges):
            raise
    return held


def _any_obsolete(ranges: Sequence[BlockRange]) -> bool:
    return any(block_range.run.is_obsolete for block_range in ranges)


async def _cancel_when_obsolete(ranges: Sequence[BlockRange], scope: trio.CancelScope) -> None:
    while not _any_obsolete(ranges):  # noqa: ASYNC110  (only during a fetch, which rarely takes this long)
        await trio.sleep(OBSOLETE_CHECK_SECONDS)
    scope.cancel()


async def with_blocks[T](reader: ChunkReader, clock: Clock, cache: BlockCache, work: Callable[[], T]) -> T:
    """Return the result of `work`, fetching missing blocks and retrying as needed."""
    held: HeldBlocks = {}
    while True:
        try:
            with cache.holding(held):
                return work()
        except BlocksMissing as missing:
            held |= await fetch_blocks(reader, missing.ranges, SoftDeadline(clock.now()))


@dataclass(frozen=True, slots=True, eq=False)
class _FetchRequest:
    ranges: Sequence[BlockRange]
    pinned_blocks: HeldBlocks
    on_fetched: OnFetched


class RunBlockFetcher:
    def __init__(self, world: OwnerServices) -> None:
        self.n_fetched = 0
        self.deadline = SoftDeadline(world.clock.now())
        """The deadline of the latest remote fetch, which shows its progress."""
        self._services = world
        self._own_disks = world.local_disks()
        self._waiting: list[_FetchRequest] = []
        self._in_flight: list[_FetchRequest] = []
        self._due = trio.Event()

    def load_missing(self, missing: BlocksMissing, held: HeldBlocks, on_there: OnFetched) -> bool:
        """Load the missing blocks into `held`, and return True if that completed immediately.

        Otherwise the callback is called later with None or an error.
        """
        self.n_fetched += sum(last - first for _, first, last in missing.ranges)
        local_reads = _LocalReads(self, missing.ranges, held, on_there)
        return local_reads.begin()

    def read_now(self, run: SortedRun, block: int) -> memoryview | None:
        """Return a block from a local disk if that does not block, otherwise None.

        The bytes are unverified. A block has its own checksum, which the run checks, and is only an eighth of
        the enclosing checksummed piece. The block cache uses this method as `BlockCache.read_local`.
        """
        extents, start, end = run.extents_of(block, block + 1)
        extent = extents[0]
        disk = self._find_local_disk(run, extent) if len(extents) == 1 else None
        if disk is None:
            return None
        data = self._services.local.read_unchecked_now(disk, extent.chunk, extent.offset + start, end - start)
        self.n_fetched += data is not None
        return data

    def read_local(self, block_range: BlockRange, on_done: Callable[[bytes | BlockStoreError], None]) -> bool:
        """Start a local read of the blocks, or return False if no local disk has them."""
        extents, start, end = block_range.run.extents_of(block_range.first, block_range.last)
        extent = extents[0]
        disk = self._find_local_disk(block_range.run, extent) if len(extents) == 1 else None
        if disk is None:
            return False
        self._services.local.read(disk, extent.chunk, extent.offset + start, end - start, on_done)
        return True

    def _find_local_disk(self, run: SortedRun, extent: Extent) -> DiskId | None:
        """Return a local disk with a full replica of the extent, or None."""
        placement = run.info.placements[extent.chunk]
        if placement.k == 1:
            for disk in placement.disks:
                if disk in self._own_disks:
                    return disk
        return None

    def fetch(self, ranges: Sequence[BlockRange], held: HeldBlocks, on_there: OnFetched) -> None:
        """Queue a fetch from other nodes."""
        self._waiting.append(_FetchRequest(ranges, held, on_there))
        self._due.set()

    async def run(self) -> None:
        """Serve queued fetches in batches, and retry a failed batch one request at a time."""
        while True:
            await self._due.wait()
            self._due = trio.Event()
            self._in_flight, self._waiting = self._waiting, []
            error = await self._fetch_batch(self._in_flight)
            is_batched = len(self._in_flight) > 1
            while self._in_flight:
                if error is not None and is_batched:
                    outcome = await self._fetch_batch(self._in_flight[:1])
                else:
                    outcome = error
                self._in_flight.pop(0).on_fetched(outcome)

    async def _fetch_batch(self, served: Sequence[_FetchRequest]) -> BlockStoreError | None:
        """Fetch the blocks for all waiters in `served`. Return the error, or None on success."""
        ranges = list(dict.fromkeys(block_range for waiting in served for block_range in waiting.ranges))
        self.deadline = deadline = SoftDeadline(self._services.clock.now())
        bodies: HeldBlocks = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when_obsolete, ranges, nursery.cancel_scope)
            try:
                bodies = await fetch_blocks(self._services.reader, ranges, deadline)
            except BlockStoreError as error:
                return error
            finally:
                nursery.cancel_scope.cancel()
        for waiting in served:
            for run, first, last in waiting.ranges:
                keys = ((run.serial, block) for block in range(first, last))
                waiting.pinned_blocks.update((key, bodies[key]) for key in keys if key in bodies)
        return None

    def abandon_all(self) -> list[OnFetched]:
        """Abandon all remote fetches when the owner stops, and return their callbacks."""
        abandoned, self._in_flight, self._waiting = self._in_flight + self._waiting, [], []
        return [waiting.on_fetched for waiting in abandoned]


class _LocalReads:
    """The local reads for one waiter. Blocks that cannot be read locally are fetched from other nodes."""

    __slots__ = ("_fetcher", "_has_started", "_n_left", "_on_fetched", "_pinned_blocks", "_ranges", "_remote")

    def __init__(
        self, fetcher: RunBlockFetcher, ranges: Sequence[BlockRange], held: HeldBlocks, on_there: OnFetched
    ) -> None:
        self._fetcher, self._ranges, self._pinned_blocks, self._on_fetched = fetcher, ranges, held, on_there
        self._remote: list[BlockRange] = []
        self._n_left = len(ranges)
        self._has_started = False

    def begin(self) -> bool:
        """Start the reads; return True if all finished immediately, so no callback follows."""
        for block_range in self._ranges:
            if not self._fetcher.read_local(block_range, partial(self._on_read, block_range)):
                self._remote.append(block_range)
                self._n_left -= 1
        self._has_started = True
        if self._n_left:
            return False
        if self._remote:
            self._fetcher.fetch(self._remote, self._pinned_blocks, self._on_fetched)
            return False
        return True

    def _on_read(self, block_range: BlockRange, outcome: bytes | BlockStoreError) -> None:
        """Cache a local read's blocks; after the last read, fetch the failed ranges or finish."""
        self._n_left -= 1
        try:
            if isinstance(outcome, BlockStoreError):
                raise outcome
            self._pinned_blocks |= block_range.run.cache_blocks(
                block_range.first, block_range.last, memoryview(outcome)
            )
        except BlockStoreError:
            self._remote.append(block_range)  # The local copy is damaged; use another member's.
        if self._n_left or not self._has_started:
            return
        if self._remote:
            self._fetcher.fetch(self._remote, self._pinned_blocks, self._on_fetched)
        else:
            self._on_fetched(None)
