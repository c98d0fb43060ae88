"""The key layout of a block device.

A device is divided into *spans* of 1 MiB, and each span into 256 *blocks* of 4 KiB. Ranges that were never
written have no key and read as zeros.

    key            value
    h              header: MessagePack [1, size, block bytes, span bytes]
    w              empty; the metadata holds the writer's token and that of a write freeze, if any
    NUL m          empty; the metadata names the writer that lets the owner merge spans
    b SPAN         the span's base, 1 MiB
    b SPAN BLOCK   a block of 4 KiB, or empty if the block was zeroed

SPAN is four bytes, big endian, and BLOCK is one, so keys sort in device order. The metadata of a span or
block is 8 bytes that are unique to the write. Diffs compare these bytes, because equal checksums do not prove
equal content.

A read returns the block if it has a key, otherwise the base, otherwise zeros. This is correct because a write
of a base deletes the span's block keys in the same batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import ABSENT, HIDDEN
from blockstore.errors import Corrupt, InvalidRequest, UnknownFormat
from blockstore.ids import KiB, MiB, TiB
from blockstore.models.bucket import check_volume_name
from blockstore.public import public

KIND: Final = "block"
"""The volume kind in the control plane record."""

BLOCK_BYTES: Final = 4 * KiB
SPAN_BYTES: Final = 1 * MiB
BLOCKS_PER_SPAN: Final = SPAN_BYTES // BLOCK_BYTES
DEVICE_BYTES_MAX: Final = 64 * TiB

HEADER_VERSION: Final = 1
HEADER_KEY: Final = b"h"
WRITER_KEY: Final = b"w"
MERGE_PERMIT_KEY: Final = HIDDEN + b"m"
TOKEN_BYTES: Final = 8
SPAN_PREFIX: Final = b"b"
SPANS_END: Final = b"c"

ZEROS: Final = bytes(SPAN_BYTES)

assert BLOCKS_PER_SPAN <= 256, "a block's number in its span is one byte"
assert DEVICE_BYTES_MAX // SPAN_BYTES <= 2**32, "a span's number is four bytes"


def check_device_name(name: str) -> None:
    check_volume_name("block device", name)


# --- sizes


def check_size(size: object) -> int:
    """Return `size` if it is a valid device size, or raise `InvalidRequest`."""
    if not isinstance(size, int) or isinstance(size, bool):
        raise InvalidRequest(f"The size of a block device must be an integer number of bytes, not {size!r}.")
    if not 0 < size <= DEVICE_BYTES_MAX:
        raise InvalidRequest(
            f"The size of a block device must be between 1 byte and 64 TiB ({DEVICE_BYTES_MAX:,} bytes), "
            f"not {size:,}."
        )
    return size


def check_range(offset: object, length: object, size: int) -> tuple[int, int]:
    """Return `(start, end)`. Raises InvalidRequest unless the range is within the device."""
    for number in (offset, length):
        if not isinstance(number, int) or isinstance(number, bool):
            raise InvalidRequest(f"The offset and length must be integers, not {offset!r} and {length!r}.")
    assert isinstance(offset, int)
    assert isinstance(length, int)
    if offset < 0 or length < 0 or offset + length > size:
        raise InvalidRequest(
            f"The range of {length:,} bytes at offset {offset:,} is outside the device, which has {size:,} "
            "bytes."
        )
    return offset, offset + length


def is_zeros(data: memoryview) -> bool:
    """Return True if all bytes are zero. The scan stops at the first nonzero byte."""
    return all(
        ZEROS.startswith(data[start : start + SPAN_BYTES]) for start in range(0, data.nbytes, SPAN_BYTES)
    )


# --- keys and the header


class _Header(msgspec.Struct, frozen=True, array_like=True, gc=False):
    version: int
    size: int
    block_bytes: int
    span_bytes: int


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Header).decode


def encode_header(size: int) -> bytes:
    return _encode(_Header(HEADER_VERSION, size, BLOCK_BYTES, SPAN_BYTES))


def decode_header(value: bytes) -> int:
    """Return the device size from an encoded header."""
    try:
        header = _decode(value)
    except MALFORMED as error:
        raise Corrupt("A block device's header", str(error)) from None
    if header.version != HEADER_VERSION:
        raise UnknownFormat("A block device", header.version, HEADER_VERSION)
    if (header.block_bytes, header.span_bytes) != (BLOCK_BYTES, SPAN_BYTES):
        raise Corrupt(
            "A block device's header",
            f"unexpected block size {header.block_bytes} or span size {header.span_bytes}",
        )
    return header.size


def span_key(span: int) -> bytes:
    """Return the key of a span's base, which is also the prefix of its block keys."""
    return SPAN_PREFIX + span.to_bytes(4, "big")


