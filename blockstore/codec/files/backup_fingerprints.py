"""Format of the fingerprint tables that deduplicate values in a backup repository.

A fingerprint is a 16-byte keyed hash, so it reveals nothing without the key. Records are sorted for binary
search. `docs/formats/backup.md` specifies the bytes. Restores do not need these tables.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.files.backup_file import PackRef
from blockstore.errors import Corrupt

FINGERPRINT_BYTES: Final = 16
_LOCATION: Final = struct.Struct("<IIII")
RECORD_BYTES: Final = FINGERPRINT_BYTES + _LOCATION.size


class PieceLocation(NamedTuple):
    """The location of a stored piece. Its length is that of the piece with the same fingerprint."""

    pack: int  # Index into the table's packs.
    offset: int  # The frame's offset in the pack.
    stored: int  # The frame's stored size.
    start: int  # The offset in the decompressed frame.


class FingerprintTable(msgspec.Struct, frozen=True, array_like=True):
    packs: tuple[PackRef, ...]
    records: bytes  # Sorted by fingerprint.


def encode_location(location: PieceLocation) -> bytes:
    """Encode the part of a record that follows the fingerprint."""
    return _LOCATION.pack(*location)


def find_locations(records: bytes, fingerprint: bytes) -> Iterator[PieceLocation]:
    """Yield the locations that are recorded for `fingerprint`."""

    def print_at(index: int) -> bytes:
        return records[index * RECORD_BYTES : index * RECORD_BYTES + FINGERPRINT_BYTES]

    n_records = len(records) // RECORD_BYTES
    index = bisect_left(range(n_records), fingerprint, key=print_at)
    while index < n_records and print_at(index) == fingerprint:
        yield PieceLocation(*_LOCATION.unpack_from(records, index * RECORD_BYTES + FINGERPRINT_BYTES))
        index += 1


def merge_tables(
    tables: Iterable[FingerprintTable], pack_exists: Callable[[PackRef], bool] = lambda pack: True
) -> FingerprintTable:
    """Merge tables, dropping duplicate records, missing packs and packs without records."""
    packs: dict[PackRef, int] = {}
    records = set[bytes]()
    for table in tables:
        numbers: dict[int, int] = {}
        for at in range(0, len(table.records), RECORD_BYTES):
            number, *rest = _LOCATION.unpack_from(table.records, at + FINGERPRINT_BYTES)
            if number not in numbers:
                pack = table.packs[number]
                numbers[number] = packs.setdefault(pack, len(packs)) if pack_exists(pack) else -1
            if numbers[number] >= 0:
                records.add(
                    table.records[at : at + FINGERPRINT_BYTES] + _LOCATION.pack(numbers[number], *rest)
                )
    return FingerprintTable(tuple(packs), b"".join(sorted(records)))


_decode_table = msgspec.msgpack.Decoder(FingerprintTable).decode


def decode_fingerprints(body: bytes, where: str) -> FingerprintTable:
    try:
        table = _decode_table(body)
    except MALFORMED as error:
        raise Corrupt(where, str(error)) from None
    if len(table.records) % RECORD_BYTES:
        raise Corrupt(where, "its last record is truncated")
    numbers = (fields[0] for fields in struct.iter_unpack(f"<{FINGERPRINT_BYTES}xI12x", table.records))
    if max(numbers, default=-1) >= len(table.packs):
        raise Corrupt(where, "a record refers to an unlisted pack file")
    return table
