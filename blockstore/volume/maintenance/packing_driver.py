"""The I/O driver for packing, which reads values, rewrites them and journals the moves.

`packing.py` decides the layout and describes crash recovery. While clients are active, the driver pauses
after each stripe for as long as the stripe took.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import accumulate, pairwise

import trio
from msgspec.structs import replace

from blockstore.chunk.client import DataWriter
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Extent
from blockstore.config import APPEND_BYTES_MAX
from blockstore.errors import BlockStoreError, Busy
from blockstore.ids import ChunkId
from blockstore.runtime.deadlines import SoftDeadline
from blockstore.volume.chunks.entry import PACKED
from blockstore.volume.journal.block_fetcher import with_blocks
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.packing import (
    PackedStripe,
    PackItem,
    ValueMove,
    items_of,
    join_adjacent,
    plan_stripes,
    records_of,
)
from blockstore.volume.memory.chunk_keys import ChunkKeyCollector
lazy from blockstore.volume.maintenance.reference_groups import ReferenceGroups

log = logging.getLogger("blockstore.volume")

KEYS_PER_REQUEST = 1_000
"""Keys scanned between two yields to the event loop."""
ATTEMPTS_MAX = 3
"""Attempts to write a stripe as a single extent."""
ITEMS_MAX = 1_500
"""Items from which a batch is laid out. Tiny ones all share a stripe, whose values are read in one step."""
READS_MAX = 128
"""Values or index blocks that are read concurrently. More would overflow a disk's read queue."""

BeforeMove = Callable[["ValuePacker", Sequence[bytes], Collection[ChunkId]], Awaitable[None]]
"""Gets the keys that are about to leave the chunks, and may replace their values instead."""
ScanStep = tuple[list[tuple[bytes, list[Extent]]], bytes]
"""Keys with their extents, and the start of the next step, which is empty at the end."""


