r"""Format of the recovery report that `cluster recover --collect` writes about one node's disks.

    offset  bytes  field
         0      8  magic "BSFOUND\0"
         8      4  format version (1)
        12      4  crc32c of the body
        16      8  length of the body
        24      …  body: MessagePack array of `NodeRecoveryReport`

Integers are little endian. The file contains the control plane state, including the grant key, so it is as
sensitive as a node's directory.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.files.control_record import NodeRecord
from blockstore.errors import Corrupt, UnknownFormat
from blockstore.ids import ChunkId, DiskId, VolumeId

VERSION: Final = 1
_MAGIC = b"BSFOUND\0"
_HEADER = struct.Struct("<8sIIQ")
HEADER_BYTES: Final = _HEADER.size
assert HEADER_BYTES == 24


class _Value(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class that sets the encoding options."""


class RecoveredNote(_Value, frozen=True):
    """The newest `journal_record.ControlCopyRecord` of a volume on a disk."""

    chunk: ChunkId  # The last journal chunk that the note lists, which is the one that contains it.
    offset: int  # The offset in that chunk. Higher is newer.
    volume: bytes
    clone: bytes
    guard: int = 0


class DiskRecoveryReport(_Value, frozen=True):
    disk: DiskId
    where: str  # The disk's directory, for display.
    capacity: int  # bytes
    highest: tuple[tuple[VolumeId, int], ...]  # The highest epoch seen for each volume.
    notes: tuple[RecoveredNote, ...]
    damaged: tuple[str, ...] = ()  # Descriptions of unreadable data.
    disk_class: str = ""  # As in the superblock. Older releases omit it.
    class_revision: int = 0


class NodeRecoveryReport(_Value, frozen=True):
    cluster: str  # The cluster ID.
    node: NodeRecord  # As stored in the node's own directory.
    disks: tuple[DiskRecoveryReport, ...]
    has_control: bool  # The node's Raft state is intact, including its votes.
    copy: bytes  # The newest Raft snapshot of the control plane state. Empty if there is none.
    copied: float  # Unix time.
    copy_where: str


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(NodeRecoveryReport)


def encode_recovery_report(report: NodeRecoveryReport) -> bytes:
    body = _encoder.encode(report)
    return _HEADER.pack(_MAGIC, VERSION, crc32c(body), len(body)) + body


def decode_recovery_report(content: bytes, where: str) -> NodeRecoveryReport:
    """Decode a recovery report. Raises Corrupt or UnknownFormat, naming `where`."""
    if len(content) < HEADER_BYTES or not content.startswith(_MAGIC):
        raise Corrupt(where, "it was not written by `cluster recover --collect`")
    _, version, crc, length = _HEADER.unpack_from(content)
    if version != VERSION:
        raise UnknownFormat(where, version, VERSION)
    body = memoryview(content)[HEADER_BYTES:]
    if len(body) != length or crc32c(body) != crc:
        raise Corrupt(where, "checksum mismatch or truncated file")
    try:
        return _decoder.decode(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from error
