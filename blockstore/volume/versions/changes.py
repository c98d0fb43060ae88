"""The changes of keys by which a versioned bucket keeps its history (docs/design/versioning.md).

The functions read the index and return updates, which `VolumeState` applies. They read only the keys of
`with_slots`, so they never need I/O. An ordinary write frees no version except a null version in a suspended
bucket, which cannot be locked. Only `plan_steps` therefore checks locks.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from blockstore.codec.files.journal_record import VersionsRecord
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import FIRST_VISIBLE_KEY, VersionStep
from blockstore.codec.versions import (
    Stamp,
    VersioningSetting,
    decode_stamp,
    encode_stamp,
    marker_slot,
    null_slot,
    object_key,
    version_key,
)
from blockstore.errors import InvalidRequest, PreconditionFailed
from blockstore.volume.lsm.versioned_map import VersionedMap
from blockstore.volume.versions.locks import check_step

DAY_SECONDS = 86_400


class KeyUpdate(NamedTuple):
    """A new version of a key."""

    key: bytes
    version: StoredVersion
    is_moved: bool = False  # The data comes from an existing version, and needs another reference.
    is_new_key: bool = False  # The key has never existed and is not pinned.


def with_slots(keys: Collection[bytes]) -> list[bytes]:
    """Return the keys that a record of a versioned bucket pins: its own, and the slots of their names."""
    names = [key for key in keys if key >= FIRST_VISIBLE_KEY]
    return [*keys, *map(marker_slot, names), *map(null_slot, names)]


def check_names(keys: Collection[bytes]) -> None:
    """Refuse a name with NUL, whose hidden keys would sort among those of another name."""
    if any(key.find(b"\0") > 0 for key in keys):
        raise InvalidRequest("The name of an object in a versioned bucket must not contain NUL.")


def find_visible(updates: Sequence[KeyUpdate]) -> Iterator[tuple[bytes, StoredVersion]]:
    """Yield the updates of visible keys. A tombstone gets the stamp of the marker that takes its place."""
    stamps = {update.key: update.version.stamp for update in updates}
    for key, version, *_ in updates:
        if key >= FIRST_VISIBLE_KEY:
            is_removed = version.meta is None
            yield key, replace(version, stamp=stamps.get(marker_slot(key), b"")) if is_removed else version


def stamp_of(version: StoredVersion) -> Stamp:
    return decode_stamp(version.stamp, version.sequence)


def find_freed(setting: VersioningSetting, keys: VersionedMap, name: bytes) -> StoredVersion | None:
    """Return the version that a put of `name` would free."""
    if not setting.is_suspended:
        return None
    head = keys.find(name) or keys.find(marker_slot(name))
    return head if head is not None and stamp_of(head).is_null else keys.find(null_slot(name))


def setting_for_restore(setting: VersioningSetting, keys: VersionedMap, name: bytes) -> VersioningSetting:
    """Lift a suspension that would free a noncurrent version, which undoing the restore cannot bring back."""
    return setting if keys.find(null_slot(name)) is None else replace(setting, is_suspended=False)


def plan_write(
    setting: VersioningSetting, keys: VersionedMap, name: bytes, version: StoredVersion, clock: float
) -> list[KeyUpdate]:
    """Return the updates for a put of `name`, or for its deletion if `version` is a tombstone."""
    sequence = version.sequence
    stamp = Stamp(sequence, clock, is_null=setting.is_suspended, is_marker=version.meta is None)
    if setting.mode and not stamp.is_marker:
        stamp = stamp._replace(mode=setting.mode, until=math.ceil(clock) + setting.days * DAY_SECONDS)
    target = _head_key(name, stamp)
    updates = [KeyUpdate(target, replace(version, meta=version.meta or b"", stamp=encode_stamp(stamp)))]
    is_slot_taken = keys.find(null_slot(name)) is not None
    if setting.is_suspended and is_slot_taken:
        updates.append(_remove(null_slot(name), sequence))
    for key in (name, marker_slot(name)):
        if (head := keys.find(key)) is None:
            continue
        if key != target:
            updates.append(_remove(key, sequence))
        old = stamp_of(head)
        if old.is_null and setting.is_suspended:
            continue
        if old.is_null and not is_slot_taken:
            updates.append(_move(null_slot(name), head, old, sequence))
            is_slot_taken = True
        else:
            updates.append(_move(version_key(name, old.id, sequence), head, old, sequence, is_new_key=True))
    return updates


def plan_steps(
    setting: VersioningSetting, keys: VersionedMap, record: VersionsRecord, sequence: int, clock: float
) -> list[KeyUpdate]:
    """Return the updates for changes of single versions. The steps must concern distinct keys.

    Raises:
        PreconditionFailed: A version is no longer under the key that the client has read.
        ObjectLocked: A lock forbids a step.
    """
    updates: list[KeyUpdate] = []
    for step in record.steps:
        if step.action == "mark":
            updates += plan_write(setting, keys, step.key, StoredVersion(sequence, None), clock)
            continue
        version = _require(keys.find(step.key))
        stamp = stamp_of(version)
        check_step(setting, stamp, step, record.now, bypasses=record.bypasses)
        if step.action == "delete":
            updates += _plan_deletion(keys, step, sequence)
            continue
        if step.action == "amend":
            version = replace(version, meta=step.meta)
        elif step.action == "retain":
            stamp = stamp._replace(mode=step.mode, until=step.until)
        else:
            stamp = stamp._replace(is_held={"hold": True, "release": False}[step.action])
        updates.append(_move(step.key, version, stamp, sequence))
    return updates


def _plan_deletion(keys: VersionedMap, step: VersionStep, sequence: int) -> Iterator[KeyUpdate]:
    """Remove a version, and make its successor the head."""
    target = b""
    if step.successor:
        successor = _require(keys.find(step.successor))
        stamp = stamp_of(successor)
        target = _head_key(object_key(step.key), stamp)
        if target != step.key and keys.find(target) is not None:
            raise InvalidRequest("Invalid request from the client: the object has another current version.")
        yield _move(target, successor, stamp, sequence)
        yield _remove(step.successor, sequence)
    if target != step.key:
        yield _remove(step.key, sequence)


def _head_key(name: bytes, stamp: Stamp) -> bytes:
    return marker_slot(name) if stamp.is_marker else name


def _move(
    key: bytes, version: StoredVersion, stamp: Stamp, sequence: int, *, is_new_key: bool = False
) -> KeyUpdate:
    return KeyUpdate(key, replace(version, sequence=sequence, stamp=encode_stamp(stamp)), True, is_new_key)


def _remove(key: bytes, sequence: int) -> KeyUpdate:
    return KeyUpdate(key, StoredVersion(sequence, None))


def _require(version: StoredVersion | None) -> StoredVersion:
    if version is None:
        raise PreconditionFailed("Another client has changed the versions of the object.")
    return version
