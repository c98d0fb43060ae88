"""The read path of block devices.

Writers and snapshots cache the locations of their data (`models/block_cache.py`), so most reads go directly
to the storage nodes. On a cache miss, one request asks the owner for all keys that can affect the range. If
values are moved or replaced during a read, the keys are looked up again until the timeout expires.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from blockstore.backoff import Backoff
from blockstore.chunk.client import ValueRange
from blockstore.client.cluster import may_retry
from blockstore.client.history import SnapshotSelector, choose_snapshot, fetch_snapshots
from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, ListKeys, Placement, SnapshotRecord
from blockstore.errors import (
    BlockStoreError,
    InvalidRequest,
    NotFound,
    ProtocolViolation,
    Unavailable,
)
from blockstore.ids import ChunkId, MiB
from blockstore.models import block
from blockstore.models.block import BlockVersion, SpanRange, SpanView
from blockstore.models.block_cache import (
    ZEROED,
    BlockLocation,
    BlockLocationCache,
    KeyState,
    PendingLookup,
    ReadSegment,
    segments_of,
)
from blockstore.models.bucket import is_missing_object
from blockstore.runtime.deadlines import deadline_after, timeout_until
from blockstore.runtime.interfaces import Buffer
from blockstore.runtime.result_buffer import BytesAssembler

READ_PIECE_BYTES = 16 * MiB
"""Longer reads are split into pieces of this size, each with its own timeout, to bound memory use."""

KEYS_PER_REQUEST = 3 * (block.BLOCKS_PER_SPAN + 1)
"""The keys of three spans. The response has at most 3 MiB of blocks, which fits in one frame."""

LISTED_BLOCKS_MIN = 64
"""A read of at least this many blocks in a span lists the span's keys first."""

_SPAN_KEY_BYTES = len(block.span_key(0))


def describe_device(name: str) -> str:
    """Return the description of a device for error messages."""
    return f"block device {name!r}"


async def fetch_size(session: VolumeSession, at: int, timeout: TimeLimit) -> int:
    """Return the device's size. Raise `InvalidRequest` if its creation was interrupted."""
    return (await fetch_header(session, at, timeout))[1]


async def fetch_header(session: VolumeSession, at: int, timeout: TimeLimit) -> tuple[int, int]:
    """Return the header's sequence and the device's size.

    Raises:
        InvalidRequest: The device has no header, because its creation was interrupted.
    """
    try:
        sequence, value = await session.fetch(block.HEADER_KEY, at, 0, -1, timeout)
    except NotFound as error:
        if is_missing_object(error):
            from blockstore.client.first_copy import refuse_if_mirror

            await refuse_if_mirror(session, describe_device(session.name), timeout)
            raise InvalidRequest(
                f"The creation of {describe_device(session.name)} was interrupted. Create it again, or "
                "delete it."
            ) from None
        raise
    return sequence, block.decode_header(value)


async def resolve_snapshot(
    session: VolumeSession, selector: SnapshotSelector, timeout: TimeLimit
) -> SnapshotRecord:
    """Return the snapshot with the given name, or the newest one at the given time, or raise `NotFound`."""
    records = await fetch_snapshots(session, timeout)
    return choose_snapshot(session.name, records, selector, "block device")


# --- Data


class BlockMapProvider(Protocol):
    """The provider of a device's cached data locations."""

    async def find_map(self, session: VolumeSession, timeout: TimeLimit) -> BlockLocationCache | None:
        """Return the location cache, or None if it cannot be trusted at present."""
        ...

    def cached_map(self, session: VolumeSession) -> BlockLocationCache | None:
        """Return the location cache if it can be trusted without a request, otherwise None."""
        ...


class SnapshotMapProvider:
    """The location cache of a snapshot. Snapshots are immutable, so it needs no validation."""

    def __init__(self) -> None:
        self._map = BlockLocationCache()

    async def find_map(self, session: VolumeSession, timeout: TimeLimit) -> BlockLocationCache | None:
        """Return the snapshot's block location cache, if any, without a request."""
        return self._map

    def cached_map(self, session: VolumeSession) -> BlockLocationCache | None:
        """Return the snapshot's block location cache, if any."""
        return self._map


def read_now(session: VolumeSession, provider: BlockMapProvider, start: int, end: int) -> bytes | None:
    """Read bytes [start, end) synchronously if they are in one span, cached and local.

    Otherwise return None.
    """
    block_map = provider.cached_map(session)
    if block_map is None or start == end or start // block.SPAN_BYTES != (end - 1) // block.SPAN_BYTES:
        return None
    runs = block_map.find(block.span_range_of(start, end))
    if runs is None or len(runs) != 1:
        return None
    [run] = runs
    if run.extents:
        return session.read_now(run.extents, run.start, run.start + run.length)
    return bytes(run.length) if run.data is None else None


