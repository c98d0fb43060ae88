"""Batched reads: splitting keys into requests, decoding responses, and grouping the remaining reads.

This module performs no I/O; `session.py` does.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import Entry, LookupMany, LookupManyResponse, Placement, clip
from blockstore.codec.segments import is_segmented
from blockstore.codec.wire.general_messages import check_response
from blockstore.errors import Corrupt, ProtocolViolation, data_of
from blockstore.ids import ChunkId, KiB, MiB
from blockstore.runtime.interfaces import RpcResponse

LOOKUP_KEYS_MAX = 256
"""Keys in one `LookupMany`.

Values of 4 KiB give a 1 MiB response; larger batches only delay the first value.
"""

LOOKUP_KEY_BYTES_MAX = 128 * KiB
"""A quarter of the frame header limit, because the response repeats each key with extents and metadata."""

READ_MANY_BYTES_MAX = 64 * MiB
"""The most bytes read concurrently from the storage nodes under one timeout."""


class RemoteRead:
    """A byte range of a version that was not returned inline and must be read from the storage nodes.

    `index` is its position in the results. `asked` is the range before it was clipped to the version's size.
    """

    __slots__ = ("end", "entry", "index", "key", "placements", "requested_range", "start")

    def __init__(
        self,
        index: int,
        key: bytes,
        entry: Entry,
        placements: Mapping[ChunkId, Placement],
        start: int,
        end: int,
        asked: tuple[int, int],
    ) -> None:
        self.index, self.key, self.entry, self.placements = index, key, entry, placements
        self.start, self.end, self.requested_range = start, end, asked

    def verify(self, data: bytes) -> bytes:
        """Return `data`, after verifying its checksum if it is the complete value."""
        entry = self.entry
        is_whole = self.start == 0 and self.end == entry.size
        if is_whole and not is_verified_by_reader(entry) and crc32c(data) != entry.crc:
            raise Corrupt(data_of(self.key), "checksum mismatch")
        return data


def is_verified_by_reader(entry: Entry) -> bool:
    """Return True if the value is one stored extent, whose checksum the chunk reader verifies."""
    extents = entry.extents
    return len(extents) == 1 and extents[0].crc == entry.crc and not is_segmented(extents)


def batch_keys(keys: Sequence[bytes], n_keys_max: int | None = None) -> Iterator[tuple[int, int]]:
    """Yield index ranges of `keys` that each fit one `LookupMany` and hold at most `n_keys_max` keys."""
    limit = LOOKUP_KEYS_MAX if n_keys_max is None else min(n_keys_max, LOOKUP_KEYS_MAX)
    start = n_bytes = 0
    for index, key in enumerate(keys):
        n_bytes += len(key)
        if index - start == limit or n_bytes > LOOKUP_KEY_BYTES_MAX:
            yield start, index
            start, n_bytes = index, len(key)
    if keys:
        yield start, len(keys)


def unpack_lookup(op: LookupMany, response: RpcResponse) -> LookupManyResponse:
    """Return the response to a `LookupMany`, after checking that it has one entry per key."""
    result = check_response(op, response.message)
    if len(result.entries) != len(op.keys):
        raise ProtocolViolation(
            f"Invalid response from the node that serves the volume: it has {len(result.entries)} of "
            f"{len(op.keys)} keys."
        )
    return result


def extract_values(
    op: LookupMany, response: RpcResponse, results: list[bytes | None], remote: list[RemoteRead]
) -> tuple[int, float]:
    """Append the response's inline values to `results`, and its other values to `remote`.

    Missing and remote values appear as None in `results`. Return the sequence number of the volume's last
    change and the duration of the read lease in seconds.
    """
    result = unpack_lookup(op, response)
    view, ranges = response.payload.view, op.ranges
    offset = 0
    for index, entry in enumerate(result.entries):
        if entry is None:
            results.append(None)
            continue
        size = entry.size
        requested_range = ranges[index] if ranges else (0, -1)
        start, end = clip(*requested_range, size)
        n_inline = entry.inline
        if n_inline < 0:
            remote.append(
                RemoteRead(
                    len(results), op.keys[index], entry, result.placements, start, end, requested_range
                )
            )
            results.append(None)
            continue
        data = bytes(view[offset : offset + n_inline])
        offset += n_inline
        if len(data) != end - start:
            raise ProtocolViolation(
                f"Invalid response from the node that serves the volume: it has {len(data)} of "
                f"{end - start} bytes."
            )
        if n_inline == size and crc32c(data) != entry.crc:
            raise Corrupt(
                f"The data of {op.keys[index]!r}", "checksum mismatch in the response from the node"
            )
        results.append(data)
    return result.changed, result.still


class FetchedVersion:
    """One version of a key, with its bytes either inline (`data`) or still to be read (`remote`)."""

    __slots__ = ("changed", "crc", "data", "meta", "remote", "sequence", "size")

    def __init__(self, entry: Entry, data: bytes | None, remote: RemoteRead | None, changed: int = 0) -> None:
        self.changed = changed  # The volume's last change at the time of the lookup.
        self.sequence, self.size, self.crc = entry.sequence, entry.size, entry.crc
        self.meta = entry.meta  # Present only if requested.
        self.data, self.remote = data, remote


def extract_versions(op: LookupMany, response: RpcResponse) -> list[FetchedVersion | None]:
    """Return the version of each key in the response, or None for a missing key."""
    values: list[bytes | None] = []
    remote: list[RemoteRead] = []
    extract_values(op, response, values, remote)
    result = unpack_lookup(op, response)
    reads_by_index = {read.index: read for read in remote}
    return [
        None if entry is None else FetchedVersion(entry, value, reads_by_index.get(index), result.changed)
        for index, (entry, value) in enumerate(zip(result.entries, values, strict=True))
    ]


def batch_reads(remote: Sequence[RemoteRead]) -> Iterator[Sequence[RemoteRead]]:
    """Group reads into batches of up to `READ_MANY_BYTES_MAX`. A larger value forms its own batch."""
    start = n_bytes = 0
    for index, read in enumerate(remote):
        length = read.end - read.start
        if index > start and n_bytes + length > READ_MANY_BYTES_MAX:
            yield remote[start:index]
            start, n_bytes = index, 0
        n_bytes += length
    if remote:
        yield remote[start:]
