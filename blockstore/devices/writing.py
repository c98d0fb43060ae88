"""The write path of block devices: a single writer that is fenced when another takes over.

One key holds the writer's token, and a takeover rewrites it. Every change is a batch that is conditional on
that key's sequence. Batches of a previous writer are therefore rejected, while writes of the same writer
never conflict. The same mechanism resolves in-doubt writes: the writer rewrites the key, after which each
earlier batch either has been applied or never will be.

The owner may merge a span meanwhile, so a batch that deletes listed keys is also conditional on their base.

Full spans are written directly to chunks, and the batch records their extents. See docs/design/block.md for
the failure cases.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager

from blockstore.chunk.gathered import GatheredValue
from blockstore.client.session import RewriteBudget, VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ANY, ChangeKeys, Extent, Failed, KeyWrite, WriteMany
from blockstore.devices.fencing import DeviceWriterState, build_merge_permit, put_token
from blockstore.devices.reading import (
    describe_device,
    fetch_size,
    fetch_span,
    fetch_spans,
    fetch_versions,
    read_range,
)
from blockstore.errors import (
    BlockStoreError,
    NoSpace,
    NotFound,
    PreconditionFailed,
    StaleEpoch,
    Unavailable,
)
from blockstore.ids import KiB
from blockstore.models import block
from blockstore.models.block import SpanRange, SpanView
from blockstore.models.block_cache import ZEROED, BlockLocation, KeyState
from blockstore.models.block_survey import REGION_SPANS
from blockstore.models.bucket import is_missing_object
from blockstore.models.write_scheduler import BatchedWrite, WriteBatch, WriteClass

BLOCKS_PER_BATCH = 128
"""512 KiB of values, which together with their keys stays below the owner's batch limit."""

SMALL_BYTES_MAX = 64 * KiB
"""Block-aligned writes up to this size are combined into batches. Larger writes gain little."""

SMALL = WriteClass(target_blocks=8, max_blocks=BLOCKS_PER_BATCH)
"""With 16 writes in flight, two batches alternate: one is sent while the other is acknowledged."""

SPANS = WriteClass(target_blocks=4 * block.BLOCKS_PER_SPAN, max_blocks=4 * block.BLOCKS_PER_SPAN)
"""Writes of one full span. Four of them fill a replicated append, or a stripe under ec(4,m)."""

CHANGES_PER_BATCH = 900
"""The number of changes without values that stays below the owner's batch limit."""

ZEROS_MIN = SMALL_BYTES_MAX
"""At least this many zero bytes in a span are stored by deleting keys.

That requires listing the keys first, so shorter ranges are written as blocks without a value.
"""

SPANS_PER_WAVE = 16
"""The number of full spans that are written together."""

SURVEY_KEYS = 2 * REGION_SPANS
"""The keys that a survey lists: all bases of a region, and as many blocks."""

SETTLE_ATTEMPTS_MAX = 8
"""An attempt fails only if an earlier attempt was applied in the meantime."""

CONFLICTS_MAX = 1_000
"""A page lists at most 500 spans with blocks, and the owner merges an unchanged span at most twice."""

PASSES_MAX = 3
"""The event loop iterations to wait, so that tasks whose writes just finished can join the next batch."""

Condition = tuple[bytes, int]
"""A key, and the sequence that it must have."""

BatchExecutor = Callable[[Sequence[BatchedWrite]], Awaitable[None]]