async def read_range(
    session: VolumeSession,
    provider: BlockMapProvider | None,
    at: int,
    start: int,
    end: int,
    timeout: TimeLimit,
) -> bytes:
    """Read bytes [start, end) at sequence `at`, or from the live device if `at` is 0."""
    if start == end:
        return b""
    block_map = None if provider is None else await provider.find_map(session, timeout)
    if block_map is not None and start // block.SPAN_BYTES == (end - 1) // block.SPAN_BYTES:
        runs = block_map.find(block.span_range_of(start, end))
        if runs is not None and len(runs) == 1:
            [run] = runs
            first = run.start
            data = await session.try_extents(run.extents, run.placements, first, first + run.length, timeout)
            if data is not None:
                return data
    reader = _RangeReader(session, at, block_map)
    if end - start <= READ_PIECE_BYTES:
        return await reader.read_piece(start, end, timeout)
    buffer = BytesAssembler(end - start)
    while start < end:
        until = min(end, start + READ_PIECE_BYTES)
        piece = await reader.read_piece(start, until, timeout)
        if reader.found_data:
            buffer.add(piece)
        else:  # A large hole may begin here.
            until = await find_data(session, at, until, end, timeout)
            buffer.skip(until - start)
        start = until
    return buffer.take()


class _RangeReader:
    """The state of one read."""

    __slots__ = ("_at", "_map", "_session", "found_data")

    def __init__(self, session: VolumeSession, at: int, block_map: BlockLocationCache | None) -> None:
        self._session, self._at, self._map = session, at, block_map
        self.found_data = False
        """Whether the last piece contained anything other than holes."""

    async def read_piece(self, start: int, end: int, timeout: TimeLimit) -> bytes:
        """Read the bytes from `start` to `end`, retrying transient errors until the timeout."""
        session = self._session
        parts = list(block.split_into_spans(start, end))
        caller = session.cluster.caller
        deadline = deadline_after(caller.now(), timeout)
        backoff: Backoff | None = None
        while True:
            try:
                return await self._try_read(parts, timeout_until(deadline, caller.now()))
            except BlockStoreError as error:
                if not may_retry(error):
                    raise
                if self._map is not None and backoff is None:
                    pause = 0.0  # A cached location was stale and has been evicted, so retry immediately.
                    backoff = session.cluster.new_backoff()
                else:
                    backoff = backoff or session.cluster.new_backoff()
                    pause = backoff.next()
                if caller.now() + pause >= float(deadline):
                    raise Unavailable(
                        f"Timed out reading {describe_device(session.name)}: {error}"
                    ) from error
                if pause:
                    await caller.sleep(pause)

    async def _try_read(self, parts: Sequence[SpanRange], timeout: TimeLimit) -> bytes:
        """Locate and read the ranges once, evicting their cached locations if the read fails."""
        block_map = self._map
        part_runs = [None if block_map is None else block_map.find(part) for part in parts]
        if None in part_runs:
            missing = [part for part, runs in zip(parts, part_runs, strict=True) if runs is None]
            looked = iter(await self._look_up(missing, timeout))
            part_runs = [next(looked) if runs is None else runs for runs in part_runs]
        runs = [run for cached_runs in part_runs if cached_runs is not None for run in cached_runs]
        try:
            return await self._fetch(runs, timeout)
        except BlockStoreError:
            if block_map is not None:
                for part in parts:
                    block_map.forget(part.span)
            raise

    async def _fetch(self, runs: Sequence[ReadSegment], timeout: TimeLimit) -> bytes:
        """Return the joined bytes of the segments, fetching extents and zero-filling holes."""
        self.found_data = any(run.extents or run.data is not None for run in runs)
        if not self.found_data:
            return bytes(sum(run.length for run in runs))
        requests: list[ValueRange] = [
            (run.extents, run.placements, run.start, run.start + run.length) for run in runs if run.extents
        ]
        fetched = iter(await self._session.read_extents(requests, timeout) if requests else ())
        pieces: list[Buffer] = []
        for run in runs:
            if run.extents:
                pieces.append(next(fetched))
            elif run.data is None:
                pieces.append(bytes(run.length))
            elif run.length == len(run.data):
                pieces.append(run.data)
            else:
                pieces.append(run.data[run.start : run.start + run.length])
        return bytes(pieces[0]) if len(pieces) == 1 else b"".join(pieces)

    # --- Cache misses

    async def _look_up(self, parts: Sequence[SpanRange], timeout: TimeLimit) -> list[list[ReadSegment]]:
        """Look up the data locations of the parts at the owner, and cache them."""
        block_map = self._map
        lists_all = max(len(part.blocks) for part in parts) >= LISTED_BLOCKS_MIN
        if block_map is None:
            return await self._fetch_segments(parts, None, lists_all, timeout)
        for part in parts:
            lists_all = block_map.note_miss(part.span) or lists_all
        load = block_map.begin(part.span for part in parts)
        try:
            return await self._fetch_segments(parts, load, lists_all, timeout)
        finally:
            block_map.end(load)

    async def _fetch_segments(
        self, parts: Sequence[SpanRange], load: PendingLookup | None, lists_all: bool, timeout: TimeLimit
    ) -> list[list[ReadSegment]]:
        """Look up the keys of the span ranges and return the segments to read for each range."""
        listed: dict[int, SpanView] | None = None
        if lists_all:  # Most blocks of a long range have no key, so listing is cheaper than lookups.
            listed = await fetch_spans(self._session, self._at, [part.span for part in parts], timeout)
        keys: list[bytes] = []
        for part in parts:
            view = None if listed is None else listed[part.span]
            if view is None or view.base is not None:
                keys.append(block.span_key(part.span))
            keys += [
                block.block_key(part.span, number)
                for number in part.blocks
                if view is None or number in view.blocks
            ]
        ranges = [(0, 0) if len(key) == _SPAN_KEY_BYTES else (0, -1) for key in keys]
        looked = await self._session.look_up_many(keys, ranges, self._at, timeout, KEYS_PER_REQUEST)
        results = dict(zip(keys, looked, strict=True))
        placements: dict[ChunkId, Placement] = {}
        for key, result in results.items():
            if result is not None:
                block.check_value_size(key, result.size)
                if result.remote is not None:
                    placements.update(result.remote.placements)
        return [
            self._build_runs(part, None if listed is None else listed[part.span], results, placements, load)
            for part in parts
        ]

    def _build_runs(
        self,
        part: SpanRange,
        listed: SpanView | None,
        results: Mapping[bytes, FetchedVersion | None],
        placements: Mapping[ChunkId, Placement],
        load: PendingLookup | None,
    ) -> list[ReadSegment]:
        """Convert the lookup results for one part into runs of bytes, and update the cache."""
        key = block.span_key(part.span)
        base_result = results.get(key)
        sequence = ABSENT if base_result is None else base_result.sequence
        if listed is not None and listed.base_sequence != sequence:
            raise Unavailable("The device was modified during the read.")
        base = _state_of(base_result)
        blocks: dict[int, BlockLocation] = {}
        visible: dict[int, BlockLocation | bytes] = {}
        for number in part.blocks if listed is None or listed.blocks else ():
            result = results.get(block.block_key(part.span, number))
            if result is None and listed is not None and number in listed.blocks:
                raise Unavailable("The device was modified during the read.")
            blocks[number] = visible[number] = _state_of(result)
            if result is not None and result.data:
                visible[number] = result.data
        if load is not None:
            assert self._map is not None
            if listed is not None:
                blocks = {
                    number: ZEROED if not version.size else blocks.get(number, KeyState.LOCATION_UNKNOWN)
                    for number, version in listed.blocks.items()
                }
            self._map.learn(
                load,
                part.span,
                base,
                blocks,
                placements,
                is_complete=listed is not None,
                base_sequence=sequence,
            )
        runs = segments_of(part, base, visible, placements)
        assert runs is not None, "the owner gives a value, or says where it is"
        return runs


