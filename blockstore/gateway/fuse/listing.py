"""FUSE handlers for directory listings."""

from __future__ import annotations

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.snapshot_directories import SnapshotDirectories
from blockstore.gateway.fuse.state import (
    ATTRIBUTE_CACHE_NANOSECONDS,
    HandlerTable,
    MountState,
)
from blockstore.models.tree import (
    Inode,
)


class DirectoryHandle:
    """An open directory and the entries fetched for it so far."""

    def __init__(self, node: FuseNode) -> None:
        self.node = node
        self.names: list[tuple[bytes, Inode, bytes]] = []  # name, inode and inode key
        self.deferred: dict[bytes, OpenFile[FuseNode]] = {}  # files whose creation is deferred
        self.at, self.start, self.is_begun = 0, b"", False

    @property
    def is_complete(self) -> bool:
        """Whether the last page of the listing has been fetched."""
        return self.is_begun and not self.start


class ListingHandlers:
    def __init__(self, mounted: MountState, snapshots: SnapshotDirectories) -> None:
        self._state, self._snapshots = mounted, snapshots
        self._handles: dict[int, DirectoryHandle] = {}
        self.handlers: HandlerTable = {
            FuseOp.OPENDIR: self._open_directory, FuseOp.RELEASEDIR: self._release_directory,
            FuseOp.READDIR: self._read_directory, FuseOp.READDIRPLUS: self._read_directory,
        }  # fmt: skip

    async def _open_directory(self, r: FuseRequest) -> bytes:
        """Handle OPENDIR by allocating a directory handle."""
        node = self._state.nodes.find(r.node)
        mode = p.OPEN_KEEP_CACHE | p.OPEN_CACHE_DIR if node.access.at else 0
        number = self._state.allocate_handle_number()
        self._handles[number] = DirectoryHandle(node)
        return p.OPEN_OUT.pack(number, mode, 0)

    async def _release_directory(self, r: FuseRequest) -> bytes:
        """Handle RELEASEDIR by dropping the directory handle."""
        self._handles.pop(p.RELEASE_IN.unpack_from(r.body)[0], None)
        return b""

    async def _read_directory(self, r: FuseRequest) -> bytes:
        """Handle READDIR and READDIRPLUS by encoding as many entries as fit."""
        number, start, n_bytes, *_ = p.READ_IN.unpack_from(r.body)
        listing = self._handles.get(number)
        if listing is None:  # an earlier server process opened the directory
            listing = self._handles[number] = DirectoryHandle(self._state.nodes.find(r.node))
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
            listing.names += await self._snapshots.list_entries(node)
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
