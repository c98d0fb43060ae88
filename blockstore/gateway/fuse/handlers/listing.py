"""FUSE handlers for directory listings.

An ordinary mount keeps the entries of each open directory, and a cookie is a position among them. An exported
mount keeps nothing for an open directory: a cookie stands for a name (see `cookies.py`), and each request
fetches the names that currently follow it. Both list every name that exists throughout the listing.
"""

from __future__ import annotations

import os
import stat

from blockstore.gateway.fuse import cookies
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import BY_TIME, SNAPSHOTS, FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import NEW_VIEW, NO_VIEW, PAGE_NAMES
from blockstore.gateway.fuse.handlers.snapshot_directories import SnapshotDirectories
from blockstore.gateway.fuse.handlers.snapshot_permissions import follows_live_tree
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import ATTRIBUTE_CACHE_NANOSECONDS, HandlerTable, MountState
from blockstore.models.tree import ROOT, Inode, directory_prefix, entry_key

ListedEntry = tuple[bytes, Inode, bytes]
"""A name, its inode and the inode's key.

The key is empty for `.`, `..` and the entries of `.snapshots`. Their inode holds only the type and the number
that `stat` reports, and the kernel does not count them as lookups.
"""

KERNEL_SEARCH_FLAGS = os.O_RDONLY
"""The flags with which the kernel opens a directory to find the name of a subdirectory by its number.

It does so to resolve a file handle. Programs and the NFS server also set `O_DIRECTORY` or `O_LARGEFILE`.
"""


class DirectoryHandle:
    """An open directory of an ordinary mount, and the entries fetched for it so far."""

    def __init__(self, node: FuseNode) -> None:
        self.node = node
        self.names: list[ListedEntry] = []
        self.deferred: dict[bytes, OpenFile[FuseNode]] = {}  # files whose creation is deferred
        self.view, self.start, self.is_begun = NEW_VIEW, b"", False

    @property
    def is_complete(self) -> bool:
        """Whether the last page of the listing has been fetched."""
        return self.is_begun and not self.start


