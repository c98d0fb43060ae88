"""Reading file content from the storage key, later spans (1 MiB each) and overwritten blocks.

The storage key, span heads and span bases are read atomically. Blocks are read together with their head
again. If the head has changed in between, the read raises `PreconditionFailed` and the caller restarts it.

A missing span is a hole only while its file exists (invariant 26). Every lookup of spans therefore includes
the storage key, which must still have the same data number and a size that covers the range. An orphan's key
outlasts its spans, so only a client that holds the orphan may take a missing span for a hole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.errors import Corrupt, PreconditionFailed
from blockstore.models.tree import (
    BLOCK_BYTES,
    SPAN_BYTES,
    Inode,
    block_key,
    decode_inode,
    span_key,
)
from blockstore.models.tree_blocks import (
    InodeLocation,
    SpanHead,
    SpanSlice,
    blocks_in,
    decode_bits,
    overlay_blocks,
)
from blockstore.trees.context import TreeContext
from blockstore.trees.orphans import fetch_keeps_spans
from blockstore.trees.storage import SPANS_PER_REQUEST, fetch_value, fetch_values

KEYS_PER_REQUEST = 250


async def read_file(
    tree: TreeContext, storage_key: bytes, start: int, end: int, timeout: TimeLimit
) -> tuple[Inode, bytes] | None:
    """Return the inode and bytes [start, end) of the file at `storage_key`, or None if the key is gone."""
    session, at = tree.session, tree.at
    first = (min(start, SPAN_BYTES), min(end, SPAN_BYTES))
    cached = None if at or first[0] == first[1] else await session.fetch_cached(storage_key, *first, timeout)
    if cached is not None:
        looked: FetchedVersion | None = FetchedVersion(*cached, None)
    else:
        [looked] = await session.look_up_many(
            [storage_key], [first], at, timeout, 1, want_meta=True, remember=first[0] < first[1]
        )
    if looked is None:
        return None
    inode = decode_inode(looked.meta, "a file")
    return inode, await read_rest(tree, storage_key, looked, inode, start, end, timeout)


async def read_rest(
    tree: TreeContext,
    storage_key: bytes,
    looked: FetchedVersion,
    inode: Inode,
    start: int,
    end: int,
    timeout: TimeLimit,
) -> bytes:
    """Return bytes [start, end) of a file, given the lookup result for its first span.

    Raises:
        PreconditionFailed: The file was modified during the read.
    """
    end = min(end, inode.size)
    if end <= start:
        return b""
    pieces: list[bytes] = []
    if start < SPAN_BYTES and not inode.has_blocks:
        first_span = await fetch_value(tree.session, looked, timeout, tree.at)
        pieces.append(first_span[: end - start].ljust(min(end, SPAN_BYTES) - start, b"\0"))
        start = SPAN_BYTES
    while start < end:
        high = min(end, (start // SPAN_BYTES + SPANS_PER_REQUEST) * SPAN_BYTES)
        pieces += (await read_spans(tree, storage_key, inode, start, high, timeout))[1]
        start = high
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _piece(span: int, start: int, end: int) -> SpanSlice:
    """Return the part of the file range [start, end) that lies in `span`."""
    return SpanSlice(span, max(start - span * SPAN_BYTES, 0), min(end - span * SPAN_BYTES, SPAN_BYTES))


async def read_spans(
    tree: TreeContext, storage_key: bytes, inode: Inode, start: int, end: int, timeout: TimeLimit
) -> tuple[FetchedVersion, list[bytes]]:
    """Return the storage key's entry and bytes [start, end), split by span, from one consistent read.

    Raises:
        PreconditionFailed: The file no longer has this range under `inode.data`, changed during the read, or
            is an orphan that another client may be deleting.
    """
    session, at = tree.session, tree.at
    pieces = [_piece(span, start, end) for span in range(start // SPAN_BYTES, -(-end // SPAN_BYTES))]
    keys, ranges = [storage_key], [(0, 0) if pieces[0].span else pieces[0][1:]]
    for span, low, high in pieces:
        if span or inode.has_blocks:
            keys.append(span_key(inode.data, span))
            ranges.append((low, high) if span else (0, 0))
    looked, *span_results = await session.look_up_many(keys, ranges, at, timeout, len(keys), want_meta=True)
    current = None if looked is None else decode_inode(looked.meta, "a file")
    if (
        looked is None
        or current is None
        or (current.data, current.has_blocks) != (inode.data, inode.has_blocks)
        or current.size < end
    ):
        raise PreconditionFailed("The file was replaced or truncated during the read.")
    if None in span_results and not await fetch_keeps_spans(
        session, tree.names, storage_key, current.ino, timeout
    ):
        raise PreconditionFailed("The file was deleted during the read.")
    bases = span_results if pieces[0].span else [looked, *span_results[inode.has_blocks :]]
    values = await fetch_values(session, bases, at, timeout)
    if not inode.has_blocks:
        return looked, [overlay_blocks(piece, value, {}) for piece, value in zip(pieces, values, strict=True)]
    heads = [
        SpanHead()
        if result is None
        else SpanHead(result.sequence, decode_bits(result.meta, f"MiB {piece.span} of a file"))
        for piece, result in zip(pieces, span_results, strict=True)
    ]
    blocks = await _read_blocks(session, inode.data, at, pieces, heads, timeout)
    return looked, [
        overlay_blocks(piece, value, span_blocks)
        for piece, value, span_blocks in zip(pieces, values, blocks, strict=True)
    ]


async def _read_blocks(
    session: VolumeSession,
    number: int,
    at: int,
    pieces: Sequence[SpanSlice],
    heads: Sequence[SpanHead],
    timeout: TimeLimit,
) -> list[dict[int, bytes]]:
    """Read the blocks that each piece's head marks as present. Every request also revalidates the heads."""
    requests: list[tuple[int, int]] = []  # (piece index, block number); block -1 revalidates the head
    for index, (piece, head) in enumerate(zip(pieces, heads, strict=True)):
        for n in blocks_in(head.bits, piece.low, piece.high):
            if len(requests) % KEYS_PER_REQUEST == 0 or requests[-1][0] != index:
                requests.append((index, -1))
            requests.append((index, n))
    keys = [
        span_key(number, pieces[index].span) if n < 0 else block_key(number, pieces[index].span, n)
        for index, n in requests
    ]
    ranges = [(0, 0) if n < 0 else (0, BLOCK_BYTES) for _, n in requests]
    results = await session.look_up_many(keys, ranges, at, timeout, KEYS_PER_REQUEST)
    for (index, n), result in zip(requests, results, strict=True):
        if n < 0 and (result is None or result.sequence != heads[index].sequence):
            raise PreconditionFailed("The file was modified during the read.")
    for (index, n), result in zip(requests, results, strict=True):
        if result is None:
            raise Corrupt(f"Block {n} in MiB {pieces[index].span} of a file", "the block is missing")
    blocks: list[dict[int, bytes]] = [{} for _ in pieces]
    for (index, n), value in zip(requests, await fetch_values(session, results, at, timeout), strict=True):
        if n >= 0:
            blocks[index][n] = value
    return blocks


