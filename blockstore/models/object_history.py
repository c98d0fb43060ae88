"""Result types for bucket diffs, object histories and restores."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from blockstore.codec.messages import Entry, KeyChange, KeyVersion
from blockstore.models.bucket import ObjectInfo, info_of, name_of
from blockstore.public import public

ChangeKind = Literal["added", "changed", "removed"]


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
    """

    name: str
    info: ObjectInfo | None
    is_current: bool
    n_snapshots: int
    first_snapshot: str
    last_snapshot: str
    first_taken: float


@public("blockstore")
class Restored(msgspec.Struct, frozen=True, gc=False):
    """The result of a restore or rollback. For a dry run, it describes what would change.

    For a block device, only `changed` is used, and it counts ranges of 1 MiB instead of objects.

    Attributes:
        snapshot: The name of the snapshot that was restored.
        added: The number of objects that were recreated.
        changed: The number of objects that were reverted to their version in the snapshot.
        removed: The number of objects that were deleted.
        safety: The name of the snapshot that preserves the previous state, or `""` if none was needed.
    """

    snapshot: str
    added: int
    changed: int
    removed: int
    safety: str


@public("blockstore")
class MissingRestoreResult(msgspec.Struct, frozen=True, gc=False):
    """The result of `restore_missing`. For a dry run, it describes what would happen.

    Attributes:
        snapshot: The name of the snapshot.
        added: The number of objects, or files and directories, that were restored.
        differing: The names that exist in another version, which was left unchanged. Files are compared by
            size and modification time, and directories by mode, owner and extended attributes.
        blocked: The names that could not be restored, because another client created them during the restore
            or because another type of file is in the way.
    """

    snapshot: str
    added: int
    differing: tuple[str, ...]
    blocked: tuple[str, ...]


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
