"""FUSE handlers for lookups, directory listings and symbolic links.

Every directory has a virtual `.snapshots` entry, which can be looked up but is never listed.
"""

from __future__ import annotations

import errno
import stat

from blockstore.api.file_tree import FileTree
from blockstore.codec.messages import SnapshotRecord
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import SNAPSHOTS, FuseNode, SnapshotRoot
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, TreeAccess
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import (
    ATTRIBUTE_CACHE_NANOSECONDS,
    FOREVER_SECONDS,
    DirectoryHandle,
    HandlerTable,
    MountState,
    snapshot_list_inode,
)
from blockstore.models.tree import (
    NAME_BYTES_MAX,
    PATH_BYTES_MAX,
    Inode,
    inode_key,
)
from blockstore.models.tree_rules import refuse

SNAPSHOTS_CHECKED_MAX = 300
"""Maximum number of snapshots that are checked for a directory.

If there are more, `.snapshots` lists them all, including those that do not contain the directory.
"""


class DirectoryHandlers:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._snapshots: dict[int, TreeAccess] = {}
        self.handlers: HandlerTable = {
            FuseOp.LOOKUP: self._look_up, FuseOp.READLINK: self._read_link,
            FuseOp.OPENDIR: self._open_directory,
            FuseOp.READDIR: self._read_directory, FuseOp.READDIRPLUS: self._read_directory,
            FuseOp.RELEASEDIR: self._release_directory,
        }  # fmt: skip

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
            refuse(errno.ENAMETOOLONG, "it")
        if parent.is_snapshot_list:
            return await self._look_up_snapshot(parent, name)
        entry = await parent.access.fetch_entry(parent.ino, name)
        if entry is not None:
            return self._state.entry(parent.access, entry, parent.via)
        if name == SNAPSHOTS and not parent.access.at:
            node = self._state.nodes.note_snapshot_list(parent)
            return p.encode_entry(snapshot_list_inode(node, self._state.mounted_at_ns), node.id, 0)
        if parent.access.at:
            return p.encode_negative_entry(FOREVER_SECONDS)
        return refuse(errno.ENOENT, "it")

    async def _look_up_snapshot(self, parent: FuseNode, name: bytes) -> bytes:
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

    async def _open_directory(self, r: FuseRequest) -> bytes:
        """Handle OPENDIR by allocating a directory handle."""
        node = self._state.nodes.find(r.node)
        mode = p.OPEN_KEEP_CACHE | p.OPEN_CACHE_DIR if node.access.at else 0
        return p.OPEN_OUT.pack(self._state.add_handle(DirectoryHandle(node)), mode, 0)

    async def _release_directory(self, r: FuseRequest) -> bytes:
        """Handle RELEASEDIR by dropping the directory handle."""
        del self._state.handles[p.RELEASE_IN.unpack_from(r.body)[0]]
        return b""

    async def _read_directory(self, r: FuseRequest) -> bytes:
        """Handle READDIR and READDIRPLUS by encoding as many entries as fit."""
        number, start, n_bytes, *_ = p.READ_IN.unpack_from(r.body)
        listing = self._state.handles[number]
        assert isinstance(listing, DirectoryHandle)
        if not start and listing.is_begun:  # a rewind lists the current contents
            listing.names, listing.start, listing.is_begun = [], b"", False
        entries: list[bytes] = []
        size, index = 0, start
        while True:
            while index >= len(listing.names) and not listing.is_complete:
                await self._list_more(listing)
            if index >= len(listing.names):
                break
            name, inode, home = listing.names[index]
            encoded = self._encode_entry(
                listing.node, name, inode, index + 1, with_attributes=r.op == FuseOp.READDIRPLUS
            )
            if size + len(encoded) > n_bytes:
                break
            if r.op == FuseOp.READDIRPLUS and name not in (b".", b"..") and not listing.node.is_snapshot_list:
                # The kernel counts this entry as a lookup.
                self._state.nodes.note(listing.node.access, inode, home, listing.node.via)
            entries.append(encoded)
            size += len(encoded)
            index += 1
        return b"".join(entries)

    async def _list_more(self, listing: DirectoryHandle) -> None:
        """Append the next page of entries to `listing`."""
        node = listing.node
        if not listing.is_begun:
            inode = await self._state.inode(node)
            listing.names += [(b".", inode, node.home), (b"..", inode, node.home)]
            if not (node.access.at or node.is_snapshot_list):
                listing.deferred = self._state.deferred_in(node.ino)
                listing.names += [
                    (name, file.inode, file.node.home) for name, file in listing.deferred.items()
                ]
        if node.is_snapshot_list:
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
                listing.names.append(
                    (name, snapshot_inode._replace(ino=number), b"")
                )  # the number that `stat` reports
        else:
            page, listing.at, listing.start = await node.access.list_names(
                node.ino, listing.at, listing.start
            )
            if not node.access.at:
                self._state.small_files.note_listing(page)
            listing.names += [entry for entry in page if entry[0] not in listing.deferred]
        listing.is_begun = True

    def _encode_entry(
        self, parent: FuseNode, name: bytes, inode: Inode, next_offset: int, *, with_attributes: bool
    ) -> bytes:
        """Encode one entry of a READDIR reply or, with `with_attributes`, of a READDIRPLUS reply."""
        number = self._state.nodes.number_of(parent.access, inode, parent.via)
        plain = p.encode_dirent(name, number, inode.mode, next_offset)
        if not with_attributes:
            return plain
        if name in (b".", b"..") or parent.is_snapshot_list:
            return p.encode_negative_entry(0) + plain
        node = self._state.nodes.find_file(inode.ino) if parent.access is self._state.access else None
        nanoseconds = ATTRIBUTE_CACHE_NANOSECONDS
        if node is not None and node.file is not None:
            inode, nanoseconds = node.file.inode, 0
        seconds = self._state.seconds(parent.access)
        return (
            p.encode_entry(inode, number, seconds, self._state.entry_cache_seconds(inode), nanoseconds)
            + plain
        )
