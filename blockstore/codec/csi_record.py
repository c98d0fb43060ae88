"""The records in which the CSI controller lists the volumes and snapshots that it has created.

Each record is a JSON object in the bucket `blockstore.csi`. docs/formats/bucket.md describes the fields.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import Corrupt, UnknownFormat

CSI_RECORD_VERSION: Final = 1


class CsiRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields that the records of volumes and snapshots share."""

    version: int = CSI_RECORD_VERSION
    name: str  # The name that the caller chose.
    handle: str  # The ID that the controller returns.
    state: Literal["creating", "ready", "deleting"] = "creating"
    volume: int = 0  # The store's ID of the file tree, or 0 while the tree may not exist yet.


class CsiVolumeRecord(CsiRecord, frozen=True, kw_only=True):
    """A volume and the request that created it."""

    capacity_bytes: int = 0  # 0 means no quota.
    policy: str = ""
    durability: str = ""
    source_snapshot: str = ""
    source_volume: str = ""
    source_policy: str = ""


class CsiSnapshotRecord(CsiRecord, frozen=True, kw_only=True):
    """A snapshot. The fields below are 0 until it is ready."""

    sequence: int = 0
    size_bytes: int = 0


class _Versioned(msgspec.Struct):
    version: int


def encode_csi_record(record: CsiRecord) -> bytes:
    """Return the stored form of a record."""
    return msgspec.json.encode(record)


def decode_csi_record[RecordT: CsiRecord](record_type: type[RecordT], data: bytes, key: str) -> RecordT:
    """Decode the object named `key`. Raise `Corrupt` or `UnknownFormat` if it is not such a record."""
    description = f"The CSI record {key!r}"
    try:
        version = msgspec.json.decode(data, type=_Versioned).version
        if version != CSI_RECORD_VERSION:
            raise UnknownFormat(description, version, CSI_RECORD_VERSION)
        return msgspec.json.decode(data, type=record_type)
    except MALFORMED as error:
        raise Corrupt(description, str(error)) from None
