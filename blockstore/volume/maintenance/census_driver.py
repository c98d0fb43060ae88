"""The scans that count each extent once (`census.py`), and the task that keeps a chunk table's bounds narrow.

A volume without copies is never scanned, and neither is one that has only added copies. A crash merely
repeats a scan.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice

import trio

from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.chunks.entry import ChunkEntry
from blockstore.volume.chunks.victims import GAIN_SHARE_MIN
from blockstore.volume.journal.block_fetcher import with_blocks
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.lsm.compaction import SMALL_KEYS
from blockstore.volume.maintenance.packing import GAIN_BYTES_MIN
from blockstore.volume.maintenance.packing_driver import KEYS_PER_REQUEST
lazy from blockstore.volume.maintenance.census import COUNTED_CHUNK_BYTES, LOAD_MAX, SLOT_BYTES, ExtentCensus

log = logging.getLogger("blockstore.volume")

URGENT_SHARE, ROUTINE_SHARE = 1 / 256, 1 / 64
"""The fraction of a volume's bytes that may be hidden garbage, before a refusal and otherwise."""
REST_FACTOR = 20
"""After a routine scan, a volume rests this many times as long."""
SURVEY_POLL_SECONDS = 2.0
EXTENTS_PER_CHUNK = 64
"""A guess for large values, which only chooses the size of the first table."""


def is_worth_a_scan(n_bytes: int, total_bytes: int, *, is_urgent: bool) -> bool:
    """Return True if `n_bytes` of possible garbage justify reading an index that describes `total_bytes`."""
    if is_urgent:
        return n_bytes >= max(GAIN_SHARE_MIN * CHUNK_BYTES_MAX, URGENT_SHARE * total_bytes)
    return n_bytes >= max(GAIN_BYTES_MIN, ROUTINE_SHARE * total_bytes)


class CensusTaker:
    def __init__(self, context: OwnerContext) -> None:
        self.advanced_at = -math.inf
        self._context, self._services, self._state = context, context.services, context.state

    def split(self, chunks: Iterable[ChunkId]) -> Iterator[list[ChunkId]]:
        """Yield the chunks in lists whose counters fit the memory budget."""
        remaining, n_chunks = iter(chunks), self._bytes_max // COUNTED_CHUNK_BYTES
        while part := list(islice(remaining, n_chunks)):
            yield part

    @property
    def _bytes_max(self) -> int:
        return self._services.memory.budget.shares.chunk_keys

    async def count(
        self, chunks: Iterable[ChunkId]
    ) -> AsyncGenerator[tuple[Sequence[ChunkId], ExtentCensus]]:
        """Yield parts of the chunks, each with a census of every reference that remains at its end."""
        slots_max = self._bytes_max // SLOT_BYTES
        for whole in self.split(chunks):
            pending = [(whole, self._count_keys() + EXTENTS_PER_CHUNK * len(whole))]
            while pending:
                part, n_extents = pending.pop()
                n_slots = min(slots_max, 2 * n_extents)
                census = await self._scan(ExtentCensus(part, n_slots))
                if not census.is_overfull or (n_slots == slots_max and len(part) == 1):
                    yield part, census
                    continue
                n_parts = min(len(part), math.ceil(census.n_references / (LOAD_MAX * slots_max)))
                pending += ((part[first::n_parts], census.n_references) for first in range(n_parts))

    def _count_keys(self) -> int:
        return self._state.map.n_changed + sum(run.info.n_keys for run in self._state.map.runs)

    async def _scan(self, census: ExtentCensus) -> ExtentCensus:
        services, keys, start = self._services, self._state.map, b""
        with self._state.watch_copies(census.add):
            while True:
                began = self.advanced_at = services.clock.now()
                step = partial(keys.states_from, start, KEYS_PER_REQUEST)
                states, start = await with_blocks(services.reader, services.clock, keys.cache, step)
                census.add_states(states)
                if not start:
                    return census
                is_urgent = self._context.is_quiet() or services.space.pressure.short
                await trio.sleep(0 if is_urgent else services.clock.now() - began)


class RepeatSurveyor:
    """The task that finds the garbage in chunks whose values have had copies."""

    def __init__(self, context: OwnerContext, census: CensusTaker) -> None:
        self._context, self._services, self._census = context, context.services, census
        self._table = context.state.chunks
        self._lock = trio.Lock()
        self._rests_until = self._paused_until = -math.inf

    def _is_due(self, *, is_urgent: bool) -> bool:
        n_bytes = self._table.count_doubtful_bytes()
        return bool(n_bytes) and is_worth_a_scan(n_bytes, self._table.count_live_bytes(), is_urgent=is_urgent)

    @property
    def may_hide_garbage(self) -> bool:
        return self._services.clock.now() >= self._paused_until and self._is_due(is_urgent=True)

    @property
    def has_work(self) -> bool:
        return self._lock.locked() or (not self._services.is_read_only and self._is_due(is_urgent=False))

    async def run(self, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Survey whenever that is due, until canceled."""
        clock = self._services.clock
        while True:
            await trio.sleep(SURVEY_POLL_SECONDS)
            if clock.now() >= self._rests_until and self.has_work:
                async with self._services.memory.packing_slots:
                    began = clock.now()
                    await self.survey(checkpoint if self._context.state.map.n_live > SMALL_KEYS else None)
                self._rests_until = clock.now() + max(TIMERS.slowed, REST_FACTOR * (clock.now() - began))

    async def survey(self, checkpoint: Callable[[], Awaitable[None]] | None = None) -> None:
        """Count the doubtful chunks. `checkpoint` stores the result, so that the next owner needs no scan."""
        async with self._lock:
            if not self.may_hide_garbage:
                return
            try:
                for part in self._census.split(await self._find_doubtful()):
                    await self._narrow(part)
                if checkpoint is not None:
                    await checkpoint()
            except BlockStoreError as error:
                log.warning("census_failed volume=%d why=%s", self._context.state.volume, error)
                self._paused_until = self._services.clock.now() + TIMERS.failed_victim

    async def _find_doubtful(self) -> ChunkSet:
        doubtful, find = ChunkSet(), self._table.find

        def add(chunks: list[ChunkId]) -> None:
            doubtful.update(chunk for chunk in chunks if (entry := find(chunk)) and entry.doubtful_bytes)

        await run_sliced(for_each_slice(self._table.walk(), add))
        return doubtful

    async def _narrow(self, chunks: Sequence[ChunkId]) -> None:
        table = self._table
        before = {chunk: _count_added(entry) for chunk in chunks if (entry := table.find(chunk)) is not None}

        def narrow(census: ExtentCensus, counted: list[ChunkId]) -> None:
            for chunk in counted:
                if (entry := table.find(chunk)) is not None:
                    missed = _count_added(entry) - before[chunk]
                    least = entry.live_bytes - census.find_distinct_bytes(chunk) - missed
                    table.narrow_repeats(chunk, least, max(least, census.repeated_bytes[chunk]) + missed)

        async with aclosing(self._census.count(before)) as parts:
            async for part, census in parts:
                await run_sliced(for_each_slice(part, partial(narrow, census)))


def _count_added(entry: ChunkEntry) -> int:
    """Return a figure that grows by at least the size of each new value in the chunk."""
    return entry.placement.k * (entry.named + entry.committed)