def block_key(span: int, block: int) -> bytes:
    return SPAN_PREFIX + span.to_bytes(4, "big") + bytes((block,))


def span_of(key: bytes) -> int:
    """Return the number of the span that a key belongs to."""
    return split_key(key)[0]


def split_key(key: bytes) -> tuple[int, int]:
    """Return the span and block numbers of a key. The block number is -1 for a base."""
    if not 5 <= len(key) <= 6 or key[:1] != SPAN_PREFIX:
        raise Corrupt("A block device's key", f"invalid key {key!r}")
    return int.from_bytes(key[1:5], "big"), key[5] if len(key) == 6 else -1


class WriterRecord(NamedTuple):
    """The metadata of the writer key: the current writer's token, and that of a write freeze, if any."""

    token: bytes
    hold: bytes = b""

    @property
    def meta(self) -> bytes:
        """The record encoded as key metadata: the token followed by the hold."""
        return self.token + self.hold


def decode_writer_record(meta: bytes) -> WriterRecord:
    if len(meta) not in (TOKEN_BYTES, 2 * TOKEN_BYTES):
        raise Corrupt("A block device's writer record", f"unexpected length of {len(meta)} bytes")
    return WriterRecord(meta[:TOKEN_BYTES], meta[TOKEN_BYTES:])


def encode_merge_permit(token: bytes, volume: int) -> bytes:
    """Return the metadata that lets the owner merge spans. Any other token or volume makes it void."""
    return token + volume.to_bytes(8, "big")


# --- ranges


