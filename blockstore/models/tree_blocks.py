"""Block overlays: planning of small writes to large files in a file tree.

A file is divided into spans of 1 MiB. An overwritten 4 KiB block gets its own key and overrides that part of
the span's *base*. The metadata of the span's key, its *head*, is a 256-bit bitmap of these blocks. The first
span's base is the value of the inode's key, so its head (`d` DATA 0) has no value.

Invariants:

1. Every write to a span updates its head, conditional on the head's known version. Of two concurrent writers,
   one fails and retries on top of the other's bytes.

2. The first span's head is kept even when it lists no blocks. Without it, the replacement of the base could
   go unnoticed.

3. An inode is flagged from its first block overlay until its whole content is replaced under a new DATA.
   Setting the flag is conditional on the inode's known version.

A span is rewritten in full if one write changes a quarter of it, or if most of its blocks would have keys.
The same transaction deletes its blocks. Zero blocks have no value, so a hole may consist of any number of
them.

Both an overlay and a full rewrite, which fills the span's holes, can increase a tree's usage. Near its quota,
a span is therefore rewritten *in place*: it stores each byte once, and its holes remain.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from blockstore.codec.messages import ABSENT, ADD, ANY, RAISE, SET, KeyMutation
from blockstore.errors import Corrupt
from blockstore.models.tree import (
    BLOCK_BYTES,
    BLOCKS_PER_SPAN,
    CTIME,
    DATA,
    MTIME,
    SIZE,
    SPAN_BYTES,
    WRITES,
    Inode,
    block_key,
    span_key,
)
from blockstore.models.tree_rules import TreeTransaction

DENSE: Final = 4
"""A span is rewritten in full if one write changes at least 1/DENSE of its content."""
BLOCKS_MAX: Final = BLOCKS_PER_SPAN // 2
"""A span with more blocks is rewritten in full, so that overlays add at most half of a file's size."""
EARLY_BLOCKS_MIN, EARLY_BLOCKS_MAX = 48, 80
"""The range of that limit while space is tight. It differs by span, so that they come due in turn."""
CHANGE_BYTES_MAX: Final = 640 * 1024
"""Bytes of blocks per transaction. They are stored inline in the journal."""
CHANGE_KEYS_MAX: Final = 700
CHANGE_SPANS_MAX: Final = 16

ZEROS: Final = bytes(SPAN_BYTES)

SpanWrite = tuple[int, bytes]
"""An offset in a span and the bytes to write there."""


class SpanHead(NamedTuple):
    """The version and block bitmap of a span's key."""

    sequence: int = ABSENT  # ANY if no condition is needed, because the inode is checked and has no blocks.
    bits: int = 0  # The blocks that override the base.


class SpanSlice(NamedTuple):
    """The byte range [low, high) of a span."""

    span: int
    low: int
    high: int


