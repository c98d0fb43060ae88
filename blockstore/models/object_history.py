"""Result types for bucket diffs, object histories and restores."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from blockstore.codec.messages import Entry, KeyChange, KeyVersion
from blockstore.models.bucket import ObjectInfo, info_of, name_of
from blockstore.public import public

ChangeKind = Literal["added", "changed", "removed"]
RetentionMode = Literal["governance", "compliance"]
VersionId = str | int
"""The `id` of a `VersionInfo`, or the `sequence` in the result of the write that created the version."""


@public("blockstore")
class Change(msgspec.Struct, frozen=True, gc=False):
    """An object that differs between two points in time.

    Attributes:
        kind: The type of change.
        name: The object's name.
        old: The earlier version, or None if the object was added.
        new: The later version, or None if the object was removed.
    """

    kind: ChangeKind
    name: str
    old: ObjectInfo | None
    new: ObjectInfo | None


@public("blockstore")
class Versioning(msgspec.Struct, frozen=True, gc=False):
    """The versioning and Object Lock settings of a bucket.

    Attributes:
        state: `"off"` if the bucket was never versioned, and otherwise `"enabled"` or `"suspended"`.
        is_locked: True if the bucket has Object Lock.
        mode: The mode of the default retention, or None.
        days: The length of the default retention, or None.
        is_deleting: True if the bucket refuses writes because its deletion has begun. If that deletion was
            interrupted, repeat it, or keep the bucket with `set_versioning()`.
    """

    state: Literal["off", "enabled", "suspended"]
    is_locked: bool = False
    mode: RetentionMode | None = None
    days: int | None = None
    is_deleting: bool = False


@public("blockstore")
class VersionInfo(msgspec.Struct, frozen=True, gc=False):
    """A version of an object, or a delete marker.

    Attributes:
        name: The object's name.
        id: 16 hexadecimal digits, or `"null"` if it was written while versioning was off or suspended.
        info: The size, metadata and modification time, or None for a delete marker.
        is_current: True for the newest version of the name.
        created: The Unix time of the write by the cluster's clocks, or 0 if versioning was off.
        mode: The mode of the retention, or None.
        retain_until: The Unix time at which the retention ends or has ended, or None.
        legal_hold: True if the version has a legal hold.
    """

    name: str
    id: str
    info: ObjectInfo | None
    is_current: bool
    created: float
    mode: RetentionMode | None
    retain_until: float | None
    legal_hold: bool


@public("blockstore")
class UndeleteResult(msgspec.Struct, frozen=True, gc=False):
    """The result of `undelete`. For a dry run, it describes what would happen.

    Attributes:
        added: The number of objects that were brought back.
        blocked: The names that were skipped, because another client changed them during the call.
    """

    added: int
    blocked: tuple[str, ...]


@public("blockstore")
class ObjectVersion(msgspec.Struct, frozen=True, gc=False):
    """An entry in the history of an object.

    Attributes:
        name: The object's name.
        info: The version, or None for a period in which the object was deleted.
        is_current: True if this entry is the object's current state.
        n_snapshots: The number of snapshots that contain this state.
        first_snapshot: The name of the oldest of these snapshots, or `""` if there are none.
        last_snapshot: The name of the newest of these snapshots, or `""` if there are none.
        first_taken: The Unix time of the oldest of these snapshots, or 0 if there are none.
        version: The ID and the locks, or None if the bucket is not versioned or only snapshots have this
            state.
    """

    name: str
    info: ObjectInfo | None
    is_current: bool
    n_snapshots: int
    first_snapshot: str
    last_snapshot: str
    first_taken: float
    version: VersionInfo | None = None


@public("blockstore")
class Restored(msgspec.Struct, frozen=True, gc=False):
    """The result of a restore or rollback. For a dry run, it describes what would change.

    For a block device, only `changed` is used, and it counts ranges of 1 MiB instead of objects.

    Attributes:
        snapshot: The name of the snapshot that was restored, or `""` for a restore from versions.
        added: The number of objects that were recreated.
        changed: The number of objects that were reverted to their version in the snapshot.
        removed: The number of objects that were deleted.
        safety: The name of the snapshot that preserves the previous state, or `""` if none was needed.
        blocked: The names that a restore from versions skipped, because another client changed them.
        unknown: The names that it left unchanged, because their version of that time may have been deleted.
        warnings: Sentences that say what else the versions cannot show.
        is_complete: False if a name is unknown, or if objects of that time may have left no trace, as
            `warnings` explains.
    """

    snapshot: str
    added: int
    changed: int
    removed: int
    safety: str
    blocked: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    is_complete: bool = True


@public("blockstore")
class MissingRestoreResult(msgspec.Struct, frozen=True, gc=False):
    """The result of `restore_missing`. For a dry run, it describes what would happen.

    Attributes:
        snapshot: The name of the snapshot, or `""` for a restore from versions.
        added: The number of objects, or files and directories, that were restored.
        differing: The names that exist in another version, which was left unchanged. Files are compared by
            content and modification time, and directories by mode, owner and extended attributes.
        blocked: The names that could not be restored, because another client created them during the restore
            or because another type of file is in the way.
        unknown: As in `Restored`.
        warnings: As in `Restored`.
        is_complete: As in `Restored`.
    """

    snapshot: str
    added: int
    differing: tuple[str, ...]
    blocked: tuple[str, ...]
    unknown: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    is_complete: bool = True


def change_of(change: KeyChange) -> Change:
    """Convert a key change to an object change."""
    old, new = _info(change.key, change.old), _info(change.key, change.new)
    return change_between(name_of(change.key), old, new)


def change_between(name: str, old: ObjectInfo | None, new: ObjectInfo | None) -> Change:
    """Return an "added", "removed" or "changed" record for two states of an object."""
    kind: ChangeKind = "added" if old is None else "removed" if new is None else "changed"
    return Change(kind, name, old, new)


def versions_of(key: bytes, versions: Iterable[KeyVersion]) -> list[ObjectVersion]:
    """Convert the versions of a key to object versions."""
    name = name_of(key)
    return [
        ObjectVersion(
            name,
            None
            if version.deleted
            else info_of(key, version.sequence, version.meta, version.size, version.crc),
            version.is_head,
            version.n_snapshots,
            version.first.name if version.first else "",
            version.last.name if version.last else "",
            version.first.created if version.first else 0.0,
        )
        for version in versions
    ]


def _info(key: bytes, entry: Entry | None) -> ObjectInfo | None:
    """Convert an entry to an `ObjectInfo`, passing None through."""
    return None if entry is None else info_of(key, entry.sequence, entry.meta, entry.size, entry.crc)
