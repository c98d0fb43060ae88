"""Format of the fence file, which durably records a disk's fenced epochs and deleted chunks.

There are two preallocated files, `fences-0` and `fences-1`. The one with the higher generation is current. A
rewrite fills the other file: first the records, then a sync, then the header. Little endian:

    0      header    0 magic "BSTFENCE"   8 version u32   12 zeros u32   16 generation u64   24 disk u64
         124 crc u32
    4096   records of 64 bytes
           0 kind u32      4 index u32     8 volume u64   16 epoch u64   24 number u64
          32 synced u32   36 generation u32   40 zeros   60 crc u32, started from disk and generation

FENCE rejects epochs of `volume` below `epoch`. TOMBSTONE marks chunk `volume.epoch.number` as deleted on this
disk. FLOOR marks as deleted every absent chunk of `volume.epoch` with a number up to `number`.

Records only accumulate and are independent of order, so the reader accepts every valid record, even between
invalid ones. `synced` is the number of records known to be durable when this one was written. An invalid
record below that count is corruption, not a torn tail.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import written_bytes
from blockstore.errors import UnknownFormat
from blockstore.ids import DiskId, MiB, VolumeId
from blockstore.runtime.interfaces import Buffer

VERSION = 1
NAMES = ("fences-0", "fences-1")
HEADER_BYTES = 4096
RECORD_BYTES = 64
FILE_BYTES = 1 * MiB
"""The initial length, for 16,320 records. The file grows, because every volume ever created needs one."""

LAST_EPOCH = 2**63 - 1
"""Fences all epochs of a deleted volume."""

SLOT_NUMBERS = (VolumeId(0), 0)
"""The volume and epoch of the FLOOR record that holds the disk's highest slot number. No chunk has them."""

_MAGIC = b"BSTFENCE"
_HEADER = struct.Struct("<8sIIQQ")
_BODY = struct.Struct("<IIQQQII20x")
_RECORD = struct.Struct("<IIQQQII20xI")
_IDENTITY = struct.Struct("<QQ")
_U32 = struct.Struct("<I")
_CRC_AT = 124
_GENERATION_AT = 36  # in a record

assert _BODY.size == RECORD_BYTES - 4
assert _RECORD.size == RECORD_BYTES


class FenceKind(IntEnum):
    FENCE = 1
    TOMBSTONE = 2
    FLOOR = 3


_KINDS = frozenset(FenceKind)


class FenceRecord(NamedTuple):
    kind: FenceKind
    volume: VolumeId
    epoch: int
    number: int = 0


class FenceFile(msgspec.Struct, frozen=True):
    generation: int
    facts: tuple[FenceRecord, ...]
    damaged: bool  # A durable record may be missing.


def encode_header(disk: DiskId, generation: int) -> bytes:
    block = bytearray(HEADER_BYTES)
    _HEADER.pack_into(block, 0, _MAGIC, VERSION, 0, generation, disk)
    _U32.pack_into(block, _CRC_AT, crc32c(block[:_CRC_AT]))
    return bytes(block)


def encode_records(
    disk: DiskId, generation: int, index: int, synced: int, facts: Sequence[FenceRecord]
) -> bytes:
    """Encode consecutive records, starting at `index`."""
    seed = crc32c(_IDENTITY.pack(disk, generation))
    out = bytearray()
    for at, fact in enumerate(facts, index):
        body = _BODY.pack(fact.kind, at, fact.volume, fact.epoch, fact.number, synced, generation)
        out += body + _U32.pack(crc32c(body, seed))
    return bytes(out)


def record_offset(index: int) -> int:
    """Return the file offset of the record with this index."""
    return HEADER_BYTES + index * RECORD_BYTES


def n_records_in(n_bytes: int) -> int:
    """Return the number of records that a file of this length holds."""
    return (n_bytes - HEADER_BYTES) // RECORD_BYTES


def find_end_of_generation(content: Buffer, generation: int) -> int:
    """Return the index after the last record that names this generation, or 0. Checksums are not verified."""
    view = memoryview(content)
    for index in reversed(range(n_records_in(written_bytes(view)))):
        if _U32.unpack_from(view, record_offset(index) + _GENERATION_AT)[0] == generation:
            return index + 1
    return 0


def decode_fence_file(content: Buffer, disk: DiskId) -> FenceFile | None:
    """Decode a fence file, or return None if it has no valid header for this disk.

    Raises UnknownFormat for an unsupported version.
    """
    view = memoryview(content)
    if len(view) < HEADER_BYTES or _U32.unpack_from(view, _CRC_AT)[0] != crc32c(view[:_CRC_AT]):
        return None
    magic, version, _, generation, stored_disk = _HEADER.unpack_from(view)
    if magic != _MAGIC:
        return None
    if version != VERSION:
        raise UnknownFormat(f"The fence file of disk {disk}", version, VERSION)
    if stored_disk != disk:
        return None
    seed = crc32c(_IDENTITY.pack(disk, generation))
    facts = list[FenceRecord]()
    synced, first_bad, damaged = 0, -1, False
    n_written = max(0, written_bytes(view) - HEADER_BYTES) // RECORD_BYTES
    records = bytes(view[HEADER_BYTES : HEADER_BYTES + n_written * RECORD_BYTES])
    for index, fields in enumerate(_RECORD.iter_unpack(records)):
        kind, stored_index, volume, epoch, number, record_synced, record_generation, crc = fields
        at = index * RECORD_BYTES
        if stored_index == index and crc == crc32c(records[at : at + RECORD_BYTES - 4], seed):
            synced = max(synced, record_synced)
            if kind in _KINDS:
                facts.append(FenceRecord(FenceKind(kind), VolumeId(volume), epoch, number))
            else:
                damaged = True  # The record is valid but has an unknown kind.
        elif first_bad < 0:
            first_bad = index
            # A record lies within one sector, so power loss cannot tear it. Zeros or a record from an earlier
            # generation mark the end. Anything else is corruption.
            stale = stored_index == index and 0 < record_generation < generation
            damaged = damaged or (any(records[at : at + RECORD_BYTES]) and not stale)
    return FenceFile(
        generation, tuple(facts), damaged or synced > (n_written if first_bad < 0 else first_bad)
    )