def decode_bits(meta: bytes, where: str) -> int:
    """Decode a span's block bitmap, or raise `Corrupt` if its length is wrong."""
    if len(meta) not in (0, BLOCKS_PER_SPAN // 8):
        raise Corrupt(where, f"invalid block bitmap of {len(meta)} bytes")
    return int.from_bytes(meta, "little")


def encode_bits(bits: int) -> bytes:
    """Encode a span's block bitmap, using no bytes if it is empty."""
    return bits.to_bytes(BLOCKS_PER_SPAN // 8, "little") if bits else b""


def blocks_in(bits: int, low: int = 0, high: int = SPAN_BYTES) -> list[int]:
    """Return the blocks in the bitmap that overlap the byte range [low, high)."""
    return [n for n in range(low // BLOCK_BYTES, -(-high // BLOCK_BYTES)) if bits >> n & 1] if bits else []


def overlay_blocks(piece: SpanSlice, base: bytes, blocks: Mapping[int, bytes]) -> bytes:
    """Return a range's bytes with `blocks` applied. `base` starts at the range and may be short."""
    _, low, high = piece
    if not blocks:
        return base if len(base) == high - low else base.ljust(high - low, b"\0")
    content = bytearray(base.ljust(high - low, b"\0"))
    for n, value in blocks.items():
        start = n * BLOCK_BYTES
        first, last = max(start, low), min(start + BLOCK_BYTES, high)
        content[first - low : last - low] = value[first - start : last - start].ljust(last - first, b"\0")
    return bytes(content)


def group_by_span(runs: Iterable[tuple[int, bytes | bytearray]]) -> dict[int, list[SpanWrite]]:
    """Split writes at span boundaries and group them by span, in order."""
    by_span: dict[int, list[SpanWrite]] = {}
    for start, data in runs:
        at = 0
        with memoryview(data) as view:
            while at < len(data):
                span, offset = divmod(start + at, SPAN_BYTES)
                n_bytes = min(len(data) - at, SPAN_BYTES - offset)
                by_span.setdefault(span, []).append((offset, bytes(view[at : at + n_bytes])))
                at += n_bytes
    return dict(sorted(by_span.items()))


class SpanLayout(NamedTuple):
    """The stored lengths of a span's base and of its blocks, by block number."""

    base_bytes: int
    block_bytes: Mapping[int, int]
    unchanged_bits: int = 0  # The blocks of a new layout that are stored already.


class SpanPlan(NamedTuple):
    """The plan for writing to one span."""

    span: int
    parts: Sequence[SpanWrite]
    head: SpanHead
    length: int  # The span's length after the write.
    blocks: Sequence[int]  # The blocks to store. Empty if the span is rewritten in full.
    ranges_to_read: Sequence[SpanSlice]  # The existing ranges that must be read first.
    layout: SpanLayout | None = None  # The layout after the write, if the span is rewritten in place.

    @property
    def has_blocks(self) -> bool:
        """Whether the plan stores any block overlay."""
        return bool(self.blocks or (self.layout is not None and self.layout.block_bytes))

    @property
    def n_keys(self) -> int:
        """The number of keys that the plan may change."""
        return len(self.blocks) + 2 if self.blocks else self.head.bits.bit_count() + 2

    @property
    def n_bytes(self) -> int:
        """The bytes that are always stored inline in the journal."""
        return len(self.blocks) * BLOCK_BYTES


def plan_span(
    inode: Inode,
    span: int,
    parts: Sequence[SpanWrite],
    head: SpanHead,
    *,
    spares_blocks: bool = False,
) -> SpanPlan:
    """Decide whether to store a write as block overlays or to rewrite the span.

    `spares_blocks` lifts the limit of `BLOCKS_MAX`.
    """
    exists = not span or head.sequence != ABSENT
    old_length = min(max(inode.size - span * SPAN_BYTES, 0), SPAN_BYTES) if exists else 0
    length = max(old_length, max(at + len(data) for at, data in parts))
    touched = _touched(parts)
    nonzero_blocks = _touched([part for part in parts if not _is_zeros(part[1])])
    is_replaced = _covers(parts, 0, old_length)
    bits = head.bits | sum(1 << n for n in touched)
    has_too_many = bits.bit_count() > BLOCKS_MAX and not spares_blocks
    is_dense = len(nonzero_blocks) * BLOCK_BYTES * DENSE >= length or has_too_many
    if is_replaced or (nonzero_blocks and is_dense):
        to_read = [] if is_replaced else [SpanSlice(span, 0, old_length)]
        return SpanPlan(span, parts, head, length, (), to_read)
    to_read = []
    for n in touched:
        low, high = n * BLOCK_BYTES, min((n + 1) * BLOCK_BYTES, old_length)
        if not _covers(parts, low, high):
            to_read.append(SpanSlice(span, low, high))
    return SpanPlan(span, parts, head, length, touched, to_read)


def is_replaced(inode: Inode, span: int, parts: Sequence[SpanWrite]) -> bool:
    """Return True if `parts` overwrite all of the span's existing content."""
    return _covers(parts, 0, min(max(inode.size - span * SPAN_BYTES, 0), SPAN_BYTES))


def _touched(parts: Iterable[SpanWrite]) -> list[int]:
    """Return the sorted numbers of the blocks that the writes overlap."""
    blocks = {n for at, data in parts for n in range(at // BLOCK_BYTES, -(-(at + len(data)) // BLOCK_BYTES))}
    return sorted(blocks)


def _is_zeros(data: bytes) -> bool:
    return not data or (not data[0] and data == ZEROS[: len(data)])


def _covers(parts: Iterable[SpanWrite], low: int, high: int) -> bool:
    """Return True if the range is empty or a single write covers it."""
    return low >= high or any(at <= low and at + len(data) >= high for at, data in parts)


def count_fitting_plans(plans: Sequence[SpanPlan]) -> int:
    """Return how many of the leading plans fit in one transaction."""
    n_keys = n_bytes = 0
    for index, plan in enumerate(plans[:CHANGE_SPANS_MAX]):
        n_keys, n_bytes = n_keys + plan.n_keys, n_bytes + plan.n_bytes
        if index and (n_keys > CHANGE_KEYS_MAX or n_bytes > CHANGE_BYTES_MAX):
            return index
    return min(len(plans), CHANGE_SPANS_MAX)


class InodeLocation(NamedTuple):
    """The key that stores a file's inode, with the last known inode and sequence."""

    key: bytes
    inode: Inode
    sequence: int


class PreparedWrite(NamedTuple):
    """A write transaction and the state after it commits.

    Heads with sequence ANY get the commit's sequence.
    """

    change: TreeTransaction
    inode: Inode
    heads: Mapping[int, SpanHead]
    blocks: Mapping[tuple[int, int], bytes]  # The stored blocks, by span and block number.


def write(
    location: InodeLocation,
    plans: Sequence[SpanPlan],
    previous: Mapping[SpanSlice, bytes],
    now: int,
    *,
    is_exclusive: bool = True,
) -> PreparedWrite:
    """Build the transaction for `plans`. `previous` holds the ranges that the plans need.

    With `is_exclusive`, the transaction requires the inode to be unchanged. Otherwise it does so only where
    necessary, and the resulting inode may differ from the returned one.
    """
    key, inode, sequence = location
    data_id = inode.data
    end = max(plan.span * SPAN_BYTES + max(at + len(data) for at, data in plan.parts) for plan in plans)
    new = inode._replace(
        size=max(inode.size, end), mtime=now, ctime=now, writes=inode.writes + 1,
        mode=without_suid(inode.mode),
        has_blocks=inode.has_blocks or any(plan.has_blocks for plan in plans),
    )  # fmt: skip
    change, heads = TreeTransaction(), dict[int, SpanHead]()
    blocks: dict[tuple[int, int], bytes] = {}
    for plan in plans:
        if plan.blocks:
            heads[plan.span] = _store_blocks(change, data_id, plan, previous, blocks)
            continue
        [base] = [previous[piece] for piece in plan.ranges_to_read] or [b""]
        content = _apply_writes(base, 0, plan.parts, SPAN_BYTES)
        if plan.layout is None:
            heads[plan.span] = put_span(change, new, plan.span, plan.head, content)
        else:
            heads[plan.span] = put_in_place(change, new, plan.span, plan.head, content, plan.layout)
            content = content[: plan.layout.base_bytes]
        if not plan.span:
            change.put(key, new, b"" if _is_zeros(content) else content, sequence)
    if key not in change.mutations:
        if is_exclusive or (new.has_blocks, new.mode) != (inode.has_blocks, inode.mode):
            change.take(key, key, (), sequence, new)
        else:
            change.bounds.append((key, DATA, data_id, data_id))
            change.take(
                key, key, ((SIZE, RAISE, end), (MTIME, SET, now), (CTIME, SET, now), (WRITES, ADD, 1))
            )
    return PreparedWrite(change, new, heads, blocks)


def put_span(change: TreeTransaction, inode: Inode, span: int, head: SpanHead, content: bytes) -> SpanHead:
    """Add a full rewrite of a span. For the first span, whose base is with the inode, write only the head."""
    key = span_key(inode.data, span)
    _drop_blocks(change, inode.data, span, head)
    if not span:
        if not inode.has_blocks:
            return SpanHead()
        change.mutations[key] = KeyMutation(key, b"", expected=head.sequence)
        return SpanHead(ANY)
    if _is_zeros(content):
        if head.sequence not in (ABSENT, ANY):
            change.mutations[key] = KeyMutation(key, expected=head.sequence)
            return SpanHead()
        if head.sequence == ABSENT:
            change.conditions[key] = ABSENT
            return SpanHead()
    change.mutations[key] = KeyMutation(key, b"", expected=head.sequence)
    change.values[key] = content
    return SpanHead(ANY)


def find_layout(old: SpanLayout, parts: Sequence[SpanWrite]) -> SpanLayout:
    """Return a layout for the stored bytes and `parts`. It is larger only if they put data into a hole."""
    lengths = dict(old.block_bytes)
    for at, data in parts:
        for n in _touched([(at, data)]):
            start = n * BLOCK_BYTES
            end = min(at + len(data), start + BLOCK_BYTES)
            if not _is_zeros(data[max(start - at, 0) : end - at]):
                lengths[n] = max(lengths.get(n, 0), end - start)
    base_bytes, block_bytes = old.base_bytes, dict[int, int]()
    for n, length in sorted(lengths.items()):
        if length and n * BLOCK_BYTES > base_bytes:
            block_bytes[n] = length
        elif length:
            base_bytes = max(base_bytes, n * BLOCK_BYTES + length)
    return SpanLayout(base_bytes, block_bytes)


def count_blocks_after(plan: SpanPlan) -> int:
    """Return the number of block keys after the write, scaled to a span of full length."""
    return (plan.head.bits | sum(1 << n for n in plan.blocks)).bit_count() * SPAN_BYTES // plan.length


def find_early_limit(data_id: int, span: int) -> int:
    return EARLY_BLOCKS_MIN + (data_id + span) * 13 % (EARLY_BLOCKS_MAX - EARLY_BLOCKS_MIN + 1)


def is_discard(parts: Sequence[SpanWrite]) -> bool:
    return all(_is_zeros(data) for _, data in parts)


def find_merged_layout(old: SpanLayout, plan: SpanPlan, limit: int) -> SpanLayout | None:
    """Return the layout in place if more than `limit` in 256 blocks would override the base."""
    stored = {*plan.blocks, *(n for n, length in old.block_bytes.items() if length)}
    n_overriding = sum(n * BLOCK_BYTES < old.base_bytes for n in stored)
    if n_overriding * SPAN_BYTES <= limit * old.base_bytes:
        return None
    return find_layout(old, plan.parts)


def find_split_layout(old: SpanLayout, parts: Sequence[SpanWrite]) -> SpanLayout | None:
    """Return a layout without the base if at least half of it is discarded after the zeros in `parts`."""
    of_base = range(-(-old.base_bytes // BLOCK_BYTES))
    lengths = {n: min(BLOCK_BYTES, old.base_bytes - n * BLOCK_BYTES) for n in of_base} | dict(old.block_bytes)
    remaining = {
        n: size for n, size in lengths.items() if not _covers(parts, n * BLOCK_BYTES, n * BLOCK_BYTES + size)
    }
    return SpanLayout(0, remaining) if of_base and 2 * len(remaining) <= len(of_base) else None


def find_baseless_layout(old: SpanLayout, plan: SpanPlan) -> SpanLayout:
    """Return the layout after the write in which blocks hold all bytes of the base."""
    of_base = range(-(-old.base_bytes // BLOCK_BYTES))
    lengths = {n: min(BLOCK_BYTES, old.base_bytes - n * BLOCK_BYTES) for n in of_base} | dict(old.block_bytes)
    lengths |= {n: min(BLOCK_BYTES, plan.length - n * BLOCK_BYTES) for n in plan.blocks}
    return SpanLayout(0, lengths, plan.head.bits & ~sum(1 << n for n in plan.blocks))


def put_in_place(
    change: TreeTransaction, inode: Inode, span: int, head: SpanHead, content: bytes, layout: SpanLayout
) -> SpanHead:
    """Like `put_span`, but store only the bytes in `layout`. The rest of `content` must be zeros."""
    numbers = [n for n in layout.block_bytes if n * BLOCK_BYTES < len(content)]
    if not numbers:
        return put_span(change, inode, span, head, content[: layout.base_bytes])
    _drop_blocks(change, inode.data, span, head)
    for n in numbers:
        key, start = block_key(inode.data, span, n), n * BLOCK_BYTES
        if layout.unchanged_bits >> n & 1:
            del change.mutations[key]
            continue
        change.mutations[key] = KeyMutation(key, b"")
        change.values[key] = content[start : start + layout.block_bytes[n]]
    key, bits = span_key(inode.data, span), sum(1 << n for n in numbers)
    change.mutations[key] = KeyMutation(key, encode_bits(bits), expected=head.sequence)
    if span:
        change.values[key] = content[: layout.base_bytes]
    return SpanHead(ANY, bits)


def drop_span(change: TreeTransaction, number: int, span: int, head: SpanHead) -> None:
    """Add the deletion of an existing span, other than the first, and of its blocks."""
    change.mutations[span_key(number, span)] = KeyMutation(span_key(number, span), expected=head.sequence)
    _drop_blocks(change, number, span, head)


def _drop_blocks(change: TreeTransaction, data_id: int, span: int, head: SpanHead) -> None:
    """Add the deletion of all overlay blocks of a span to the transaction."""
    for n in blocks_in(head.bits):
        change.mutations[block_key(data_id, span, n)] = KeyMutation(block_key(data_id, span, n))


def _store_blocks(
    change: TreeTransaction,
    data_id: int,
    plan: SpanPlan,
    previous: Mapping[SpanSlice, bytes],
    blocks: dict[tuple[int, int], bytes],
) -> SpanHead:
    """Add the plan's overlay blocks and bitmap to the transaction; return the new span head."""
    span, (sequence, bits) = plan.span, plan.head
    bases = {piece.low: previous[piece] for piece in plan.ranges_to_read}
    for n in plan.blocks:
        key, start = block_key(data_id, span, n), n * BLOCK_BYTES
        value = _apply_writes(bases.get(start, b""), start, plan.parts, start + BLOCK_BYTES)
        change.mutations[key] = KeyMutation(key, b"")
        change.values[key] = b"" if _is_zeros(value) else value
        blocks[span, n] = value
        bits |= 1 << n
    key = span_key(data_id, span)
    source = b"" if sequence == ABSENT else key
    change.mutations[key] = KeyMutation(key, encode_bits(bits), expected=sequence, source=source)
    return SpanHead(ANY, bits)


def _apply_writes(base: bytes, start: int, parts: Sequence[SpanWrite], end: int) -> bytes:
    """Return `base`, which begins at `start` in the span, with `parts` applied up to `end`."""
    if not base and len(parts) == 1 and parts[0][0] == start and start + len(parts[0][1]) <= end:
        return parts[0][1]
    content = bytearray(base)
    for at, data in parts:
        low, high = max(at, start), min(at + len(data), end)
        if low < high:
            content.extend(bytes(max(high - start - len(content), 0)))
            content[low - start : high - start] = data[low - at : high - at]
    return bytes(content)


def without_suid(mode: int) -> int:
    """Clear the setuid and setgid bits of an executable, so that a writer cannot gain its privileges."""
    return mode & ~0o6000 if mode & 0o111 else mode
