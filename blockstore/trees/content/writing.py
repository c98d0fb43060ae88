"""Writing, truncating and punching holes in open files.

If the tree supports blocks (`models/tree_blocks.py`), a write stores only the blocks that it changes.
Otherwise it rewrites every span that it touches. Each commit is conditional on the cached state of the file.
After a conflict, the write is repeated on top of the other client's change. Several clients can therefore
write to one file, and the last write to a byte wins.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, ADD, ANY, SET, Entry, ListKeys
from blockstore.errors import NoSpace, QuotaExceeded
from blockstore.models import tree_blocks
from blockstore.models.tree import (
    BLOCK_BYTES,
    CTIME,
    DATA,
    FILE_BYTES_MAX,
    MODE,
    MTIME,
    SIZE,
    SPAN_BYTES,
    WRITES,
    Inode,
    decode_inode,
    is_block,
    span_key,
    span_of,
    span_prefix,
)
from blockstore.models.tree_blocks import (
    ZEROS,
    InodeLocation,
    SpanHead,
    SpanPlan,
    SpanSlice,
    SpanWrite,
    without_suid,
)
from blockstore.models.tree_rules import TreeTransaction, refuse
from blockstore.trees.content.in_place import fetch_layout, plan_in_place, plan_merge, plan_more_blocks
from blockstore.trees.content.reading import read_previous
from blockstore.trees.open_writers import OpenWriters
from blockstore.trees.storage import (
    check_size,
    commit,
    fetch_value,
    is_stored_at,
    run_unless_conflict,
    try_commit,
)

SPANS_PLANNED_MAX = 250
"""The maximum number of spans that are planned for one commit."""
SPANS_MAX = FILE_BYTES_MAX // SPAN_BYTES
HEADS_MAX = 10_000
BLOCKS_CACHED_MAX = 16


class OpenFileLocation(NamedTuple):
    """The identity and expected location of an open file."""

    storage_key: bytes
    ino: int
    path: str
    guards: Sequence[tuple[bytes, int, int, int]] = ()  # Conditions that are added to every commit.
    in_place: bool = False  # Overwrites must not increase the tree's usage, even if that is slower.
    may_merge: bool = True  # A write may rewrite its span in order to free space.
    writers: OpenWriters | None = None

    def mark(self, change: TreeTransaction) -> TreeTransaction:
        """Mark a change as partial if the file is open for writing, and return it."""
        return change if self.writers is None else self.writers.mark(change, (self.ino,))

    def new_change(self) -> TreeTransaction:
        return self.mark(TreeTransaction(bounds=[*self.guards]))


class FileWriteCache:
    """A writer's cached state of one file. It may be stale, because commits are conditional on it."""

    def __init__(self) -> None:
        self.location: InodeLocation | None = None
        self.heads: dict[int, SpanHead] = {}
        self.blocks: dict[tuple[int, int], bytes] = {}
        """Recently written blocks by (span, block number). Sequential writes need not read them back."""
        self.is_alone = True
        """True if the last write had no conflict, so the next may be conditional on the storage key."""

    def forget(self) -> None:
        """Clear the cached inode location, span heads and blocks."""
        self.location = None
        self.heads.clear()
        self.blocks.clear()

    def note(self, sequence: int, written: tree_blocks.PreparedWrite, plans: Sequence[SpanPlan]) -> None:
        """Update the cache after a successful commit."""
        if self.location is None or not self.is_alone:
            self.forget()  # Another client may have changed the inode.
            return
        if len(self.heads) > HEADS_MAX:
            self.heads.clear()
            self.blocks.clear()
        self.location = InodeLocation(self.location.key, written.inode, sequence)
        for span, head in written.heads.items():
            self.heads[span] = head._replace(sequence=sequence) if head.sequence == ANY else head
        rewritten_spans = {plan.span for plan in plans if not plan.blocks}
        for key in [key for key in self.blocks if key[0] in rewritten_spans or key in written.blocks]:
            del self.blocks[key]
        self.blocks.update(list(written.blocks.items())[-BLOCKS_CACHED_MAX:])
        while len(self.blocks) > BLOCKS_CACHED_MAX:
            del self.blocks[next(iter(self.blocks))]