class DeviceWriter:
    """The writes of one writer, through one session."""

    def __init__(self, session: VolumeSession, writer: DeviceWriterState, timeout: TimeLimit) -> None:
        self._session = session
        self._writer = writer
        self._scheduler = writer.scheduler
        self._timeout = timeout

    # --- Device operations

    async def write(self, start: int, data: memoryview) -> None:
        """Write `data` at byte offset `start` as blocks, whole spans and zeroed ranges."""
        end = start + data.nbytes
        if data.nbytes <= SMALL_BYTES_MAX and not (start | end) % block.BLOCK_BYTES:
            await self._write_batched(SMALL, start, data, self._put_blocks)
            return
        if data.nbytes == block.SPAN_BYTES and not start % block.SPAN_BYTES and not block.is_zeros(data):
            await self._write_batched(SPANS, start, data, self._put_spans)
            return
        full_spans: list[int] = []
        zeros: list[tuple[int, int]] = []
        pieces: list[tuple[SpanRange, memoryview]] = []
        for part in block.split_into_spans(start, end):
            last = part.offset + part.end - part.start
            piece = data[part.offset - start : last - start]
            if piece.nbytes >= ZEROS_MIN and block.is_zeros(piece):
                first = zeros.pop()[0] if zeros and zeros[-1][1] == part.offset else part.offset
                zeros.append((first, last))
            elif part.is_full_span:
                full_spans.append(part.span)
            else:
                pieces.append((part, piece))
        unit = block.SPAN_BYTES if zeros else block.BLOCK_BYTES
        async with self._scheduled(self._scheduler.enter(*_widened(start, end, unit))):
            started_at = self._session.cluster.caller.now()
            for part, piece in pieces:
                await self._write_part(part, piece)
            for first, last in zeros:
                await self._zero(first, last)
            for run in _consecutive_runs(full_spans):
                for index in range(0, len(run), SPANS_PER_WAVE):
                    wave = run[index : index + SPANS_PER_WAVE]
                    offsets = [span * block.SPAN_BYTES - start for span in wave]
                    await self._write_spans(wave, [data[at : at + block.SPAN_BYTES] for at in offsets])
            if self._writer.confirmed < started_at:  # Zeroing a hole sends no batch, so check for a takeover.
                await self._writer.confirm_unheld(self._session, self._timeout)

    async def zero(self, start: int, end: int) -> None:
        """Zero the range [start, end) and reclaim its space.

        Raises:
            NoSpace: A full store cannot rewrite a partial block. The whole blocks were zeroed.
        """
        async with self._scheduled(self._scheduler.enter(*_widened(start, end, block.SPAN_BYTES))):
            try:
                await self._zero(start, end)
            except NoSpace:
                first, last = start + -start % block.BLOCK_BYTES, end - end % block.BLOCK_BYTES
                if first < last:
                    await self._zero(first, last)
                raise

    async def resize(self, size: int) -> None:
        """Resize the device. A truncated range is zeroed first, so its data cannot reappear after growth."""
        async with self._scheduled(self._scheduler.enter(0, block.DEVICE_BYTES_MAX)):
            if size < self._writer.size:
                await self._zero(size, self._writer.size)
            header = block.encode_header(size)
            await self._commit([_put(block.HEADER_KEY, b"", header)], [header])
            self._writer.size = size

    async def refresh_size(self) -> None:
        """Refresh the size, because another client may have enlarged the device."""
        last = block.DEVICE_BYTES_MAX - 1
        async with self._scheduled(self._scheduler.enter(last, last + 1)):  # Excludes a concurrent resize.
            self._writer.size = await fetch_size(self._session, 0, self._timeout)

    async def flush(self) -> None:
        """Resolve any in-doubt writes. Acknowledged writes are already durable."""
        async with self._scheduled(self._scheduler.enter(0, 0)):
            pass

    @asynccontextmanager
    async def exclusive(self) -> AsyncGenerator[None]:
        """Exclude all other writes and merges during the block, and clear the location cache afterward."""
        async with self._scheduled(self._scheduler.enter(0, block.DEVICE_BYTES_MAX)):
            await self._set_merge_permit(b"")
            try:
                yield
            finally:
                self._writer.map.clear()
            await self._set_merge_permit(self._writer.token)
            self._writer.size = await fetch_size(self._session, 0, self._timeout)

    async def _set_merge_permit(self, token: bytes) -> None:
        permit = build_merge_permit(token, self._session.volume)
        await self.execute(lambda condition: WriteMany((permit,), (condition,)))

    # --- Write batching

    async def _write_batched(
        self, kind: WriteClass, start: int, data: memoryview, execute: BatchExecutor
    ) -> None:
        """Write whole blocks in one batch with other waiting writes of the same kind.

        Mutable data is copied. If this call is canceled, the batch may still be written while the caller
        reuses its buffer.
        """
        if not isinstance(data.obj, bytes):
            data = memoryview(bytes(data))
        points = range(start, start + data.nbytes, block.BLOCK_BYTES)
        while True:
            self._writer.check(self._session.name)
            share = BatchedWrite(start, data, self._scheduler.new_wake())
            turn, is_leader = self._scheduler.join(kind, points, share)
            if is_leader:
                await self._lead_batch(turn, execute)
                return
            await share.done.wait()
            if share.error is not None:
                raise share.error
            if not share.is_abandoned:
                return

    async def _lead_batch(self, turn: WriteBatch, execute: BatchExecutor) -> None:
        """Execute a batch as its leader, and pass the outcome to the other writes in it."""
        error: BlockStoreError | None = None
        is_abandoned = True
        try:
            async with self._scheduled(turn):
                await execute(turn.shares)
            is_abandoned = False
        except BlockStoreError as failed:
            error = failed
            raise
        finally:
            for share in turn.shares[1:]:
                share.error = None if error is None else Failed.of(error).to_error()
                share.is_abandoned = is_abandoned
                share.done.set()

    async def _put_blocks(self, shares: Sequence[BatchedWrite]) -> None:
        """Commit the blocks of all the writes in one batch."""
        changes: list[KeyWrite] = []
        values: list[memoryview] = []
        for share in shares:
            for at in range(0, share.data.nbytes, block.BLOCK_BYTES):
                span, rest = divmod(share.start + at, block.SPAN_BYTES)
                value = _without_zeros(share.data[at : at + block.BLOCK_BYTES])
                key = block.block_key(span, rest // block.BLOCK_BYTES)
                changes.append(_put(key, self._writer.new_meta(), value))
                values.append(value)
        await self._commit(changes, values)

    async def _put_spans(self, shares: Sequence[BatchedWrite]) -> None:
        """Write one full span for each of the writes, so that they share appends."""
        shares = sorted(shares, key=lambda share: share.start)
        spans = [share.start // block.SPAN_BYTES for share in shares]
        await self._write_spans(spans, [share.data for share in shares])

    # --- Partial spans

    async def _write_part(self, part: SpanRange, data: memoryview) -> None:
        """Write part of a span as block values, reading partly overwritten blocks first."""
        previous = {number: await self._read_block(part, number) for number in part.partial_blocks}
        values = [
            (number, _without_zeros(memoryview(value)))
            for number, value in block.block_values(part, data, previous)
        ]
        for first in range(0, len(values), BLOCKS_PER_BATCH):
            batch = values[first : first + BLOCKS_PER_BATCH]
            changes = [
                _put(block.block_key(part.span, number), self._writer.new_meta(), value)
                for number, value in batch
            ]
            await self._commit(changes, [value for _, value in batch])

    async def _read_block(self, part: SpanRange, number: int) -> bytes:
        """Read the current content of block `number` in the part's span."""
        start = block.block_of(part, number).offset
        end = start + block.BLOCK_BYTES
        return await read_range(self._session, self._writer, 0, start, end, self._timeout)

    async def _zero(self, start: int, end: int) -> None:
        """Zero a range, at a cost that is proportional to the existing data.

        Whole blocks are deleted or replaced by keys without a value. Partial blocks are overwritten. A span
        without remaining data loses all its keys, so the caller must have exclusive access to entire spans.
        """
        at = block.span_key(start // block.SPAN_BYTES)
        end_key = block.span_key(-(-end // block.SPAN_BYTES))
        n_conflicts = 0
        while at:
            page_start = at
            versions, at = await fetch_versions(self._session, 0, at, end_key, self._timeout)
            spans: dict[int, list[block.BlockVersion]] = {}
            for version in versions:
                spans.setdefault(block.span_of(version.key), []).append(version)
            views = {span: SpanView(span_versions) for span, span_versions in spans.items()}
            if at and views:  # The last span may continue on the next page.
                last = max(views)
                views[last] = await fetch_span(self._session, 0, last, self._timeout)
                at = max(at, block.span_key(last + 1))
            try:
                await self._zero_spans(views, start, end)
            except (PreconditionFailed, NotFound) as error:
                at, n_conflicts = page_start, count_conflict(error, n_conflicts)
            else:
                n_conflicts = 0

    async def _zero_spans(self, spans: Mapping[int, SpanView], start: int, end: int) -> None:
        """Zero the bytes from `start` to `end` within the given spans."""
        changes: list[KeyWrite] = []
        for span, view in spans.items():
            offset = span * block.SPAN_BYTES
            first, last = max(start - offset, 0), min(end - offset, block.SPAN_BYTES)
            part = SpanRange(span, first, last, offset + first)
            edges = [_clipped(part, number) for number in part.partial_blocks if view.source(number)]
            for edge in edges:
                await self._write_part(edge, memoryview(block.ZEROS)[: edge.end - edge.start])
            current = await fetch_span(self._session, 0, span, self._timeout) if edges else view
            put, delete = current.plan_zeroing(part.filled_blocks)
            changes += [_put(key, self._writer.new_meta(), b"") for key in put]
            changes += [_delete(key, current) for key in delete]
        for index in range(0, len(changes), CHANGES_PER_BATCH):
            await self._commit(changes[index : index + CHANGES_PER_BATCH])

    # --- Full spans

    async def _write_spans(self, spans: Sequence[int], values: Sequence[memoryview]) -> None:
        """Replace the content of the sorted `spans` with `values`.

        The caller has exclusive access to these spans. The batch that records the new extents deletes their
        block keys.
        """
        session, writer = self._session, self._writer
        refusals, n_conflicts = RewriteBudget(session, self._timeout), 0
        with session.upload():
            while True:
                written = await session.write_extents(GatheredValue(values), block.SPAN_BYTES, self._timeout)
                extents, views = list(written), await self._fetch_overridden(spans)
                try:
                    changes: list[KeyWrite] = []
                    for span, value in zip(spans, values, strict=True):
                        view = views.get(span)
                        deletes = (
                            [] if view is None else [_delete(old.key, view) for old in view.blocks.values()]
                        )
                        if len(changes) + 1 + len(deletes) > CHANGES_PER_BATCH:
                            await self._commit(changes)
                            changes = []
                        span_extents = _take_bytes(extents, block.SPAN_BYTES)
                        crc = span_extents[0].crc if len(span_extents) == 1 else crc32c(value)
                        key, expected = block.span_key(span), ANY if view is None else view.base_sequence
                        changes.append(
                            KeyWrite(key, writer.new_meta(), block.SPAN_BYTES, crc, expected, span_extents)
                        )
                        changes += deletes
                    await self._commit(changes)
                    return
                except StaleEpoch as error:
                    refusals.add(written, error)
                except (PreconditionFailed, NotFound) as error:
                    n_conflicts = count_conflict(error, n_conflicts)

    async def _fetch_overridden(self, spans: Sequence[int]) -> dict[int, SpanView]:
        """List those of the spans that may have block keys. The owner never changes the others."""
        block_map = self._writer.map
        for span in spans:
            if self._scheduler.is_certain and block_map.block_keys(span) is None:
                await self._survey(span)
        is_certain = self._scheduler.is_certain
        views: dict[int, SpanView] = {}
        for run in _consecutive_runs(
            [span for span in spans if not is_certain or block_map.block_keys(span) != []]
        ):
            views |= await fetch_spans(self._session, 0, run, self._timeout)
        return views

    async def _survey(self, span: int) -> None:
        """Find the spans without block keys in the region of `span`, unless that is already known."""
        region = self._writer.map.begin_survey(span)
        if region is None:
            return
        start, end = block.span_key(region.spans.start), block.span_key(region.spans.stop)
        versions, rest = await fetch_versions(self._session, 0, start, end, self._timeout, SURVEY_KEYS)
        keys = [block.split_key(version.key) for version in versions]
        marked = {key_span for key_span, number in keys if number >= 0}
        if rest:
            marked.update(range(block.span_of(rest), region.spans.stop))
        self._writer.map.finish_survey(region, marked)

    # --- Scheduling and commits

    @asynccontextmanager
    async def _scheduled(self, turn: WriteBatch) -> AsyncGenerator[WriteBatch]:
        """Wait until the scheduler admits the write, and release its slot on exit."""
        turns, writer = self._scheduler, self._writer
        in_doubt = True
        n_passes = 0
        try:
            while True:
                writer.check(self._session.name)
                if turn.is_running:
                    break
                if turn.settles:
                    await self._resolve_in_doubt()
                    turns.settled(turn)
                elif turns.awaits_more_writes(turn):
                    if n_passes < PASSES_MAX:
                        n_passes += 1
                        await self._session.cluster.caller.sleep(0)
                    else:
                        turns.begin(turn)
                elif not turns.is_ready(turn):
                    assert turn.wake is not None
                    await turn.wake.wait()
                    turns.rearm(turn)
            yield turn
            in_doubt = False
        finally:
            turns.remove(turn, in_doubt=in_doubt)

    async def _commit(self, changes: Sequence[KeyWrite], values: Sequence[bytes | memoryview] = ()) -> None:
        """Write the changes as one fenced batch, then update the location cache."""
        payload = [value for value in values if len(value)]
        sequence = await self.execute(lambda condition: WriteMany(tuple(changes), (condition,)), payload)
        self._update_cache(changes, sequence)

    async def execute(
        self, batch: Callable[[Condition], WriteMany | ChangeKeys], payload: Sequence[bytes | memoryview] = ()
    ) -> int:
        """Send the request that `batch` builds from the fencing condition, and return its sequence."""
        session, writer = self._session, self._writer
        while True:
            sequence, requested_at = writer.sequence, session.cluster.caller.now()
            try:
                response = await session.request(batch((block.WRITER_KEY, sequence)), self._timeout, payload)
            except PreconditionFailed:
                # Either this writer has since resolved an in-doubt write, or its writes are held.
                if (
                    writer.sequence == sequence
                    and await writer.confirm_unheld(session, self._timeout) == sequence
                ):
                    raise
                continue
            writer.learn(sequence, requested_at)
            return response.sequence

    def _update_cache(self, changes: Sequence[KeyWrite], sequence: int) -> None:
        """Update the location cache with committed changes, before they are acknowledged to the caller."""
        spans: dict[int, tuple[BlockLocation | None, dict[int, BlockLocation]]] = {}
        for change in changes:
            if change.key == block.HEADER_KEY:
                continue
            span, number = block.split_key(change.key)
            if number < 0:
                spans[span] = (KeyState.ABSENT if change.meta is None else KeyState.LOCATION_UNKNOWN, {})
                continue
            blocks = spans.setdefault(span, (None, {}))[1]
            if change.meta is None:
                blocks[number] = KeyState.ABSENT
            else:
                blocks[number] = KeyState.LOCATION_UNKNOWN if change.size else ZEROED
        for span, (base, blocks) in spans.items():
            self._writer.map.note_written(span, base, blocks, sequence)

    async def _resolve_in_doubt(self) -> None:
        """Resolve in-doubt writes by rewriting the writer key.

        Afterward, every earlier batch either has been applied or will always be rejected.
        """
        session, writer = self._session, self._writer
        for _ in range(SETTLE_ATTEMPTS_MAX):
            expected = await writer.confirm_unheld(session, self._timeout)
            try:
                sequence = await put_token(session, writer.token, expected, self._timeout)
            except PreconditionFailed:
                continue  # An earlier attempt was applied first, or writes are held.
            writer.learn(sequence, float("-inf"))
            writer.map.clear()  # No read uses the cache while a write is in doubt.
            return
        raise Unavailable(
            f"Could not determine whether an earlier write to {describe_device(session.name)} succeeded."
        ).with_remedy("Try again.")


def _without_zeros(value: memoryview) -> memoryview:
    """Return the value to store for a block, which is empty if the block is all zeros."""
    return value[:0] if block.is_zeros(value) else value


def _put(key: bytes, meta: bytes, value: bytes | memoryview) -> KeyWrite:
    """Build an unconditional write of `value` to `key`, without sending it."""
    return KeyWrite(key, meta, len(value), crc32c(value) if len(value) else 0, ANY)


def _delete(key: bytes, listed: SpanView) -> KeyWrite:
    """Build the deletion of a listed key. That of a base fails if the span has been merged since."""
    return KeyWrite(key, None, 0, 0, listed.base.sequence if listed.base and listed.base.key == key else ANY)


def count_conflict(error: PreconditionFailed | NotFound, n_before: int = 0) -> int:
    """Count a batch that failed because the owner has merged a listed span. Raise other errors."""
    if n_before >= CONFLICTS_MAX or (isinstance(error, NotFound) and not is_missing_object(error)):
        raise error
    return n_before + 1


def _take_bytes(extents: list[Extent], n_bytes: int) -> tuple[Extent, ...]:
    """Remove and return the leading extents that cover `n_bytes`."""
    n_taken = length = 0
    while length < n_bytes:
        length += extents[n_taken].length
        n_taken += 1
    assert length == n_bytes, "no extent crosses the end of a span"
    taken = tuple(extents[:n_taken])
    del extents[:n_taken]
    return taken


def _consecutive_runs(spans: Sequence[int]) -> list[list[int]]:
    """Group sorted span numbers into consecutive runs."""
    runs: list[list[int]] = []
    for span in spans:
        if runs and runs[-1][-1] == span - 1:
            runs[-1].append(span)
        else:
            runs.append([span])
    return runs


def _widened(start: int, end: int, unit: int) -> tuple[int, int]:
    """Widen a range to multiples of `unit`, so that writes to the same block or span are serialized."""
    return start // unit * unit, -(-end // unit) * unit


def _clipped(part: SpanRange, number: int) -> SpanRange:
    """Return the intersection of `part` with one block."""
    block_part = block.block_of(part, number)
    start, end = max(part.start, block_part.start), min(part.end, block_part.end)
    return SpanRange(part.span, start, end, part.offset - part.start + start)
