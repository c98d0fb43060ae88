"""The table of FUSE node IDs for the files and directories of a tree and its snapshots.

This module performs no I/O. A node exists until the kernel has forgotten it (FORGET) and closed it. In the
live tree, the node ID is the inode number. Files in snapshots get separate IDs, so that programs do not
mistake two versions of a file for the same file.

A directory of a snapshot has several paths, such as `.snapshots/monday/a` and `a/.snapshots/monday`. The
kernel allows a directory only one parent and treats a second path as a rename, which would move the processes
inside it. Such a directory therefore has one node for each `SnapshotRoot` through which it is reached.

The kernel has one size and one page cache for each ID. So a file whose content is replaced while it has
readers gets a further ID for later lookups (`renumber`). All of its IDs name the same node.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from blockstore.gateway.fuse.cache.tree_access import TreeAccess
from blockstore.models.tree import ROOT, Inode, inode_key, orphan_key
from blockstore.models.tree_rules import refuse

if TYPE_CHECKING:
    from blockstore.gateway.fuse.cache.open_file import OpenFile

ROOT_ID = 1
"""The kernel's fixed node ID for the root."""

SNAPSHOTS = b".snapshots"
BY_TIME = b".by-time"
"""The hidden directory in `.snapshots` that names the snapshots by their time."""
FIRST_VIRTUAL_ID = 1 << 62
"""The first node ID that is not an inode number."""


def content_stamp(inode: Inode) -> tuple[int, int]:
    """Return a value that changes with the file's content.

    The write counter alone is not enough: a rollback rewinds it, and later writes repeat its values.
    """
    return inode.writes, inode.ctime


class SnapshotRoot(NamedTuple):
    """The path `DIRECTORY/.snapshots/NAME`, or `DIRECTORY/.snapshots/.by-time/NAME`.

    Only the names in `.by-time` start with "@". The `.by-time` directory itself has the name `BY_TIME`.
    """

    directory_ino: int
    name: bytes


class FuseNode:
    __slots__ = (
        "access",
        "cached",
        "earlier_ids",
        "file",
        "id",
        "ino",
        "is_snapshot_list",
        "is_unlinked_elsewhere",
        "lookup_id",
        "n_lookups",
        "read_stamp",
        "removed_inode",
        "storage_key",
        "via",
    )

    def __init__(
        self, number: int, access: TreeAccess, ino: int, storage_key: bytes, *, is_list: bool = False
    ) -> None:
        self.id, self.access, self.ino, self.storage_key = number, access, ino, storage_key
        self.is_snapshot_list = is_list  # this is the `.snapshots` of the directory `ino`
        self.via: SnapshotRoot | None = None  # set only for directories below a `.snapshots`
        self.lookup_id = number  # the ID that lookups return
        self.earlier_ids: dict[int, int] | None = None  # the kernel's lookup count for each other ID
        self.n_lookups = 0  # for all IDs
        self.is_unlinked_elsewhere = False
        self.cached: tuple[int, int] | None = None  # the `content_stamp` of the kernel's cached pages
        self.read_stamp: tuple[int, int] | None = None  # the stamp at the last open for cached reading
        self.file: OpenFile[FuseNode] | None = None
        self.removed_inode: Inode | None = None  # the last inode of a directory that this mount removed

    @property
    def is_time_list(self) -> bool:
        """Whether this is a `.snapshots/.by-time`, which also counts as a snapshot list."""
        return self.is_snapshot_list and self.via is not None


