"""Giving an object another time without changing what it is (docs/formats/bucket.md).

An object's `modified` is at first the time of its write. When an object gets another time, its record keeps
the first one as `written`. Two records therefore still show whether they describe the same write. The owner
calls these functions while it applies journal records, so their results must never change.
"""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.models.bucket import (
    ObjectRecord,
    decode_object_record,
    encode_object_record,
    try_decode_object_record,
)
from blockstore.models.s3_metadata import CHECKSUM, NATIVE_ETAG, write_mark


def with_time(meta: bytes, crc: int, modified: float) -> bytes:
    """Return the metadata record with this time. The object keeps its S3 checksum and ETag."""
    return encode_object_record(_retime(decode_object_record(meta), crc, modified))


def with_kept_time(meta: bytes) -> bytes:
    """Return the metadata record with which S3 reports the object's time, even for a new version."""
    record = decode_object_record(meta)
    return encode_object_record(replace(record, written=record.first_time))


def is_same_write(meta: bytes, other: bytes, crc: int) -> bool:
    """Return True if two keys of any volume have the same metadata, apart from a time that was set later."""
    if meta == other:
        return True
    first, second = try_decode_object_record(meta), try_decode_object_record(other)
    if first is None or second is None or first.first_time != second.first_time:
        return False
    return _retime(first, crc, first.first_time) == _retime(second, crc, first.first_time)


def _retime(record: ObjectRecord, crc: int, modified: float) -> ObjectRecord:
    metadata = dict(record.metadata)
    for name in (CHECKSUM, NATIVE_ETAG):
        value, _, mark = metadata.get(name, "").rpartition("/")
        if mark and mark == write_mark(metadata, crc, record.modified):
            metadata[name] = f"{value}/{write_mark(metadata, crc, modified)}"
    return replace(record, modified=modified, metadata=metadata, written=record.first_time)