class ListingHandlers:
    def __init__(self, mounted: MountState, snapshots: SnapshotDirectories) -> None:
        self._state, self._snapshots = mounted, snapshots
        self._handles: dict[int, DirectoryHandle] = {}
        self._cookies = None
        if mounted.export is not None:
            from blockstore.gateway.fuse.cookies_driver import CookieTable  # imports SQLite

            self._cookies = CookieTable(mounted.export)
        read = self._read_by_position if self._cookies is None else self._read_by_name
        self.handlers: HandlerTable = {
            FuseOp.OPENDIR: self._open_directory, FuseOp.RELEASEDIR: self._release_directory,
            FuseOp.READDIR: read, FuseOp.READDIRPLUS: read,
        }  # fmt: skip

    def close(self) -> None:
        """Close the cookie table of an exported mount. No request may be in progress."""
        if self._cookies is not None:
            self._cookies.close()

    async def _open_directory(self, r: FuseRequest) -> bytes:
        """Handle OPENDIR by allocating a handle number."""
        mode, node, number = 0, self._state.nodes.find(r.node), self._state.allocate_handle_number()
        if not node.access.at:
            self._state.open_directories[number] = node.ino
        else:
            mode = p.OPEN_KEEP_CACHE
            # The kernel searches its cache of a listing from the start for each page of the NFS server.
            if self._cookies is None or p.OPEN_IN.unpack_from(r.body)[0] & os.O_DIRECTORY:
                mode |= p.OPEN_CACHE_DIR
        return p.OPEN_OUT.pack(number, mode, 0)

    async def _release_directory(self, r: FuseRequest) -> bytes:
        """Handle RELEASEDIR by dropping the entries that were fetched for the handle."""
        number = p.RELEASE_IN.unpack_from(r.body)[0]
        self._handles.pop(number, None)
        self._state.open_directories.pop(number, None)
        return b""

    # --- ordinary mounts

    async def _read_by_position(self, r: FuseRequest) -> bytes:
        """Handle READDIR and READDIRPLUS by encoding as many entries as fit."""
        number, start, n_bytes, *_ = p.READ_IN.unpack_from(r.body)
        listing = self._handles.get(number)
        if listing is None or not start:  # a rewind lists the current contents
            listing = self._handles[number] = DirectoryHandle(self._state.nodes.find(r.node))
        with_attributes = r.op == FuseOp.READDIRPLUS
        index = start
        while True:
            while index >= len(listing.names) and not listing.is_complete:
                await self._list_more(listing)
            if index >= len(listing.names):
                break
            n_bytes -= _count_bytes(listing.names[index][0], with_attributes)
            if n_bytes < 0:
                break
            index += 1
        numbered = enumerate(listing.names[start:index], start + 1)
        return b"".join(
            self._emit(listing.node, entry, cookie, with_attributes) for cookie, entry in numbered
        )

    async def _list_more(self, listing: DirectoryHandle) -> None:
        """Append the next page of entries to `listing`."""
        node = listing.node
        if not listing.is_begun:
            listing.names = await self._list_dots(node)
            if not (node.access.at or node.is_snapshot_list):
                listing.deferred = self._state.deferred_in(node.ino)
                listing.names += [
                    (name, file.inode, file.node.storage_key) for name, file in listing.deferred.items()
                ]
        if node.is_snapshot_list:
            listing.names += await self._snapshots.list_entries(node)
        else:
            page, listing.view, listing.start = await node.access.list_names(
                node.ino, listing.view, listing.start, recalls=not listing.is_begun
            )
            if not node.access.at:
                self._state.small_files.note_listing(page)
            listing.names += [entry for entry in page if entry[0] not in listing.deferred]
        listing.is_begun = True

    # --- exported mounts

    async def _read_by_name(self, r: FuseRequest) -> bytes:
        """Handle READDIR and READDIRPLUS by encoding the entries that now follow the cookie's name."""
        assert self._cookies is not None
        _, cookie, n_bytes, _, _, flags, _ = p.READ_IN.unpack_from(r.body)
        node, with_attributes = self._state.nodes.find(r.node), r.op == FuseOp.READDIRPLUS
        numbered: list[tuple[int, ListedEntry]] = []
        start: bytes | None = b""
        recalls = cookie < cookies.FIRST_NAME_COOKIE and flags != KERNEL_SEARCH_FLAGS
        if cookie < cookies.FIRST_NAME_COOKIE:
            numbered += zip(
                (cookies.AFTER_DOT, cookies.AFTER_DOT_DOT), await self._list_dots(node), strict=True
            )
            if flags == KERNEL_SEARCH_FLAGS and not (node.access.at or node.is_time_list):
                numbered.append((cookies.AFTER_HIDDEN, self._find_hidden_entry(node)))
            numbered = [pair for pair in numbered if pair[0] > cookie]
            n_bytes -= sum(_count_bytes(entry[0], with_attributes) for _, entry in numbered)
        elif (name := self._cookies.read_name(cookie) or await self._search_name(node, cookie)) is not None:
            start = name + b"\0"
        # Otherwise the name is both forgotten and removed. Only starting over is sure to miss nothing.
        limit = min(n_bytes // _count_bytes(b"x", with_attributes), PAGE_NAMES)
        page: list[ListedEntry] = []
        while not page and start is not None:  # an empty reply would end the listing
            page, start = await self._fetch_page(node, start, limit, recalls=recalls)
        if recalls and not page:
            await self._state.inode(node)  # raises ESTALE if the listing has found the directory removed
        for index, entry in enumerate(page):
            n_bytes -= _count_bytes(entry[0], with_attributes)
            if n_bytes < 0:
                del page[index:]
                break
        if page:
            numbered += zip(self._cookies.assign([entry[0] for entry in page]), page, strict=True)
        return b"".join(self._emit(node, entry, following, with_attributes) for following, entry in numbered)

    async def _fetch_page(
        self, node: FuseNode, start: bytes, limit: int, *, recalls: bool = False
    ) -> tuple[list[ListedEntry], bytes | None]:
        """Return entries from the name `start` on, in order, and the start of the next page or None."""
        if node.is_snapshot_list:
            entries = {entry[0]: entry for entry in await self._snapshots.list_entries(node)}
            return [entries[name] for name in sorted(entries) if name >= start], None
        # Collect these first, or a file that is stored during the request could be in neither set.
        deferred = {} if node.access.at else self._state.deferred_in(node.ino)
        page, _, next_key = await node.access.list_names(
            node.ino, NO_VIEW, entry_key(node.ino, start), limit=limit, recalls=recalls
        )
        if not node.access.at:
            self._state.small_files.note_listing(page)
        end = next_key.removeprefix(directory_prefix(node.ino)) if next_key else None
        unstored = {name: (name, file.inode, file.node.storage_key) for name, file in deferred.items()}
        return cookies.merge_page({entry[0]: entry for entry in page}, unstored, start, end), end

    async def _search_name(self, node: FuseNode, cookie: int) -> bytes | None:
        """Search the directory for the name of a forgotten cookie."""
        start: bytes | None = b""
        while start is not None:
            page, start = await self._fetch_page(node, start, PAGE_NAMES)
            for name, _, _ in page:
                if cookies.hash_name(name) == cookie:
                    return name
        return None

    def _find_hidden_entry(self, node: FuseNode) -> ListedEntry:
        """Return the `.snapshots` of a directory, or the `.by-time` of a `.snapshots`."""
        number = self._state.nodes.number_of_snapshot_list(node.ino, is_time_list=node.is_snapshot_list)
        return _virtual_entry(BY_TIME if node.is_snapshot_list else SNAPSHOTS, number)

    # --- all mounts

    async def _list_dots(self, node: FuseNode) -> list[ListedEntry]:
        """Return `.` and `..`. Raise ESTALE if the directory no longer exists."""
        nodes, inode = self._state.nodes, await self._state.inode(node)
        if node.is_time_list:
            parent = nodes.number_of_snapshot_list(node.ino, is_time_list=False)
        elif node.is_snapshot_list:
            parent = node.ino
        elif node.via is not None and node.via.directory_ino == node.ino:
            parent = nodes.number_of_snapshot_list(node.ino, is_time_list=node.via.name.startswith(b"@"))
        elif node.ino == ROOT:
            parent = node.id
        else:
            parent = nodes.number_of(node.access, Inode(inode.parent, stat.S_IFDIR), node.via)
        return [_virtual_entry(b".", node.id), _virtual_entry(b"..", parent)]

    def _emit(self, parent: FuseNode, entry: ListedEntry, cookie: int, with_attributes: bool) -> bytes:
        """Encode an entry of a READDIR reply or, with `with_attributes`, of a READDIRPLUS reply.

        The kernel counts the latter as a lookup, so the entry must be sent.
        """
        name, inode, storage_key = entry
        if with_attributes and inode.is_directory and storage_key and follows_live_tree(self._state, parent):
            number = self._state.nodes.number_of(parent.access, inode, parent.via)
            storage_key, inode = b"", inode._replace(ino=number)  # only a lookup limits its permissions
        if not storage_key or (with_attributes and self._state.may_have_moved(parent, name, inode)):
            plain = p.encode_dirent(name, inode.ino, inode.mode, cookie)
            return p.encode_negative_entry(0) + plain if with_attributes else plain
        if not with_attributes:
            number = self._state.nodes.number_of(parent.access, inode, parent.via)
            return p.encode_dirent(name, number, inode.mode, cookie)
        node = self._state.nodes.note(parent.access, inode, storage_key, parent.via)
        plain, nanoseconds = p.encode_dirent(name, node.id, inode.mode, cookie), ATTRIBUTE_CACHE_NANOSECONDS
        if parent.access is self._state.access and node.file is not None:
            inode, nanoseconds = node.file.inode, 0
        seconds = self._state.seconds(parent.access)
        name_seconds = self._state.grant_name(parent, name, inode)
        lookup_id = self._state.choose_lookup_id(node)
        return p.encode_entry(inode, node.id, seconds, name_seconds, nanoseconds, lookup_id) + plain


def _virtual_entry(name: bytes, number: int) -> ListedEntry:
    return name, Inode(number, stat.S_IFDIR), b""


def _count_bytes(name: bytes, with_attributes: bool) -> int:
    """Return the size of a name's entry in a reply."""
    n_bytes = p.NAME_OUT.size + (len(name) + 7 & ~7)
    return n_bytes + p.ENTRY_OUT.size + p.ATTRIBUTES.size if with_attributes else n_bytes