class FuseNodeTable:
    def __init__(self, access: TreeAccess) -> None:
        self._now = access
        self.root = FuseNode(ROOT_ID, access, ROOT, inode_key(ROOT))
        self.root.n_lookups = 1
        self._nodes = {ROOT_ID: self.root}
        self._numbers: dict[tuple[int, int, bool, SnapshotRoot | None], int] = {}
        self._next = FIRST_VIRTUAL_ID

    def find(self, number: int) -> FuseNode:
        """Return the node with this ID, which the kernel must not have forgotten."""
        return self._nodes[number]

    async def resolve(self, number: int) -> FuseNode:
        """Return the node with this ID, or raise ESTALE. An exported mount restores forgotten nodes."""
        if number not in self._nodes:
            refuse(errno.ESTALE)
        return self._nodes[number]

    def find_file(self, ino: int) -> FuseNode | None:
        """Return the node of an inode in the live tree, or None."""
        return self._nodes.get(ino)

    def note(
        self, access: TreeAccess, inode: Inode, storage_key: bytes, via: SnapshotRoot | None = None
    ) -> FuseNode:
        """Return the node for an inode, creating it if needed, and count one kernel lookup."""
        number = self.number_of(access, inode, via)
        node = self._nodes.get(number)
        if node is None:
            node = self._nodes[number] = FuseNode(number, access, inode.ino, storage_key)
            node.via = via if inode.is_directory else None
        elif storage_key != inode_key(inode.ino) or not node.storage_key.startswith(b"g"):
            node.storage_key = storage_key
        node.n_lookups += 1
        return node

    def number_of(self, access: TreeAccess, inode: Inode, via: SnapshotRoot | None) -> int:
        """Return the inode number as the FUSE node ID, or a virtual ID within a snapshot."""
        if access is self._now:
            return inode.ino
        return self._number(access.at, inode.ino, via if inode.is_directory else None, is_list=False)

    def number_of_snapshot_list(self, ino: int, *, is_time_list: bool) -> int:
        """Return the node ID of the `.snapshots`, or its `.by-time`, of a directory in the live tree."""
        return self._number(0, ino, SnapshotRoot(ino, BY_TIME) if is_time_list else None, is_list=True)

    def note_snapshot_list(self, directory: FuseNode) -> FuseNode:
        """Return the `.snapshots` of a directory or the `.by-time` of a `.snapshots`, and count a lookup."""
        via = SnapshotRoot(directory.ino, BY_TIME) if directory.is_snapshot_list else None
        number = self._number(directory.access.at, directory.ino, via, is_list=True)
        node = self._nodes.get(number)
        if node is None:
            node = FuseNode(number, directory.access, directory.ino, b"", is_list=True)
            node.via = via
            self._nodes[number] = node
        node.n_lookups += 1
        return node

    def _number(self, at: int, ino: int, via: SnapshotRoot | None, *, is_list: bool) -> int:
        """Return the virtual node ID for these arguments, allocating it on first use."""
        key = (at, ino, is_list, via)
        if key not in self._numbers:
            self._numbers[key] = self._next
            self._next += 1
        return self._numbers[key]

    def renumber(self, node: FuseNode) -> None:
        """Give a file a new ID, starting with the last counted lookup. Others work until forgotten."""
        earlier = node.earlier_ids = node.earlier_ids or {}
        earlier[node.lookup_id] = node.n_lookups - 1 - sum(earlier.values())
        node.lookup_id, self._next = self._next, self._next + 1
        self._nodes[node.lookup_id] = node

    def find_first_id(self, number: int) -> int:
        """Return the ID that a node had before any `renumber`."""
        node = self._nodes.get(number)
        return number if node is None else node.id

    def find_kernel_ids(self, number: int) -> tuple[int, ...]:
        """Return every ID under which the kernel may have cached a node."""
        node = self._nodes.get(number)
        return (number,) if node is None else (node.lookup_id, *(node.earlier_ids or ()))

    def forget(self, number: int, n_lookups: int) -> None:
        """Subtract `n_lookups` from a node's lookup count and drop the node if unused."""
        node = self._nodes.get(number)
        if node is None or node is self.root:
            return
        node.n_lookups -= n_lookups
        if node.earlier_ids and number in node.earlier_ids:
            node.earlier_ids[number] -= n_lookups
            if node.earlier_ids[number] <= 0:
                del node.earlier_ids[number]
                if number != node.id:
                    del self._nodes[number]
        self.drop_if_unused(node)

    def drop_if_unused(self, node: FuseNode) -> None:
        """Remove a non-root node that has no kernel lookups and no open file."""
        if node.n_lookups <= 0 and node.file is None and node is not self.root:
            self._nodes.pop(node.id, None)
            self._nodes.pop(node.lookup_id, None)
            if node.id >= FIRST_VIRTUAL_ID:
                self._numbers.pop((node.access.at, node.ino, node.is_snapshot_list, node.via), None)

    def __contains__(self, number: int) -> bool:
        return number in self._nodes

    def __iter__(self) -> Iterator[FuseNode]:
        return iter(self._nodes.values())

    def __len__(self) -> int:
        return len(self._nodes)

    # --- renames and removals

    def moved(self, ino: int, storage_key: bytes) -> None:
        """Record that an inode is now stored at `storage_key`."""
        node = self._nodes.get(ino)
        if node is not None:
            node.storage_key, node.is_unlinked_elsewhere = storage_key, False

    def removed(self, directory: Inode) -> None:
        """Record that a directory was removed. It may still be the working directory of a process."""
        node = self._nodes.get(directory.ino)
        if node is not None:
            node.removed_inode = directory._replace(size=0, links=0)

    def mark_unlinked(self, ino: int) -> None:
        """Record that an open file has lost its last name."""
        self.moved(ino, orphan_key(ino))
        self._now.tree.names.hold_orphan(ino, time.time())
