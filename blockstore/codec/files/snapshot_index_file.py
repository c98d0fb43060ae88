"""Format of a client's cached snapshot index: a run (`run_file.py`) followed by a trailer.

    offset  bytes  field
         0      …  a run: its blocks, then its index
         …      …  tail: MessagePack array of `SnapshotIndexTail`
       -16      4  magic "BSM1"
       -12      4  format version (1)
        -8      4  length of the tail
        -4      4  crc32c of tail, magic, version and length

The file is only a cache of what the volume's owner knows, and may be deleted at any time. Integers are little
endian.
"""

from __future__ import annotations

import struct

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.files.run_file import HEADER_BYTES, RunIndex, RunInfo, decode_index
from blockstore.codec.messages import Placement
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import ChunkId, VolumeId

MAGIC = b"BSM1"
VERSION = 1
_FOOTER = struct.Struct("<4sII")
_CRC = struct.Struct("<I")
_FRAME = struct.Struct("<28xI4x4s")  # The length and the checksum of a frame's body.
FOOTER_BYTES = _FOOTER.size + _CRC.size


class SnapshotIndexTail(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The identity of a cached index and the placements of the chunks that it references."""

    cluster: str
    volume: VolumeId
    sequence: int  # The snapshot's sequence.
    prefix: bytes  # The index contains exactly the keys with this prefix.
    run: RunInfo  # Has no extents, because the run is at the start of the file.
    placements: dict[ChunkId, Placement]
    # Releases before 0.4.0 neither write nor read the remaining fields.
    end: bytes = b""  # If set, the index instead contains the keys from `prefix` up to this one.
    created: float = 0.0  # The snapshot's time.
    checksums: bytes = b""  # The result of `list_checksums` for the run.


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SnapshotIndexTail).decode


def list_checksums(frames: bytes | memoryview) -> bytes:
    """Return the four-byte checksums that consecutive frames of a run state for their bodies.

    A frame names no cluster, so only this list ties it to the tail.
    """
    checksums, offset = bytearray(), 0
    while offset + HEADER_BYTES <= len(frames):
        length, checksum = _FRAME.unpack_from(frames, offset)
        checksums += checksum
        offset += HEADER_BYTES + length
    return bytes(checksums)


def encode_tail(tail: SnapshotIndexTail) -> bytes:
    """Encode the tail and footer that follow the run."""
    body = _encode(tail)
    checked = body + _FOOTER.pack(MAGIC, VERSION, len(body))
    return checked + _CRC.pack(crc32c(checked))


def decode_snapshot_index(image: memoryview) -> tuple[SnapshotIndexTail, RunIndex]:
    """Decode a file's tail and run index. Raises Corrupt or UnknownFormat.

    The run's blocks have their own checksums and are not verified here.
    """
    if image.nbytes < FOOTER_BYTES:
        raise Corrupt("The cached snapshot index", "the file is truncated")
    magic, version, length = _FOOTER.unpack(image[-FOOTER_BYTES : -_CRC.size])
    if magic != MAGIC:
        raise Corrupt("The cached snapshot index", "wrong magic number")
    if version != VERSION:
        raise UnknownFormat("The cached snapshot index", version, VERSION)
    run_bytes = image.nbytes - FOOTER_BYTES - length
    (crc,) = _CRC.unpack(image[-_CRC.size :])
    if run_bytes < 0 or crc32c(image[run_bytes : -_CRC.size]) != crc:
        raise Corrupt("The cached snapshot index", "checksum mismatch")
    try:
        tail = _decode(image[run_bytes:-FOOTER_BYTES])
    except MALFORMED as error:
        raise Corrupt("The cached snapshot index", str(error)) from error
    run = tail.run
    if not 0 <= run.index_at <= run.size == run_bytes:
        raise Corrupt("The cached snapshot index", "inconsistent sizes")
    if tail.checksums and not tail.checksums.endswith(list_checksums(image[run.index_at : run.size])):
        raise Corrupt("The cached snapshot index", "its parts come from different files")
    return tail, decode_index(tail.volume, run, image[run.index_at : run.size])
