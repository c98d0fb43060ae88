"""The fuzz targets for Object Lock's documents and headers, and for the conditions of a write."""

from __future__ import annotations

from blockstore.codec.versions import (
    VersioningSetting,
    decode_versioning,
    encode_versioning,
    is_valid_retention,
)
from blockstore.gateway.s3.objects.conditions import IF_SIZE, IF_TIME, _parse_write_conditions
from blockstore.gateway.s3.request import version_id_of
from blockstore.gateway.s3.versions.configuration import _parse_default_retention
from blockstore.gateway.s3.versions.locks import parse_hold, parse_retention
from blockstore.gateway.s3.versions.upload_locks import UploadLock, find_upload_lock

DOCUMENT = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    b"<Mode>COMPLIANCE</Mode><Years>10</Years></DefaultRetention></Rule></ObjectLockConfiguration>"
)
HEADERS = b"GOVERNANCE|9000-01-01T00:00:00.5+01:00|ON|000000000000001f|7|Wed, 21 Oct 2015 07:28:00 GMT"


def read_document(data: bytes) -> object:
    mode, days, years = _parse_default_retention(data)
    setting = VersioningSetting(is_locked=True, mode=mode, days=days, years=years)
    assert decode_versioning(encode_versioning(setting)) == setting
    return setting


def read_headers(data: bytes) -> object:
    mode, until, hold, version, size, date, *_ = (data + b"|||||").decode("latin-1").split("|")
    lock = UploadLock(*parse_retention(mode, until, "InvalidArgument"), parse_hold(hold, "InvalidArgument"))
    assert is_valid_retention(lock.mode, lock.until)
    assert find_upload_lock(lock.to_metadata()) == lock
    return lock, version_id_of(version), _parse_write_conditions({IF_SIZE: size, IF_TIME: date})