class SpanRange(NamedTuple):
    """The bytes [start, end) of a span, located at `offset` in the device."""

    span: int
    start: int
    end: int
    offset: int

    @property
    def is_full_span(self) -> bool:
        return self.end - self.start == SPAN_BYTES

    @property
    def blocks(self) -> range:
        """The blocks that the range overlaps."""
        return range(self.start // BLOCK_BYTES, -(-self.end // BLOCK_BYTES))

    @property
    def partial_blocks(self) -> list[int]:
        """The blocks that the range covers only partly."""
        first, last = self.start // BLOCK_BYTES, (self.end - 1) // BLOCK_BYTES
        cut = [first] if self.start % BLOCK_BYTES else []
        if self.end % BLOCK_BYTES and (not cut or last != first):
            cut.append(last)
        return cut

    @property
    def filled_blocks(self) -> range:
        """The blocks that the range covers completely."""
        return range(
            -(-self.start // BLOCK_BYTES), max(self.end // BLOCK_BYTES, -(-self.start // BLOCK_BYTES))
        )


def span_range_of(start: int, end: int) -> SpanRange:
    """Convert a device range that lies within one span."""
    span, first = divmod(start, SPAN_BYTES)
    return SpanRange(span, first, first + end - start, start)


def split_into_spans(start: int, end: int) -> Iterator[SpanRange]:
    """Split a device range at span boundaries."""
    while start < end:
        span, first = divmod(start, SPAN_BYTES)
        last = min(SPAN_BYTES, first + end - start)
        yield SpanRange(span, first, last, start)
        start += last - first


def block_of(part: SpanRange, block: int) -> SpanRange:
    """Return the full range of a block that `part` overlaps."""
    start = block * BLOCK_BYTES
    return SpanRange(part.span, start, start + BLOCK_BYTES, part.offset - part.start + start)


def block_values(
    part: SpanRange, data: memoryview, previous: Mapping[int, bytes]
) -> Iterator[tuple[int, memoryview | bytes]]:
    """Yield the new value of each overlapped block. `previous` supplies the partly covered blocks."""
    for block in part.blocks:
        start = block * BLOCK_BYTES
        first, last = max(part.start, start), min(part.end, start + BLOCK_BYTES)
        piece = data[first - part.start : last - part.start]
        if last - first < BLOCK_BYTES:
            value = bytearray(previous[block])
            value[first - start : last - start] = piece
            yield block, bytes(value)
        else:
            yield block, piece


# --- visible content


class BlockVersion(NamedTuple):
    """The attributes of a key's version that determine a span's content."""

    key: bytes
    sequence: int
    size: int
    meta: bytes


class SpanView:
    """The content of a span, resolved from the versions of all its keys in any order."""

    def __init__(self, versions: Iterable[BlockVersion]) -> None:
        self.base: BlockVersion | None = None
        self.blocks: dict[int, BlockVersion] = {}
        for version in versions:
            _, number = split_key(version.key)
            check_value_size(version.key, version.size)
            if number < 0:
                self.base = version
            else:
                self.blocks[number] = version

    @property
    def base_sequence(self) -> int:
        """The sequence of the base, which every merge changes."""
        return ABSENT if self.base is None else self.base.sequence

    def source(self, block: int) -> BlockVersion | None:
        """Return the version that supplies a block's bytes, or None if it reads as zeros."""
        own = self.blocks.get(block)
        if own is None:
            return self.base
        return own if own.size else None

    def keys(self) -> list[bytes]:
        """Return the keys of the span's base, if any, and of its blocks."""
        return [*([self.base.key] if self.base else ()), *(version.key for version in self.blocks.values())]

    def plan_zeroing(self, blocks: range) -> tuple[list[bytes], list[bytes]]:
        """Return the keys to put with empty values and the keys to delete in order to zero `blocks`.

        If no data remains, all keys of the span are deleted, so the caller must exclude other writes to the
        entire span. The base comes first, because the block keys hide its overwritten data.
        """
        others = self.blocks if self.base is None else range(BLOCKS_PER_SPAN)
        if len(blocks) == BLOCKS_PER_SPAN or all(
            block in blocks or self.source(block) is None for block in others
        ):
            return [], self.keys()
        if self.base is None:
            return [], [version.key for block, version in self.blocks.items() if block in blocks]
        span = span_of(self.base.key)
        return [block_key(span, block) for block in blocks if self.source(block) is not None], []


def check_value_size(key: bytes, size: int) -> None:
    """Raise Corrupt if `size` is invalid for the key's value."""
    if size != SPAN_BYTES if len(key) == 5 else size not in (0, BLOCK_BYTES):
        raise Corrupt("A block device's value", f"{key!r} has {size} bytes")


# --- diff


@public("blockstore")
class RangeChange(msgspec.Struct, frozen=True, gc=False):
    """A range of a block device that changed between two points in time.

    Attributes:
        offset: The start of the range, in bytes.
        length: The length of the range, in bytes.
        kind: `"written"` if the range has new data, or `"zeroed"` if it now reads as zeros.
    """

    offset: int
    length: int
    kind: Literal["written", "zeroed"]


def span_changes(span: int, old: SpanView, new: SpanView) -> Iterator[RangeChange]:
    """Yield the ranges of consecutive blocks that differ between two states of a span."""
    run_kind: Literal["written", "zeroed"] | None = None
    begin = 0
    for block in range(BLOCKS_PER_SPAN + 1):
        kind = None if block == BLOCKS_PER_SPAN else _change_kind(old.source(block), new.source(block))
        if kind == run_kind:
            continue
        if run_kind is not None:
            yield RangeChange(
                span * SPAN_BYTES + begin * BLOCK_BYTES, (block - begin) * BLOCK_BYTES, run_kind
            )
        run_kind, begin = kind, block


def merge_changes(changes: Sequence[RangeChange], size: int) -> list[RangeChange]:
    """Merge adjacent changes of the same kind and clip them to the device size."""
    runs: list[RangeChange] = []
    for change in changes:
        length = min(change.length, size - change.offset)
        if length <= 0:
            break
        last = runs[-1] if runs else None
        if last is not None and last.kind == change.kind and last.offset + last.length == change.offset:
            runs[-1] = RangeChange(last.offset, last.length + length, last.kind)
        else:
            runs.append(RangeChange(change.offset, length, change.kind))
    return runs


def _change_kind(old: BlockVersion | None, new: BlockVersion | None) -> Literal["written", "zeroed"] | None:
    """Classify a change as "written" or "zeroed", or return None if nothing changed."""
    if new is None:
        return None if old is None else "zeroed"
    if old is not None and old.meta == new.meta:  # A block that was split from a base has the base's tag.
        return None
    return "written"
