"""The record of one directory in the user's cache of copies (`docs/formats/copies.md`)."""

from __future__ import annotations

from typing import Final

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.codec.decode_errors import MALFORMED

RECORD_VERSION: Final = 1


class EqualVersions(msgspec.Struct, frozen=True, array_like=True):
    """A version of a file, and the versions of other files or objects that have the same bytes."""

    version: bytes
    equals: tuple[bytes, ...]


class CopyRecord(msgspec.Struct, frozen=True, array_like=True):
    directory: bytes
    entries: dict[bytes, EqualVersions]


def encode_record(record: CopyRecord) -> bytes:
    body = bytes([RECORD_VERSION]) + msgspec.msgpack.encode(record)
    return crc32c(body).to_bytes(4, "little") + body


def decode_record(data: bytes) -> CopyRecord | None:
    """Return the record, or None if it is damaged or has another version."""
    if data[:5] != crc32c(data[4:]).to_bytes(4, "little") + bytes([RECORD_VERSION]):
        return None
    try:
        return msgspec.msgpack.decode(data[5:], type=CopyRecord)
    except MALFORMED:
        return None
