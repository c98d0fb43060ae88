"""The virtual `.snapshots` directories: looking up and listing the snapshots of a tree.

Each contains `.by-time`, which names the same snapshots by their time. It can be looked up but is not listed,
so that programs that walk `.snapshots` see each snapshot once.
"""

from __future__ import annotations

import errno
import stat
from contextlib import suppress

from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import SnapshotRecord
from blockstore.errors import NotFound
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import BY_TIME, FuseNode, SnapshotRoot
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, TreeAccess
from blockstore.gateway.fuse.snapshot_times import SnapshotTimes
from blockstore.gateway.fuse.state import MountState, snapshot_list_inode
from blockstore.models.tree import (
    Inode,
    inode_key,
)
from blockstore.models.tree_rules import refuse
from blockstore.trees.client_state import TreeClientState
from blockstore.trees.context import TreeContext

SNAPSHOTS_CHECKED_MAX = 300
"""Maximum number of snapshots that are checked for a directory.

If there are more, `.snapshots` lists them all, including those that do not contain the directory.
"""


class SnapshotDirectories:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._snapshots: dict[int, TreeAccess] = {}
        self._times = SnapshotTimes()

    async def look_up(self, parent: FuseNode, name: bytes) -> bytes:
        """Return the entry for the parent directory as it is in the snapshot `name`."""
        if name == BY_TIME and not parent.is_time_list:
            node = self._state.nodes.note_snapshot_list(parent)
            return p.encode_entry(snapshot_list_inode(node, self._state.mounted_at_ns), node.id, 0)
        record = (await self._fetch_named_snapshots(parent)).get(name)
        if record is not None:
            access = self._as_of(record)
            [seen] = await access.fetch([inode_key(parent.ino)])
            if seen is not None:  # the snapshot contains the directory
                via = SnapshotRoot(parent.ino, name)
                node = self._state.nodes.note(access, seen.inode, inode_key(parent.ino), via)
                # The kernel must not cache this name: the snapshot may be deleted and its name reused.
                return p.encode_entry(seen.inode, node.id, 0)
        return refuse(errno.ENOENT)

    async def list_entries(self, node: FuseNode) -> list[tuple[bytes, Inode, bytes]]:
        """Return the name, inode and inode key of each entry of a `.snapshots` directory."""
        entries: list[tuple[bytes, Inode, bytes]] = []
        records = await self._fetch_named_snapshots(node)
        for name, record in records.items():
            if len(records) <= SNAPSHOTS_CHECKED_MAX:
                [seen] = await self._as_of(record).fetch([inode_key(node.ino)])
                if seen is None:
                    continue  # the snapshot does not contain the directory
            snapshot_inode = Inode(node.ino, stat.S_IFDIR | 0o555, links=2)
            number = self._state.nodes.number_of(
                self._as_of(record), snapshot_inode, SnapshotRoot(node.ino, name)
            )
            entries.append((name, snapshot_inode._replace(ino=number), b""))  # the number that `stat` reports
        return entries

    async def fetch_is_contained(self, ino: int) -> bool:
        """Return True if a snapshot contains the directory. For most directories, the newest one does."""
        for record in reversed(await self._fetch_snapshots()):
            with suppress(NotFound):  # it was deleted meanwhile
                if await self._as_of(record).fetch([inode_key(ino)]) != [None]:
                    return True
        return False

    async def fetch_is_entry(self, name: bytes) -> bool:
        """Return True if a `.snapshots` can have an entry of this name."""
        return name == BY_TIME or any(
            record.name.encode() == name for record in await self._fetch_snapshots()
        )

    async def fetch_access(self, sequence: int) -> TreeAccess | None:
        """Return the `TreeAccess` of the snapshot with this sequence, or None if it was deleted."""
        if sequence in self._snapshots:  # reading from it fails if it was deleted
            return self._snapshots[sequence]
        records = [record for record in await self._fetch_snapshots() if record.sequence == sequence]
        return self._as_of(records[0]) if records else None

    async def _fetch_named_snapshots(self, directory: FuseNode) -> dict[bytes, SnapshotRecord]:
        """Return all snapshots by their names in a `.snapshots` or `.by-time` directory."""
        records = await self._fetch_snapshots()
        if directory.is_time_list:
            return self._times.assign_names(records)
        return {record.name.encode(): record for record in records}

    async def _fetch_snapshots(self) -> list[SnapshotRecord]:
        """Fetch all snapshots, and drop the caches of deleted ones."""
        cached = set(self._snapshots)  # the response may lack a snapshot that is cached during the request
        records = list(await fetch_snapshots(self._state.tree.session, TIMEOUT_SECONDS))
        for sequence in cached - {record.sequence for record in records}:
            self._snapshots.pop(sequence, None)
        return records

    def _as_of(self, record: SnapshotRecord) -> TreeAccess:
        """Return the cached `TreeAccess` for a snapshot, creating it on first use."""
        access = self._snapshots.get(record.sequence)
        if access is None:
            tree = TreeContext(self._state.tree.session, self._state.tree.view, TreeClientState(), record)
            access = self._snapshots[record.sequence] = TreeAccess(tree)
        return access
