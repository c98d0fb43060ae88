"""Sliced encoding and decoding of a checkpoint manifest, whose chunk lists may have millions of entries.

The bytes are those of `run_file.encode_manifest`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.files.long_arrays import INTEGER, encode_sliced, split_struct
from blockstore.codec.files.run_file import (
    CHUNK_ID_PATTERN,
    MANIFEST_MAGIC,
    CheckpointManifest,
    ForeignChunk,
    StoredChunk,
    frame_header,
    open_frame,
)
from blockstore.errors import Corrupt
from blockstore.ids import MiB, VolumeId
from blockstore.runtime.loop.slices import Sliced

CHECKSUM_SLICE_BYTES = 4 * MiB

_PLACEMENT_START = rb"\x93" + 2 * INTEGER
_DISKS = b"(?:%s)" % b"|".join(rb"\x%x%s{%d}" % (0x90 + n, INTEGER, n) for n in range(1, 16))
_PURPOSE = rb"(?:\xa4data|\xa7journal|\xa6packed|\xa3run)"
_CHUNK = CHUNK_ID_PATTERN + _PLACEMENT_START + _DISKS + INTEGER + _PURPOSE + 6 * INTEGER
_ITEM_PATTERNS = {
    "chunks": rb"\x9c%s%s|\x9a%s" % (_CHUNK, 2 * INTEGER, _CHUNK),  # With and without `repeated_*`.
    "foreign": rb"\x92" + CHUNK_ID_PATTERN + _PLACEMENT_START + _DISKS,
}

_manifest_decoder = msgspec.msgpack.Decoder(CheckpointManifest)
_chunks_decoder = msgspec.msgpack.Decoder(list[StoredChunk])
_foreign_decoder = msgspec.msgpack.Decoder(list[ForeignChunk])


def encode_manifest_sliced(
    volume: VolumeId, head: CheckpointManifest, chunks: Iterable[StoredChunk], foreign: Iterable[ForeignChunk]
) -> Sliced[list[bytes]]:
    """Return the framed manifest in parts, with `chunks` and `foreign` in place of the head's own lists."""
    parts = yield from encode_sliced(head, {"chunks": chunks, "foreign": foreign})
    crc = yield from _checksum(parts)
    return [frame_header(MANIFEST_MAGIC, volume, head.sequence, 0, sum(map(len, parts)), crc), *parts]


def decode_manifest_sliced(
    volume: VolumeId,
    data: memoryview,
    on_chunks: Callable[[Sequence[StoredChunk]], None],
    on_foreign: Callable[[Sequence[ForeignChunk]], None],
) -> Sliced[CheckpointManifest]:
    """Pass the manifest's chunk lists to the callbacks in slices, and return the manifest without them.

    Raises:
        Corrupt: The data is invalid. No callback is called unless the checksum matches.
    """
    _, body, expected_crc = open_frame(MANIFEST_MAGIC, volume, None, 0, data)
    starts = range(0, body.nbytes, CHECKSUM_SLICE_BYTES)
    if (yield from _checksum(body[start : start + CHECKSUM_SLICE_BYTES] for start in starts)) != expected_crc:
        raise Corrupt("A checkpoint", f"manifest of volume {volume}: checksum mismatch")
    try:
        split = yield from split_struct(body, CheckpointManifest, _ITEM_PATTERNS)
        head = _manifest_decoder.decode(split.rest)
        on_chunks(head.chunks)
        on_foreign(head.foreign)
        for items in split.slices.get("chunks", ()):
            on_chunks(_chunks_decoder.decode(items.as_array()))
            yield
        for items in split.slices.get("foreign", ()):
            on_foreign(_foreign_decoder.decode(items.as_array()))
            yield
    except MALFORMED as error:
        raise Corrupt("A checkpoint", f"manifest of volume {volume}: {error}") from error
    return msgspec.structs.replace(head, chunks=(), foreign=())


def _checksum(parts: Iterable[bytes | memoryview]) -> Sliced[int]:
    """Return the checksum of the concatenated parts."""
    crc = n_bytes = 0
    for part in parts:
        if n_bytes >= CHECKSUM_SLICE_BYTES:
            n_bytes = 0
            yield
        crc = crc32c(part, crc)
        n_bytes += len(part)
    return crc