class ValuePacker:
    def __init__(
        self,
        tenure: OwnerContext,
        writer: DataWriter,
        may_go_on: Callable[[], bool] = lambda: True,
        *,
        is_urgent: bool = False,
        before_move: BeforeMove | None = None,
    ) -> None:
        """Create a packer. `may_go_on` is called before each stripe, and False stops the pass.

        An urgent packer never pauses, and avoids padding.
        """
        self.pass_bytes = 0
        """The bytes that the current or last pass has written."""
        self.padding_bytes: dict[ChunkId, int] = {}
        """The padding in the chunks that an urgent packer has written."""
        self._is_urgent, self._before_move = is_urgent, before_move
        self.wait_for_space: Callable[[int], Awaitable[None]] | None = None
        """Paces a packer whose copies free nothing, so that they stay out of the disks' workspace."""
        self._step = SoftDeadline(0.0)
        self.moved_bytes = self.moved_values = 0
        self._services, self._state, self._writer, self._k = (
            tenure.services,
            tenure.state,
            writer,
            tenure.policy.k,
        )
        self._commit, self._is_quiet, self._cache = tenure.commit, tenure.is_quiet, tenure.cache
        self.should_continue = may_go_on
        self._written: set[ChunkId] = set()
        self._forwarded: dict[Extent, tuple[Extent, ...]] = {}  # Where the current batch has put each extent.
        self.open_bytes: dict[ChunkId, int] = {}
        """The bytes written to each chunk that was open at the last write."""

    @property
    def moved_at(self) -> float:
        """When a read or write last made progress."""
        return self._step.moved_at

    def _next_step(self) -> SoftDeadline:
        """Return the deadline of the next read or write."""
        self._step.restart(self._services.clock.now())
        return self._step

    def needed_chunks(self) -> frozenset[ChunkId]:
        """Return the chunks with written data that is not referenced yet."""
        return self._writer.chunks_in_use.union(self._written)

    def finish_chunks(self) -> tuple[tuple[ChunkId, int], ...]:
        """Stop writing to the open chunks, and return their lengths. No pass may be in progress."""
        return self._writer.finish()

    async def empty(
        self, chunks: Collection[ChunkId], upcoming: Sequence[ChunkId] = (), *, may_share: bool = True
    ) -> int:
        """Move the live values out of the chunks, and return the number of values moved.

        A scan of the index also notes the keys of the `upcoming` chunks, whose passes then need none. The
        chunks are either all foreign or all the volume's own. `may_share` tells whether an extent of a
        foreign chunk may have several references, which the table knows only for the others.
        """
        began, moved_before = self._services.clock.now(), self.moved_values
        self.pass_bytes = 0
        memory, keys = self._services.memory, None
        if all(chunk.volume == self._state.volume for chunk in chunks):
            keys, may_share = memory.chunk_keys.take(chunks), any(map(self._may_share, chunks))
        groups = ReferenceGroups(chunks, memory.budget.shares.chunk_keys, may_share=may_share)
        try:
            with self._state.watch_copies(groups.on_copied), self._state.relocating():
                if keys is not None:
                    await self._move_found(partial(self._look_up, keys, chunks), groups, chunks)
                if keys is None or (self.should_continue() and self.has_live_bytes(chunks)):
                    await self._move_scanned(groups, chunks, upcoming)
        finally:
            self._written.clear()  # The journal retains the chunks of a move that is still in flight.
            self._forwarded.clear()
        n_moved = self.moved_values - moved_before
        log.info(
            "packed volume=%d chunks=%d values=%d seconds=%.3f",
            self._state.volume, len(chunks), n_moved, self._services.clock.now() - began,
        )  # fmt: skip
        return n_moved

    def has_live_bytes(self, chunks: Collection[ChunkId]) -> bool:
        return any(
            entry is not None and entry.live_bytes > 0 for entry in map(self._state.chunks.find, chunks)
        )

    def _may_share(self, chunk: ChunkId) -> bool:
        return (entry := self._state.chunks.find(chunk)) is not None and entry.repeated_max > 0

    async def _look_up(self, keys: Sequence[bytes], chunks: Collection[ChunkId], start: bytes) -> ScanStep:
        """Take a step through the sorted keys instead of the index."""
        at = bisect_left(keys, start)
        versions = await self._read_versions(keys[at : at + READS_MAX], chunks)
        references = [(key, list(version.extents)) for key, version in versions]
        return references, keys[at + READS_MAX] if at + READS_MAX < len(keys) else b""

    async def _move_scanned(
        self, groups: ReferenceGroups, chunks: Collection[ChunkId], upcoming: Sequence[ChunkId]
    ) -> None:
        """Scan the index, and move the values in `chunks`."""
        memory = self._services.memory
        later = (chunk for chunk in upcoming if chunk not in chunks)
        collector = ChunkKeyCollector(later, memory.budget.shares.chunk_keys)
        sought = frozenset((*chunks, *upcoming)) if upcoming else chunks

        async def scan(start: bytes) -> ScanStep:
            query = partial(self._state.map.references_to, sought, start, KEYS_PER_REQUEST)
            references, rest = await self._read_index(query)
            for key, extents in references if collector.keys else ():
                collector.add(key, extents)
            if not rest:
                memory.chunk_keys.keep(collector)
                collector.keys.clear()
            return references, rest

        with self._state.watch_copies(collector.add):
            await self._move_found(scan, groups, chunks)

    async def _move_found(
        self,
        scan: Callable[[bytes], Awaitable[ScanStep]],
        groups: ReferenceGroups,
        chunks: Collection[ChunkId],
    ) -> None:
        """Collect keys and move their values in turns. With copies, each turn scans to the end."""
        start = b""
        while True:
            groups.begin_scan()
            rest = start
            while True:
                references, rest = await scan(rest)
                for key, extents in references:
                    groups.add(key, (extent for extent in extents if extent.chunk in chunks))
                is_enough = len(groups) >= ITEMS_MAX or groups.resume_at is not None
                if not rest or (is_enough and not groups.may_share):
                    break
            while groups:
                await self._move_batch(groups, chunks)
                if not self.should_continue():
                    return
            # A later pass handles a key that does not fit even alone, so that this one always advances.
            start = rest if groups.resume_at is None else max(groups.resume_at, start + b"\0")
            if not start:
                return

    async def _move_batch(self, groups: ReferenceGroups, chunks: Collection[ChunkId]) -> None:
        """Move the first groups, and then point all other references to their extents to the new ones."""
        self._forwarded.clear()
        batch = groups.take_next(ITEMS_MAX)
        while batch.keys:
            if self._before_move is not None:
                await self._before_move(self, batch.keys, chunks)
            versions: list[tuple[bytes, StoredVersion]] = []
            for at in range(0, len(batch.keys), READS_MAX):
                step = await self._read_versions(batch.keys[at : at + READS_MAX], chunks)
                versions += (pair for pair in step if batch.covers(pair[1].extents))
            await self._move(list(items_of(versions)), chunks)
            batch = groups.take_remaining(self._forwarded, ITEMS_MAX)

    async def _read_versions(
        self, keys: Sequence[bytes], chunks: Collection[ChunkId]
    ) -> list[tuple[bytes, StoredVersion]]:
        """Return the versions that the keys have in `chunks` now."""
        return await self._read_index(partial(self._state.map.versions_of, keys, chunks))

    async def _read_index[T](self, query: Callable[[], T]) -> T:
        """Let other tasks run, and then answer a query, fetching the index blocks that it needs."""
        await trio.lowlevel.checkpoint()
        self._next_step()
        return await with_blocks(self._services.reader, self._services.clock, self._state.map.cache, query)

    async def is_empty(self, chunks: Collection[ChunkId]) -> bool:
        """Return True if no version has data in the chunks."""
        start = b""
        while True:
            query = partial(self._state.map.versions_in_chunks, chunks, start, KEYS_PER_REQUEST)
            versions, start = await self._read_index(query)
            if versions or not start:
                return not versions

    async def _move(self, items: Sequence[PackItem], chunks: Collection[ChunkId]) -> None:
        """Relocate the items in shared stripes or individually, pausing between moves."""
        repointed, unwritten = list[ValueMove](), list[PackItem]()
        for item in items:
            if all(extent in self._forwarded for extent in item.version.extents):
                extents = tuple(new for old in item.version.extents for new in self._forwarded[old])
                repointed += item.moves(extents)
            else:
                unwritten.append(item)
        await self._commit_moves(repointed, {})
        stripes, unshared = plan_stripes(unwritten, self._k, is_tight=self._is_urgent)
        moves = [
            *(partial(self._move_stripe, target) for target in stripes),
            *(
                partial(self._move_unshared, target, self._unmoved_chunks(target, chunks))
                for target in unshared
            ),
        ]
        for move in moves:
            if not self.should_continue():
                return
            began = self._services.clock.now()
            await move()
            await self.throttle(began)

    def _unmoved_chunks(self, item: PackItem, emptied: Collection[ChunkId]) -> frozenset[ChunkId]:
        """Return the chunks in which a value keeps its extents, because it is large or they may be shared.

        Foreign chunks are never included, because flattening requires that no move reintroduces them.
        """
        is_large = item.version.size > APPEND_BYTES_MAX
        chunks = {extent.chunk for extent in item.version.extents if extent.chunk not in emptied}
        own = (chunk for chunk in chunks if chunk.volume == self._state.volume)
        return frozenset(chunk for chunk in own if is_large or self._may_share(chunk))

    async def throttle(self, began: float) -> None:
        """Sleep for as long as the last step took, unless the volume is quiet."""
        await trio.sleep(0 if self._is_urgent or self._is_quiet() else self._services.clock.now() - began)

    async def _move_stripe(self, stripe: PackedStripe) -> None:
        """Read and rewrite a stripe's values, replanning without those that could not be read."""
        values = await self._read([(item, item.version.extents) for item in stripe.items])
        if None not in values:
            await self._write_stripe(stripe, values)
            return
        value_by_item = {id(item): value for item, value in zip(stripe.items, values, strict=True)}
        stripes, unshared = plan_stripes(
            [item for item in stripe.items if value_by_item[id(item)] is not None], self._k
        )
        for replanned in stripes:
            await self._write_stripe(replanned, [value_by_item[id(item)] for item in replanned.items])
        for item in unshared:
            await self._move_unshared(item)

    async def _write_stripe(self, stripe: PackedStripe, values: Sequence[bytes | None]) -> None:
        written = await self._store_stripe(stripe, [value for value in values if value is not None])
        copied = {item.version.extents[0]: (extent,) for item, extent in stripe.item_extents(written)}
        await self._commit_moves(list(stripe.moves(written)), copied)
        for old, (new,) in copied.items():
            self._cache.move(old, new)

    async def _store_stripe(self, stripe: PackedStripe, values: Sequence[bytes]) -> Extent:
        """Write a stripe as one extent, retrying if it gets split."""
        content = stripe.content(values)
        for _ in range(ATTEMPTS_MAX):
            extents = await self._write(content)
            if len(extents) == 1:
                self._note_padding(extents[0].chunk, len(content) - sum(map(len, values)))
                return extents[0]
            # The chunk was nearly full and the stripe was split, so values may span shards. The written data
            # is garbage; retry in the next chunk.
        raise Busy(
            "small values could not be compacted because the destination chunks were repeatedly closed early"
        )

    async def _move_unshared(self, item: PackItem, staying: frozenset[ChunkId] = frozenset()) -> None:
        """Move one value extent by extent, so that only one append is in memory at a time."""
        extents: list[Extent] = []
        copied: dict[Extent, tuple[Extent, ...]] = {}
        for extent in item.version.extents:
            new = (extent,) if extent.chunk in staying else self._forwarded.get(extent) or copied.get(extent)
            if new is None:
                (data,) = await self._read([(item, (extent,))])
                if data is None:
                    return  # The extents written so far are garbage.
                new = copied[extent] = await self._write(data)
            extents += new
        await self._commit_moves(list(item.moves(tuple(extents))), copied)

    async def read_values(self, versions: Mapping[bytes, StoredVersion]) -> dict[bytes, bytes] | None:
        """Return the verified values by key, or None if one was replaced or is currently unreadable."""
        try:
            values = await self._read_all([version.extents for version in versions.values()])
        except BlockStoreError as error:
            log.info("value_packing_failed volume=%d key=%r why=%s", self._state.volume, min(versions), error)
            return None
        return dict(zip(versions, values, strict=True))

    @asynccontextmanager
    async def storing(self, values: Mapping[bytes, bytes]) -> AsyncGenerator[dict[bytes, StoredVersion]]:
        """Write new values and yield their locations, whose chunks are retained during the block."""
        stored = {key: StoredVersion(0, b"", len(value), crc32c(value)) for key, value in values.items()}
        items = [PackItem(key, version, ()) for key, version in stored.items()]
        stripes, unshared = plan_stripes(items, self._k, is_tight=True)
        try:
            for stripe in stripes:
                written = await self._store_stripe(stripe, [values[item.key] for item in stripe.items])
                for item, extent in stripe.item_extents(written):
                    stored[item.key] = replace(item.version, extents=(extent,))
            for item in unshared:
                stored[item.key] = replace(item.version, extents=await self._write(values[item.key]))
            self.moved_bytes += sum(map(len, values.values()))
            self.moved_values += len(values)
            yield stored
        finally:
            self._written.clear()

    async def _read(self, requests: Sequence[tuple[PackItem, tuple[Extent, ...]]]) -> list[bytes | None]:
        """Return the bytes of each item, or None for one that was replaced or is currently unreadable."""
        try:
            return list(await self._read_all([extents for _, extents in requests]))
        except BlockStoreError:
            values: list[bytes | None] = []
            for item, extents in requests:
                if not self.should_continue():
                    return values + [None] * (len(requests) - len(values))
                try:
                    values += await self._read_all([extents])
                except BlockStoreError as error:
                    log.info(
                        "value_packing_failed volume=%d key=%r why=%s", self._state.volume, item.key, error
                    )
                    values.append(None)
            return values

    async def _read_all(self, extent_lists: Sequence[tuple[Extent, ...]]) -> list[bytes]:
        """Read one complete value for each list of extents."""
        placements = self._state.chunks.placements_of(
            extent for extents in extent_lists for extent in extents
        )
        reads = join_adjacent(extent_lists)
        requests = [(extents, placements, 0, sum(sizes)) for extents, sizes in reads]
        values: list[bytes] = []
        for at in range(0, len(requests), READS_MAX):
            deadline = self._next_step()
            values += await self._services.reader.read_many(requests[at : at + READS_MAX], deadline)
        return [
            data[start:end]
            for data, (_, sizes) in zip(values, reads, strict=True)
            for start, end in pairwise(accumulate(sizes, initial=0))
        ]

    async def _write(self, data: bytes) -> tuple[Extent, ...]:
        """Write the data, remember the chunks used, and return the extents."""
        if self.wait_for_space is not None:
            await self.wait_for_space(len(data) // self._k)
        extents = await self._writer.write(data, self._next_step())
        self.pass_bytes += len(data)
        for extent in extents:
            self._note_padding(extent.chunk, self._k * extent.unit - extent.length)
        self._written |= {extent.chunk for extent in extents}
        open_chunks = self._state.chunks.open_chunks(PACKED)
        self.open_bytes = {
            chunk: self.open_bytes.get(chunk, 0) + sum(part.length for part in extents if part.chunk == chunk)
            for chunk, _ in open_chunks
        }
        return extents

    def _note_padding(self, chunk: ChunkId, n_bytes: int) -> None:
        if n_bytes and self._is_urgent:
            self.padding_bytes[chunk] = self.padding_bytes.get(chunk, 0) + n_bytes

    async def _commit_moves(
        self, moves: Sequence[ValueMove], copied: Mapping[Extent, tuple[Extent, ...]]
    ) -> None:
        """Journal the moves. `copied` has the new location of each extent that was written for them."""
        written = {extent for extents in copied.values() for extent in extents}
        existing = (extent for _, _, extents in moves for extent in extents if extent not in written)
        for record in records_of(moves, existing):
            await self._commit(record)
        self._forwarded |= copied
        self.moved_values += len(moves)
        self.moved_bytes += sum(extent.length for extent in written)
        self._written.clear()
