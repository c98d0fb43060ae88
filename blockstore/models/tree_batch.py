"""One transaction that creates or removes entries in many directories of a file tree.

This module performs no I/O and checks no permissions. A directory that is created or removed together with
its entries needs no update of its own, so a batch costs as much for many directories as for one.
"""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.codec.messages import ABSENT, ADD, SET, KeyMutation
from blockstore.config import BATCH_KEYS_MAX
from blockstore.models.tree import (
    CTIME,
    LINKS,
    MTIME,
    SIZE,
    WRITES,
    Inode,
    encode_inode,
    entry_key,
    inode_key,
    reference_entry,
)
from blockstore.models.tree_rules import TreeTransaction, keep_as_orphan

KEYS_MAX = BATCH_KEYS_MAX - 10
"""Leaves room for the keys of one more entry."""
ORPHANS_MAX = 240
"""Each needs two more keys in the commit, and two in the one that deletes it."""
CONDITIONS_MAX = 160
"""The owner accepts 256, which leaves room for one more path and for the client's locks."""


class TreeBatch:
    """Collects changes. Create a directory before its entries, and remove it after them."""

    def __init__(self, now: int) -> None:
        self._now = now
        self._change = TreeTransaction()
        self._new: dict[int, Inode] = {}  # The directories that this batch creates.
        self._new_counts: dict[int, tuple[int, int]] = {}  # Their entries and links.
        self._counts: dict[int, tuple[int, int]] = {}  # The change of other directories' entries and links.
        self._mtimes: dict[int, int] = {}
        self.new_directories: list[tuple[int, bytes, int]] = []
        """The parent, name and number of each directory that this batch creates."""

    @property
    def is_full(self) -> bool:
        """True if one more entry could exceed the owner's limits for keys and conditions."""
        change, n_directories = self._change, len(self._counts)
        return (
            len(change.mutations) + len(change.orphans) + len(self._new) + n_directories >= KEYS_MAX
            or len(change.orphans) >= ORPHANS_MAX
            or len(change.conditions) + len(change.bounds) + n_directories >= CONDITIONS_MAX
        )

    def require(self, versions: Iterable[tuple[bytes, int]]) -> None:
        """Make the batch conditional on these pairs of a key and its sequence."""
        self._change.conditions.update(versions)

    def create(self, parent: int, name: bytes, inode: Inode, value: bytes = b"") -> None:
        """Add a new entry of any type. A directory starts empty, whatever its inode counts."""
        if inode.is_directory:
            self._new[inode.ino] = inode._replace(size=0, links=2, writes=0, parent=parent)
            self.new_directories.append((parent, name, inode.ino))
        stored = reference_entry(inode) if inode.is_directory else inode
        self._change.put(self._add_name(parent, name, inode), stored, value, ABSENT)

    def copy(self, parent: int, name: bytes, inode: Inode, source: bytes, at: int) -> None:
        """Add a new entry whose value is that of the key `source` at the sequence `at`."""
        key = self._add_name(parent, name, inode)
        self._change.mutations[key] = KeyMutation(
            key, encode_inode(inode), expected=ABSENT, source=source, at=at
        )

    def overwrite(self, key: bytes, sequence: int, inode: Inode, value: bytes) -> None:
        """Give a file that is stored only in its entry another inode and value."""
        self._change.put(key, inode, value, sequence)

    def replace(self, parent: int, key: bytes, sequence: int, old: Inode, new: Inode, value: bytes) -> None:
        """Give the name of a file that has no other one, and is not open, to a new file."""
        self._change.retires_names |= old.is_link
        keep_as_orphan(self._change, key, old, self._now)
        self.overwrite(key, sequence, new, value)
        self._count(parent, 0, 0)

    def set_mtime(self, directory: int, mtime: int) -> None:
        """Give an existing directory this mtime, whatever else the batch does in it."""
        self._mtimes[directory] = mtime

    def set_inode(self, inode: Inode, version: int) -> None:
        """Replace the inode that an existing directory has at `version`. The batch still adds its counts."""
        key = inode_key(inode.ino)
        self._change.mutations[key] = KeyMutation(key, encode_inode(inode), expected=version, source=key)
        self.set_mtime(inode.ino, inode.mtime)

    def remove_file(self, parent: int, key: bytes, sequence: int, inode: Inode) -> None:
        """Remove a file that has one name and is not open."""
        self._change.retires_names |= inode.is_link
        self._change.drop(key, sequence)
        keep_as_orphan(self._change, key, inode, self._now)
        self._count(parent, -1, 0)

    def remove_directory(self, parent: int, key: bytes, sequence: int, inode: Inode, version: int) -> None:
        """Remove a directory, on condition that the batch removes all of its entries.

        `version` is the sequence at which its key held `inode`.
        """
        change, n_entries = self._change, -self._counts.pop(inode.ino, (0, 0))[0]
        change.retires_names = True
        change.conditions.pop(key, None)
        change.drop(key, sequence)
        storage_key = inode_key(inode.ino)
        if version and (inode.size, inode.writes) == (n_entries, 0):
            change.drop(storage_key, version)  # This takes none of the scarce conditions.
        else:
            change.bounds += ((storage_key, SIZE, n_entries, n_entries), (storage_key, WRITES, 0, 0))
            change.drop(storage_key)
        self._count(parent, -1, -1)

    def finish(self, *, keeps_times: bool = False) -> TreeTransaction:
        """Return the transaction. New directories always keep their times, and others with `keeps_times`."""
        change = self._change
        for ino, inode in self._new.items():
            n_entries, n_links = self._new_counts.get(ino, (0, 0))
            change.put(inode_key(ino), inode._replace(size=n_entries, links=2 + n_links), expected=ABSENT)
        for ino, (n_entries, n_links) in self._counts.items():
            if keeps_times:
                change.bounds.append((inode_key(ino), WRITES, 0, 0))
                change.take(inode_key(ino), inode_key(ino), ((SIZE, ADD, n_entries), (LINKS, ADD, n_links)))
            else:
                change.touch(ino, self._now, n_entries, n_links)
        for ino, mtime in self._mtimes.items():  # The owner applies a key's numbers in their order.
            change.take(inode_key(ino), inode_key(ino), ((MTIME, SET, mtime), (CTIME, SET, self._now)))
        return change

    def _add_name(self, parent: int, name: bytes, inode: Inode) -> bytes:
        self._count(parent, 1, int(inode.is_directory))
        return entry_key(parent, name)

    def _count(self, directory: int, n_entries: int, n_links: int) -> None:
        counts = self._new_counts if directory in self._new else self._counts
        entries, links = counts.get(directory, (0, 0))
        counts[directory] = entries + n_entries, links + n_links
