"""The virtual `.snapshots` directories: looking up and listing the snapshots of a tree."""

from __future__ import annotations

import errno
import stat

from blockstore.api.file_tree import FileTree
from blockstore.codec.messages import SnapshotRecord
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode, SnapshotRoot
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, TreeAccess
from blockstore.gateway.fuse.state import (
    MountState,
)
from blockstore.models.tree import (
    Inode,
    inode_key,
)
from blockstore.models.tree_rules import refuse

SNAPSHOTS_CHECKED_MAX = 300
"""Maximum number of snapshots that are checked for a directory.

If there are more, `.snapshots` lists them all, including those that do not contain the directory.
"""


class SnapshotDirectories:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._snapshots: dict[int, TreeAccess] = {}

    async def look_up(self, parent: FuseNode, name: bytes) -> bytes:
        """Return the entry for the parent directory as it is in the snapshot `name`."""
        for record in await self._fetch_snapshots():
            if record.name.encode() == name:
                access = self._as_of(record)
                [seen] = await access.fetch([inode_key(parent.ino)])
                if seen is None:
                    break  # the snapshot does not contain the directory
                via = SnapshotRoot(parent.ino, name)
                node = self._state.nodes.note(access, seen.inode, inode_key(parent.ino), via)
                # The kernel must not cache this name: the snapshot may be deleted and its name reused.
                return p.encode_entry(seen.inode, node.id, 0)
        return refuse(errno.ENOENT, "it")

    async def list_entries(self, node: FuseNode) -> list[tuple[bytes, Inode, bytes]]:
        """Return the name, inode and inode key of each entry of a `.snapshots` directory."""
        entries: list[tuple[bytes, Inode, bytes]] = []
        records = await self._fetch_snapshots()
        for record in records:
            if len(records) <= SNAPSHOTS_CHECKED_MAX:
                [seen] = await self._as_of(record).fetch([inode_key(node.ino)])
                if seen is None:
                    continue  # the snapshot does not contain the directory
            name, snapshot_inode = record.name.encode(), Inode(node.ino, stat.S_IFDIR | 0o555, links=2)
            number = self._state.nodes.number_of(
                self._as_of(record), snapshot_inode, SnapshotRoot(node.ino, name)
            )
            entries.append((name, snapshot_inode._replace(ino=number), b""))  # the number that `stat` reports
        return entries

    async def _fetch_snapshots(self) -> list[SnapshotRecord]:
        snapshots = await self._state.tree.snapshots(timeout=TIMEOUT_SECONDS)
        return [snapshot.record for snapshot in snapshots if snapshot.record is not None]

    def _as_of(self, record: SnapshotRecord) -> TreeAccess:
        """Return the cached `TreeAccess` for a snapshot, creating it on first use."""
        access = self._snapshots.get(record.sequence)
        if access is None:
            tree = FileTree(self._state.tree._session, self._state.tree.view, None, record)
            access = self._snapshots[record.sequence] = TreeAccess(tree)
        return access
