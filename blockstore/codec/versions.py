"""The keys, stamps and setting of a versioned bucket (docs/formats/bucket.md).

The *head* of a name is its visible key or, while a delete marker is current, its marker slot. Every other
version has a hidden key, and the keys of one name sort from the newest version to the oldest.
"""

from __future__ import annotations

import math
import struct
from typing import Final, NamedTuple

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import FIRST_VISIBLE_KEY, NEWEST_ID, VERSION_KEYS
from blockstore.errors import InvalidRequest

NO_RETENTION, GOVERNANCE, COMPLIANCE = 0, 1, 2
RETENTION_DAYS_MAX: Final = 36_525
RETAINED_UNTIL_MAX: Final = 253_402_300_799.0
"""The last second of the year 9999."""
VERSIONING_FORMAT: Final = 1

_MARKER_SLOT, _NULL_SLOT = b"\0!m", b"\0!n"
_STAMP = struct.Struct("<Qd??Bd?")
_NUMBER_DIGITS = 16


class Stamp(NamedTuple):
    """What the owner records about a version of an object. Times are Unix times."""

    id: int  # The sequence of the record that created the version.
    created: float = 0.0  # 0 for an object from before versioning.
    is_null: bool = False
    is_marker: bool = False
    mode: int = NO_RETENTION
    until: float = 0.0
    is_held: bool = False


def encode_stamp(stamp: Stamp) -> bytes:
    return _STAMP.pack(*stamp)


def decode_stamp(packed: bytes, sequence: int) -> Stamp:
    """Return the stamp of the entry with this sequence. An entry without one is the null version."""
    if not packed:
        return Stamp(sequence, is_null=True)
    if len(packed) != _STAMP.size:
        raise InvalidRequest("The record of an object's version has an unknown format. Upgrade blockstore.")
    return Stamp._make(_STAMP.unpack(packed))


def is_valid_retention(mode: int, until: float) -> bool:
    """Return True for a known mode with a date, and for neither."""
    if mode == NO_RETENTION:
        return until == 0
    return mode in (GOVERNANCE, COMPLIANCE) and math.isfinite(until) and 0 < until <= RETAINED_UNTIL_MAX


# --- keys


def marker_slot(name: bytes) -> bytes:
    """Return the key of a name's delete marker while that is current."""
    return VERSION_KEYS + name + _MARKER_SLOT


def null_slot(name: bytes) -> bytes:
    """Return the key of a name's null version while that is noncurrent."""
    return VERSION_KEYS + name + _NULL_SLOT


def version_prefix(name: bytes, version_id: int) -> bytes:
    """Return the start of every key that a noncurrent version can have outside the null slot."""
    return b"%s%s\0%016x" % (VERSION_KEYS, name, NEWEST_ID - version_id)


def version_key(name: bytes, version_id: int, sequence: int) -> bytes:
    """Return the key of a version that the record with this sequence makes noncurrent."""
    return b"%s%016x" % (version_prefix(name, version_id), NEWEST_ID - sequence)


def object_key(key: bytes) -> bytes:
    """Return the visible key of the name to which a version's key belongs."""
    return key if key >= FIRST_VISIBLE_KEY else key[len(VERSION_KEYS) : key.rfind(b"\0")]


def is_head(key: bytes) -> bool:
    """Return True if the version under this key is the current one."""
    return key >= FIRST_VISIBLE_KEY or key.endswith(_MARKER_SLOT)


def is_null_slot(key: bytes) -> bool:
    return key.endswith(_NULL_SLOT)


def split_version_key(key: bytes) -> tuple[int, int] | None:
    """Return the ID and the sequence in a result of `version_key`, or None for any other key."""
    digits = key[key.rfind(b"\0") + 1 :]
    if not key.startswith(VERSION_KEYS) or len(digits) != 2 * _NUMBER_DIGITS:
        return None
    if digits.strip(b"0123456789abcdef"):
        return None
    return NEWEST_ID - int(digits[:_NUMBER_DIGITS], 16), NEWEST_ID - int(digits[_NUMBER_DIGITS:], 16)


# --- the setting


class VersioningSetting(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The value of the setting `versioning`. A bucket without it has never had versions."""

    format: int = VERSIONING_FORMAT
    is_suspended: bool = False
    is_locked: bool = False
    mode: int = NO_RETENTION  # `mode` and `days` are the default retention.
    days: int = 0
    years: int = 0  # The period as it was given, if that was in years. Only `days` has an effect.
    origin: int = 0
    """The sequence that enabled versioning, at either site of a pair. Only a copier sends it."""
    complete_after: int = 0
    """On a mirror, the last state that was copied without versions. Only the owner sets it."""
    is_deleting: bool = False
    """Whether the bucket is empty and refuses all writes, so that it may be deleted despite its lock."""


_setting_decoder = msgspec.msgpack.Decoder(VersioningSetting)


def encode_versioning(setting: VersioningSetting) -> bytes:
    return msgspec.msgpack.encode(setting)


def decode_versioning(value: bytes) -> VersioningSetting:
    """Return the setting, or raise `InvalidRequest` if it is malformed or contradicts itself."""
    try:
        setting = _setting_decoder.decode(value)
    except MALFORMED as error:
        raise InvalidRequest(f"The versioning setting is malformed: {error}.") from None
    if setting.format != VERSIONING_FORMAT:
        raise InvalidRequest(f"The versioning setting has the unknown format {setting.format}. Upgrade.")
    if setting.is_locked and setting.is_suspended:
        raise InvalidRequest("Versioning cannot be suspended in a bucket with Object Lock.")
    if setting.mode or setting.days or setting.years:
        if not setting.is_locked or setting.mode not in (GOVERNANCE, COMPLIANCE):
            raise InvalidRequest(
                "A default retention needs Object Lock, and the mode governance or compliance."
            )
        if not 0 < setting.days <= RETENTION_DAYS_MAX or not 0 <= 365 * setting.years <= setting.days:
            raise InvalidRequest(f"A default retention must last from 1 to {RETENTION_DAYS_MAX:,} days.")
    return setting
