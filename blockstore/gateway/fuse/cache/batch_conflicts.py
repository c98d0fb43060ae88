"""What becomes of an acknowledged change after another client has changed the same file.

This module performs no I/O. The mount cannot tell whether the other client's change came before or after the
acknowledgment, so a delayed change never deletes or replaces that client's data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import NamedTuple

from blockstore.bounded_cache import BoundedDict
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.models.tree import ROOT
from blockstore.models.tree_rules import TreeTransaction

SHARED_SECONDS = 2.0
SHARED_DIRECTORIES_MAX = 10_000


class SharedDirectories:
    """The directories whose entries other clients have just changed, where conflicts are likely."""

    def __init__(self) -> None:
        self._changed_at: BoundedDict[bytes, float] = BoundedDict(SHARED_DIRECTORIES_MAX)

    def note_remote_changes(self, keys: Iterable[bytes], now: float) -> None:
        """Record that other clients have changed these keys."""
        for key in keys:
            if key.startswith(b"e"):
                self._changed_at.keep(key[:9], now)

    def is_shared(self, key: bytes, now: float) -> bool:
        """Return True if `key` is an entry of a directory that was changed within `SHARED_SECONDS`."""
        return now - self._changed_at.get(key[:9], float("-inf")) < SHARED_SECONDS


class ConflictOutcome(Enum):
    OBSOLETE = auto()  # the unlinked name is gone, so nothing remains to be done
    SKIPPED = auto()  # the next fsync reports the change


class ChangeIntent(NamedTuple):
    """The purpose of an unlink or an attribute change. No later change relies on data stored by either.

    Attributes:
        key: The entry or inode that is changed.
        ino: The inode whose attributes are changed.
        rebuild: Builds the attribute change for a key and its current inode. It is None for an unlink.
    """

    key: bytes
    ino: int = 0
    rebuild: Callable[[bytes, VersionedInode], TreeTransaction] | None = None


def resolve_conflict(
    intent: ChangeIntent, key: bytes, current: VersionedInode | None
) -> TreeTransaction | ConflictOutcome:
    """Return the change that replaces a refused one, given the `current` inode at `key`."""
    if intent.rebuild is None:
        return ConflictOutcome.OBSOLETE if current is None else ConflictOutcome.SKIPPED
    if current is None or current.inode.ino != intent.ino:
        return ConflictOutcome.SKIPPED  # the file may live on under another name
    try:
        return intent.rebuild(key, current)
    except OSError:  # for example, the other client has created the same extended attribute
        return ConflictOutcome.SKIPPED


def format_path(key: bytes, directory_entries: Mapping[int, bytes]) -> str:
    """Return the path of an entry or a directory's inode, given the entry keys of directories by inode.

    If an ancestor's name is unknown, the path starts with its inode number.
    """
    names, visited = [key[9:]] if key[9:] else [], set[int]()
    while (ino := int.from_bytes(key[1:9], "big")) in directory_entries and ino not in visited:
        visited.add(ino)
        key = directory_entries[ino]
        names.append(key[9:])
    return ("/" if ino == ROOT else f"<inode {ino}>/") + os.fsdecode(b"/".join(reversed(names)))
