"""FUSE handlers for lookups and symbolic links.

Every directory has a virtual `.snapshots` entry, which can be looked up but is never listed. A real entry
of that name hides it (`snapshot_shadowing.py`).
"""

from __future__ import annotations

import errno

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import SNAPSHOTS
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.handlers.snapshot_directories import SnapshotDirectories
from blockstore.gateway.fuse.handlers.snapshot_shadowing import SnapshotShadowing
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import (
    FOREVER_SECONDS,
    HandlerTable,
    MountState,
    snapshot_list_inode,
)
from blockstore.models.tree import (
    NAME_BYTES_MAX,
    PATH_BYTES_MAX,
)
from blockstore.models.tree_rules import refuse


class DirectoryHandlers:
    def __init__(
        self, mounted: MountState, snapshots: SnapshotDirectories, shadowing: SnapshotShadowing
    ) -> None:
        self._state, self._snapshots, self._shadowing = mounted, snapshots, shadowing
        self.handlers: HandlerTable = {FuseOp.LOOKUP: self._look_up, FuseOp.READLINK: self._read_link}

    async def _read_link(self, r: FuseRequest) -> bytes:
        """Handle READLINK by returning the target of the symbolic link."""
        node = self._state.nodes.find(r.node)
        inode = await self._state.inode(node)
        file = node.file or OpenFile(node.access, node, inode, 0)
        return await file.read(0, PATH_BYTES_MAX)

    async def _look_up(self, r: FuseRequest) -> bytes:
        """Handle LOOKUP of a name in a directory or in the virtual snapshot list."""
        parent, name = self._state.nodes.find(r.node), bytes(r.body[:-1])
        if len(name) > NAME_BYTES_MAX:
            refuse(errno.ENAMETOOLONG)
        if parent.is_snapshot_list:
            return await self._snapshots.look_up(parent, name)
        if name == SNAPSHOTS:
            await self._shadowing.create_if_retried(parent, r)
        entry = await parent.access.fetch_missed_entry(parent.ino, name, recalls=name != SNAPSHOTS)
        is_watching = parent.access.now() <= parent.access.inode_cache.trusted_until
        if entry is not None and is_watching and self._state.may_have_moved(parent, name, entry.inode):
            entry = await parent.access.fetch_entry(parent.ino, name, recalls=True)
        if entry is not None:
            self._state.cached_lookups.forget(r.pid, entry.inode.ino)
            seconds = self._state.grant_name(parent, name, entry.inode, r.pid)
            return self._state.entry(parent.access, entry, parent.via, seconds)
        if (
            name == SNAPSHOTS
            and not parent.access.at
            and await self._shadowing.fetch_is_visible(parent, r.pid)
        ):
            node = self._state.nodes.note_snapshot_list(parent)
            return p.encode_entry(snapshot_list_inode(node, self._state.mounted_at_ns), node.id, 0)
        if parent.access.at:
            return p.encode_negative_entry(FOREVER_SECONDS)
        return refuse(errno.ENOENT)