async def write_runs(
    session: VolumeSession,
    file: OpenFileLocation,
    runs: Iterable[tuple[int, bytes | bytearray]],
    now: int,
    timeout: TimeLimit,
    cache: FileWriteCache | None = None,
) -> bool:
    """Write (offset, data) runs, in a single commit if they fit. Each span always changes atomically.

    Returns:
        False if another client changed the file. The caller must then retry.

    Raises:
        OSError: The file is no longer at its expected location (`ESTALE`).
    """
    cache = FileWriteCache() if cache is None else cache
    pending = tree_blocks.group_by_span(runs)
    is_done = False
    try:
        while pending:
            if not await run_unless_conflict(_write_some(session, file, pending, now, timeout, cache)):
                return False
        is_done = True
    finally:
        cache.is_alone = is_done
        if not is_done:
            cache.forget()  # The outcome of the last commit may be unknown.
    return True


async def append(
    session: VolumeSession,
    file: OpenFileLocation,
    data: bytes,
    now: int,
    timeout: TimeLimit,
    cache: FileWriteCache,
) -> int | None:
    """Append up to 8 MiB in one commit that is conditional on the file's size.

    Return the new size, or None after a conflict.
    """
    cache.is_alone = True
    size = (await _load_state(session, file, {}, timeout, cache)).inode.size
    check_size(size + len(data), file.path)
    return size + len(data) if await write_runs(session, file, [(size, data)], now, timeout, cache) else None


async def _write_some(
    session: VolumeSession,
    file: OpenFileLocation,
    pending: dict[int, list[SpanWrite]],
    now: int,
    timeout: TimeLimit,
    cache: FileWriteCache,
) -> None:
    """Commit one batch. If the quota refuses a batch that starts inside the file, repeat it in place."""
    try:
        await _write_batch(session, file, pending, now, timeout, cache)
    except QuotaExceeded:
        span, parts = next(iter(pending.items()))
        start = span * SPAN_BYTES + min(at for at, _ in parts)
        if file.in_place or cache.location is None or start >= cache.location.inode.size:
            raise
        await _write_batch(session, file._replace(in_place=True), pending, now, timeout, cache)
    except NoSpace:  # A discard needs space only to split its span.
        if not tree_blocks.is_discard(next(iter(pending.values()))):
            raise
        await _write_batch(session, file._replace(may_merge=False), pending, now, timeout, cache)