async def read_previous(
    session: VolumeSession,
    location: InodeLocation,
    heads: Mapping[int, SpanHead],
    pieces: Sequence[SpanSlice],
    timeout: TimeLimit,
) -> dict[SpanSlice, bytes]:
    """Read the current content of `pieces` for a read-modify-write.

    The heads are not revalidated here, because the following commit is conditional on them.
    """
    number = location.inode.data
    requests: list[tuple[SpanSlice, int]] = []  # (piece, block number); block -1 means the base
    for piece in pieces:
        blocks = blocks_in(heads[piece.span].bits, piece.low, piece.high)
        n_all = -(-piece.high // BLOCK_BYTES) - piece.low // BLOCK_BYTES
        requests += [(piece, n) for n in (*(() if len(blocks) == n_all else (-1,)), *blocks)]
    keys = [
        block_key(number, span, n) if n >= 0 else span_key(number, span) if span else location.key
        for (span, _, _), n in requests
    ]
    ranges = [(0, BLOCK_BYTES) if n >= 0 else (low, high) for (_, low, high), n in requests]
    results = await session.look_up_many(keys, ranges, 0, timeout, KEYS_PER_REQUEST)
    values = await fetch_values(session, results, 0, timeout)
    bases = dict.fromkeys(pieces, b"")
    overlays: dict[SpanSlice, dict[int, bytes]] = {piece: {} for piece in pieces}
    for (piece, n), result, value in zip(requests, results, values, strict=True):
        if n < 0:
            bases[piece] = value
        elif result is None:
            raise PreconditionFailed("The file was modified by another client.")
        else:
            overlays[piece][n] = value
    return {piece: overlay_blocks(piece, bases[piece], overlays[piece]) for piece in pieces}