def _state_of(result: FetchedVersion | None) -> BlockLocation:
    """Convert a lookup result to a block location: absent, zeroed, unknown or its extents."""
    if result is None:
        return KeyState.ABSENT
    if not result.size:
        return ZEROED
    return KeyState.LOCATION_UNKNOWN if result.remote is None else result.remote.entry.extents


# --- Keys


async def find_data(session: VolumeSession, at: int, start: int, end: int, timeout: TimeLimit) -> int:
    """Return the first offset in [start, end) that may hold nonzero data, or `end` if there is none."""
    key, last = block.span_key(start // block.SPAN_BYTES), block.span_key(-(-end // block.SPAN_BYTES))
    while key:
        versions, key = await fetch_versions(session, at, key, last, timeout, block.BLOCKS_PER_SPAN + 1)
        for version in versions:
            span, number = block.split_key(version.key)
            first = span * block.SPAN_BYTES + max(number, 0) * block.BLOCK_BYTES
            if first + version.size > start and version.size:
                return min(max(start, first), end)
    return end


class DataRuns(NamedTuple):
    """The ranges of a device that may hold nonzero data."""

    runs: list[tuple[int, int]]  # Sorted, and not adjacent to each other.
    covered: range  # The offsets for which `runs` is complete.


async def fetch_data_runs(
    session: VolumeSession, at: int, start: int, end: int, timeout: TimeLimit, limit: int = 1_000
) -> DataRuns:
    """Return the ranges that may hold nonzero data, beginning with the span that contains `start`.

    The result extends beyond `start`, but may stop before `end`. The first page has up to `limit` keys.
    """
    first, n_blocks = start // block.SPAN_BYTES, -(-end // block.BLOCK_BYTES)
    last, rest = divmod(n_blocks, block.BLOCKS_PER_SPAN)
    key, end_key = block.span_key(first), block.block_key(last, rest) if rest else block.span_key(last)
    covered_end = n_blocks * block.BLOCK_BYTES
    versions: dict[int, list[BlockVersion]] = {}
    while key:  # A page may be empty or end within the first span.
        page, key = await fetch_versions(session, at, key, end_key, timeout, limit)
        for version in page:
            versions.setdefault(block.span_of(version.key), []).append(version)
        if key and block.span_of(key) > first:
            covered_end = block.span_of(key) * block.SPAN_BYTES
            break
        if key and limit <= block.BLOCKS_PER_SPAN:  # One page must show the span, because a merge moves data.
            return await fetch_data_runs(session, at, start, end, timeout, block.BLOCKS_PER_SPAN + 1)
    runs: list[tuple[int, int]] = []

    def add(offset: int, length: int) -> None:
        if offset < covered_end:
            begin = runs.pop()[0] if runs and runs[-1][1] == offset else offset
            runs.append((begin, min(offset + length, covered_end)))

    for span in sorted(versions):
        view, offset = SpanView(versions[span]), span * block.SPAN_BYTES
        if view.base is not None and not view.blocks:
            add(offset, block.SPAN_BYTES)
            continue
        for number in range(block.BLOCKS_PER_SPAN) if view.base else sorted(view.blocks):
            if view.source(number) is not None:
                add(offset + number * block.BLOCK_BYTES, block.BLOCK_BYTES)
    return DataRuns(runs, range(first * block.SPAN_BYTES, covered_end))


async def fetch_versions(
    session: VolumeSession, at: int, start: bytes, end: bytes, timeout: TimeLimit, limit: int = 1_000
) -> tuple[list[BlockVersion], bytes]:
    """Return one page of key versions in [start, end) and the next start key, which is empty at the end."""
    op = ListKeys(block.SPAN_PREFIX, b"", b"", limit, at, start, end=end)
    page = await session.fetch_page(op, timeout)
    entries = page.entries
    if not at and len(start) > _SPAN_KEY_BYTES:
        # A merge since the previous page may have replaced the span's blocks by a base, which sorts first.
        span = block.span_of(start)
        base = ListKeys(block.SPAN_PREFIX, b"", b"", 1, 0, block.span_key(span), end=block.block_key(span, 0))
        entries = (await session.fetch_page(base, timeout)).entries + entries
    versions = [BlockVersion(entry.key, entry.sequence, entry.size, entry.meta) for entry in entries]
    if page.more and page.next <= start:
        raise ProtocolViolation(
            "Invalid response from the node that serves the volume: the listing does not advance."
        )
    return versions, page.next if page.more else b""


async def fetch_span(session: VolumeSession, at: int, span: int, timeout: TimeLimit) -> SpanView:
    """Return the base and block versions of a span."""
    return (await fetch_spans(session, at, [span], timeout))[span]


async def fetch_spans(
    session: VolumeSession, at: int, spans: Sequence[int], timeout: TimeLimit
) -> dict[int, SpanView]:
    """Return the base and block versions of each span.

    The spans must be sorted and should be close together, because all keys between them are listed too.
    """
    start, end = block.span_key(spans[0]), block.span_key(spans[-1] + 1)
    versions: dict[int, list[BlockVersion]] = {span: [] for span in spans}
    while start:
        page, start = await fetch_versions(session, at, start, end, timeout)
        for version in page:
            of_span = versions.get(block.span_of(version.key))
            if of_span is not None:
                of_span.append(version)
    return {span: SpanView(span_versions) for span, span_versions in versions.items()}