async def _write_batch(
    session: VolumeSession,
    file: OpenFileLocation,
    pending: dict[int, list[SpanWrite]],
    now: int,
    timeout: TimeLimit,
    cache: FileWriteCache,
) -> None:
    """Commit as many pending spans as fit in one change, and remove them from `pending`."""
    batch = {span: pending[span] for span in list(pending)[:SPANS_PLANNED_MAX]}
    location = await _load_state(session, file, batch, timeout, cache)
    plans = [
        tree_blocks.plan_span(location.inode, span, parts, cache.heads[span]) for span, parts in batch.items()
    ]
    if location.inode.has_blocks and not file.in_place:
        plans = await plan_more_blocks(session, location, plans, timeout)
    plans = plans[: tree_blocks.count_fitting_plans(plans)]
    if file.in_place:
        plans = await plan_in_place(session, location, plans, timeout)
    elif file.may_merge:
        plans = await plan_merge(session, location, plans, timeout)
    previous: dict[SpanSlice, bytes] = {}
    to_read: list[SpanSlice] = []
    for plan in plans:
        for piece in plan.ranges_to_read:
            block = cache.blocks.get((piece.span, piece.low // BLOCK_BYTES)) if plan.blocks else None
            if block is None:
                to_read.append(piece)
            else:
                previous[piece] = block[: piece.high - piece.low]
    if to_read:
        previous |= await read_previous(session, location, cache.heads, to_read, timeout)
    written = tree_blocks.write(location, plans, previous, now, is_exclusive=cache.is_alone)
    written.change.bounds += file.guards
    cache.note(await commit(session, file.mark(written.change), timeout), written, plans)
    for plan in plans:
        del pending[plan.span]


async def _load_state(
    session: VolumeSession,
    file: OpenFileLocation,
    spans: Mapping[int, Sequence[SpanWrite]],
    timeout: TimeLimit,
    cache: FileWriteCache,
) -> InodeLocation:
    """Return the inode's location and load the heads of `spans` into the cache.

    Raises `OSError` with `ESTALE` if the file is not at its expected location.
    """
    if cache.location is not None and cache.location.key != file.storage_key:
        cache.forget()
    number = file.ino  # The data number usually equals the inode number.
    while True:
        location = cache.location
        if location is not None:
            number = location.inode.data
            if not location.inode.has_blocks:
                _assume_heads(location.inode, spans, cache)
        missing = [span for span in spans if span not in cache.heads]
        if location is not None and not missing:
            return location
        keys = [span_key(number, span) for span in missing] + [file.storage_key] * (location is None)
        results = await session.look_up_many(
            keys, [(0, 0)] * len(keys), 0, timeout, len(keys), want_meta=True
        )
        if location is None:
            cache.location = decode_inode_location(file, results.pop())
            if cache.location.inode.data != number and missing:
                # A rewrite must not combine a span's head with an older size of the file.
                number, cache.location = cache.location.inode.data, None
                continue
        for span, result in zip(missing, results, strict=True):
            cache.heads[span] = decode_head(span, result)


def _assume_heads(inode: Inode, spans: Mapping[int, Sequence[SpanWrite]], cache: FileWriteCache) -> None:
    """Fill in the heads that need no lookup, for a file without blocks."""
    cache.heads.setdefault(0, SpanHead())
    if cache.is_alone:
        for span, parts in spans.items():
            if tree_blocks.is_replaced(inode, span, parts):
                cache.heads.setdefault(span, SpanHead(ANY))


def decode_inode_location(file: OpenFileLocation, looked: FetchedVersion | None) -> InodeLocation:
    """Decode the lookup result for a storage key. Raise `ESTALE` if the key does not hold the open file."""
    inode = None if looked is None else decode_inode(looked.meta, file.path)
    if looked is None or inode is None or not is_stored_at(inode, file.ino, file.storage_key):
        refuse(errno.ESTALE, file.path)
    return InodeLocation(file.storage_key, inode, looked.sequence)


def decode_head(span: int, entry: FetchedVersion | Entry | None) -> SpanHead:
    """Return the sequence number and block bitmap of a span, or an empty head if it is absent."""
    if entry is None:
        return SpanHead()
    return SpanHead(entry.sequence, tree_blocks.decode_bits(entry.meta, f"MiB {span} of a file"))


# --- Truncation and holes


async def truncate_file(
    session: VolumeSession, file: OpenFileLocation, size: int, now: int, timeout: TimeLimit
) -> bool:
    """Set the file's size. Return False after a conflict.

    Spans are deleted from the end backwards, so the file is consistent after every commit.
    """
    try:
        return await run_unless_conflict(_truncate(session, file, size, now, timeout))
    except QuotaExceeded:  # Rewriting the last span would have filled its holes.
        file = file._replace(in_place=True)
        return await run_unless_conflict(_truncate(session, file, size, now, timeout))


async def extend_file(
    session: VolumeSession, file: OpenFileLocation, size: int, now: int, timeout: TimeLimit
) -> bool:
    """Make the file at least `size` bytes long. Return False after a conflict."""
    [looked] = await session.look_up_many([file.storage_key], [(0, 0)], 0, timeout, 1, want_meta=True)
    location, change = decode_inode_location(file, looked), file.new_change()
    change.take(location.key, location.key, (), location.sequence, _resized(location.inode, size, now))
    return size <= location.inode.size or bool(await try_commit(session, change, timeout))


async def _truncate(
    session: VolumeSession, file: OpenFileLocation, size: int, now: int, timeout: TimeLimit
) -> None:
    """Make one attempt to shrink or extend a file to `size` bytes."""
    [looked] = await session.look_up_many(
        [file.storage_key], [(0, min(size, SPAN_BYTES))], 0, timeout, 1, want_meta=True
    )
    location = decode_inode_location(file, looked)
    if size < location.inode.size and location.inode.has_parts:
        await _truncate_spans(session, file, location, size, now, timeout)
        return
    assert looked is not None
    change, new = file.new_change(), _resized(location.inode, size, now)
    if size < location.inode.size:
        change.put(location.key, new, await fetch_value(session, looked, timeout), location.sequence)
    else:
        change.take(location.key, location.key, (), location.sequence, new)
    await commit(session, change, timeout)


def _resized(inode: Inode, size: int, now: int) -> Inode:
    """Return the inode with new size, times and write count; executables lose set-ID bits."""
    return inode._replace(
        size=size, mtime=now, ctime=now, writes=inode.writes + 1, mode=without_suid(inode.mode)
    )


async def _truncate_spans(
    session: VolumeSession,
    file: OpenFileLocation,
    location: InodeLocation,
    size: int,
    now: int,
    timeout: TimeLimit,
) -> None:
    """Shrink a file that has span keys.

    Each commit is conditional on the previous one, so no other client can write beyond the new end in
    between.
    """
    last, offset = divmod(size, SPAN_BYTES)
    heads = await _list_heads(session, location.inode.data, last, timeout)
    last_head = heads.pop(last, SpanHead()) if offset or not last else SpanHead()
    change = file.new_change()
    for span in sorted(heads, reverse=True):
        if len(change.mutations) + heads[span].bits.bit_count() > tree_blocks.CHANGE_KEYS_MAX:
            shrunk = _resized(location.inode, min(location.inode.size, (span + 1) * SPAN_BYTES), now)
            change.take(location.key, location.key, (), location.sequence, shrunk)
            location = InodeLocation(location.key, shrunk, await commit(session, change, timeout))
            change = file.new_change()
        tree_blocks.drop_span(change, location.inode.data, span, heads[span])
    new = _resized(location.inode, size, now)
    if not last or last_head.sequence != ABSENT:
        piece = SpanSlice(last, 0, offset)
        previous = (
            await read_previous(session, location, {last: last_head}, [piece], timeout)
            if offset
            else {piece: b""}
        )
        if file.in_place:
            old = await fetch_layout(session, location, last, last_head, timeout)
            layout = tree_blocks.find_layout(old, ())
            tree_blocks.put_in_place(change, new, last, last_head, previous[piece], layout)
            previous[piece] = previous[piece][: layout.base_bytes]
        else:
            tree_blocks.put_span(change, new, last, last_head, previous[piece])
        if not last:
            change.put(location.key, new, previous[piece], location.sequence)
    if location.key not in change.mutations:
        change.take(location.key, location.key, (), location.sequence, new)
    await commit(session, change, timeout)


async def _list_heads(
    session: VolumeSession, number: int, first: int, timeout: TimeLimit, end: int = SPANS_MAX
) -> dict[int, SpanHead]:
    """Return the existing heads of the spans in [first, end)."""
    heads: dict[int, SpanHead] = {}
    start = span_key(number, first)
    end_key = span_key(number, end) if end < SPANS_MAX else span_prefix(number + 1)
    while True:
        page = await session.fetch_page(ListKeys(start=start, end=end_key), timeout)
        for entry in page.entries:
            if not is_block(entry.key):
                heads[span_of(entry.key)] = decode_head(span_of(entry.key), entry)
        if not page.more:
            return heads
        start = page.next


async def punch_hole(
    session: VolumeSession, file: OpenFileLocation, start: int, end: int, now: int, timeout: TimeLimit
) -> bool:
    """Zero the range [start, end). Return False after a conflict, or if the file ends before `end`.

    Spans that the range covers completely are deleted.
    """
    file = file._replace(guards=[*file.guards, (file.storage_key, SIZE, end, FILE_BYTES_MAX)])
    first, last = max(-(-start // SPAN_BYTES), 1), end // SPAN_BYTES
    edges = [(start, end)]
    if first <= last:
        edges = [(start, first * SPAN_BYTES), (last * SPAN_BYTES, end)]
    runs = [(low, ZEROS[: high - low]) for low, high in edges if low < high]
    cache = FileWriteCache()
    cache.is_alone = False  # Writes of other clients to other spans must not starve the hole.
    if runs and not await write_runs(session, file, runs, now, timeout, cache):
        return False
    if first >= last:
        return True
    [looked] = await session.look_up_many([file.storage_key], [(0, 0)], 0, timeout, 1, want_meta=True)
    inode = decode_inode_location(file, looked).inode
    number, mode = inode.data, inode.mode
    heads = list((await _list_heads(session, number, first, timeout, last)).items())
    while heads:
        change = file.new_change()
        change.bounds.append((file.storage_key, DATA, number, number))
        while heads and len(change.mutations) + heads[-1][1].bits.bit_count() < tree_blocks.CHANGE_KEYS_MAX:
            tree_blocks.drop_span(change, number, *heads.pop())
        change.take(
            file.storage_key, file.storage_key, ((MTIME, SET, now), (CTIME, SET, now), (WRITES, ADD, 1))
        )
        if mode != without_suid(mode):
            change.bounds.append((file.storage_key, MODE, mode, mode))
            mode = without_suid(mode)
            change.take(file.storage_key, file.storage_key, ((MODE, SET, mode),))
        if not await try_commit(session, change, timeout):
            return False
    return True
