"""FUSE handlers that create, link, remove and rename directory entries.

Each operation is one atomic change, which is durable before the reply is sent. With `--stored-by-fsync`,
creating and unlinking may instead queue the change (`cache/batching.py`).
"""

from __future__ import annotations

import errno
import stat
import time

from blockstore.codec.messages import SET
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.batch_conflicts import ChangeIntent
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.gateway.fuse.cache.kernel_names import OwnNameChange
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, ResolvedEntry
from blockstore.gateway.fuse.handlers.publishing import check_directory_complete, check_file_complete
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import HandlerTable, MountState
from blockstore.models import tree_rules as rules
from blockstore.models.tree import (
    WRITES,
    Inode,
    entry_key,
    inode_key,
)
from blockstore.models.tree_rules import PosixUser, ResolvedPath, TreeTransaction, refuse
from blockstore.trees.context import allocate_number
from blockstore.trees.storage import is_stored_at


class NamespaceHandlers:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.handlers: HandlerTable = {
            FuseOp.SYMLINK: self._make_link, FuseOp.MKNOD: self._make_special,
            FuseOp.MKDIR: self._make_directory,
            FuseOp.UNLINK: self._unlink, FuseOp.RMDIR: self._remove_directory, FuseOp.RENAME: self._rename,
            FuseOp.RENAME2: self._rename, FuseOp.LINK: self._link,
        }  # fmt: skip

    def _user_of(self, r: FuseRequest) -> PosixUser:
        """Return the caller as the owner for new files. The kernel has already checked permissions."""
        return PosixUser(r.uid, r.gid)

    async def create_node(
        self,
        r: FuseRequest,
        name: bytes,
        mode: int,
        value: bytes = b"",
        device: int = 0,
        *,
        is_continued: bool = False,
        number: int = 0,
    ) -> tuple[FuseNode, Inode, int]:
        """Create a file, symbolic link or special file, and return its node, inode and version.

        With `is_continued`, the caller means to keep whatever a file of this name has contained.
        `number` is the inode number, if the caller has allocated one.
        """
        parent, leases = self._state.writable(r.node), self._state.access.leases
        should_lease = leases.is_due(parent.ino, self._state.access.now())
        folders: list[Inode] = []
        number = number or await allocate_number(self._state.tree, TIMEOUT_SECONDS)
        created: list[Inode] = []

        async def judge(refresh: bool) -> TreeTransaction:
            spot = await self._state.access.resolve(parent.ino, name, refresh=refresh, is_new=True)
            now = time.time_ns()
            inode = rules.new_inode(spot, self._user_of(r), number, mode, now, p.parse_umask(r))
            if device:
                inode = inode._replace(parent=device)
            created[:] = [inode._replace(size=len(value))]
            change = rules.create(spot, rules.SUPERUSER, created[0], value, now)
            if should_lease and not refresh:
                storage_key = inode_key(parent.ino)
                change.take(storage_key, storage_key, ((WRITES, SET, leases.mount),))
                folders[:] = [spot.directory._replace(writes=leases.mount)]
                leases.begin_acquire(parent.ino)
            elif should_lease:
                leases.abort_acquire(parent.ino)
                folders.clear()
            return change

        try:
            sequence = await self._state.access.change(judge, may_batch=True)
            for folder in folders:
                leases.finish_acquire(folder, self._state.access.now(), is_new=False)
        finally:
            leases.abort_acquire(parent.ino)
        [inode] = created
        key = entry_key(parent.ino, name)
        self._state.incomplete.note_name_used(key, continued_by=inode.ino if is_continued else None)
        return self._state.nodes.note(self._state.access, inode, key), inode, sequence

    async def _make_special(self, r: FuseRequest) -> bytes:
        """Handle MKNOD by creating a node with the requested type and device number."""
        mode, device, _, _ = p.MKNOD_IN.unpack_from(r.body)
        [name] = p.parse_names(r.body, p.MKNOD_IN.size)
        node, inode, _ = await self.create_node(r, name, mode, device=device)
        return p.encode_entry(inode, node.id, 0)

    async def _make_link(self, r: FuseRequest) -> bytes:
        """Handle SYMLINK by creating a symbolic link."""
        name, target = p.parse_names(r.body)
        node, inode, _ = await self.create_node(r, name, stat.S_IFLNK | 0o777, target)
        return p.encode_entry(inode, node.id, 0)

    async def _make_directory(self, r: FuseRequest) -> bytes:
        """Handle MKDIR by creating a directory that is leased to this mount."""
        mode, umask = p.MKDIR_IN.unpack_from(r.body)
        [name] = p.parse_names(r.body, p.MKDIR_IN.size)
        parent, leases = self._state.writable(r.node), self._state.access.leases
        number = await allocate_number(self._state.tree, TIMEOUT_SECONDS)
        created: list[Inode] = []

        async def judge(refresh: bool) -> TreeTransaction:
            spot = await self._state.access.resolve(parent.ino, name, refresh=refresh, is_new=True)
            spot = spot._replace(directories=await self._state.access.ancestors(parent.ino))
            now = time.time_ns()
            inode = rules.new_inode(
                spot, self._user_of(r), number, stat.S_IFDIR | (mode & 0o7777), now, umask
            )
            created[:] = [inode._replace(links=2, parent=parent.ino, writes=leases.mount)]
            return rules.make_directory(spot, rules.SUPERUSER, created[0], now)

        leases.begin_acquire(number)
        try:
            await self._state.access.change(judge, may_batch=True)
            leases.finish_acquire(created[0], self._state.access.now(), is_new=True)
        finally:
            leases.abort_acquire(number)
        node = self._state.nodes.note(self._state.access, created[0], inode_key(number))
        return p.encode_entry(created[0], node.id, 0)

    async def _link(self, r: FuseRequest) -> bytes:
        """Handle LINK by creating a hard link."""
        [number] = p.LINK_IN.unpack_from(r.body)
        [name] = p.parse_names(r.body, p.LINK_IN.size)
        parent, node = self._state.writable(r.node), self._state.nodes.find(number)
        if node.file is not None:
            await self._state.settle(node.file)

        async def judge(refresh: bool) -> TreeTransaction:
            source = await self._resolve_node(node, refresh=refresh)
            await check_file_complete(self._state, node.ino, node.storage_key)
            target = await self._state.access.resolve(
                parent.ino, name, refresh=refresh, is_new=True, inherits=False
            )
            change = rules.link(source, target, rules.SUPERUSER, time.time_ns())
            if (
                not refresh and source.inode_key != source.key
            ):  # The new inode is then known without a lookup.
                change.conditions[source.inode_key] = source.version
            return change

        await self._state.access.change(judge)
        self._state.nodes.moved(node.ino, inode_key(node.ino))
        seen = await self._fetch_stored(node, refresh=False)
        if node.file is not None:
            node.file.adopt(seen)
        return self._state.entry(
            self._state.access, ResolvedEntry(seen.inode, node.storage_key, seen.sequence, 0)
        )

    async def _fetch_stored(self, node: FuseNode, *, refresh: bool) -> VersionedInode:
        """Return a node's stored inode, from the cache unless `refresh` is set."""
        cached = None if refresh else node.access.find_cached_inode(node.storage_key)
        if cached is not None and is_stored_at(cached.inode, node.ino, node.storage_key):
            return cached
        result = await node.access.find(node)
        return refuse(errno.ESTALE) if result is None else result[1]

    async def _resolve_node(self, node: FuseNode, *, refresh: bool) -> ResolvedPath:
        """Return a node's inode and location, as the source of a hard link."""
        if node.access.at:
            refuse(errno.EXDEV)
        seen = await self._fetch_stored(node, refresh=refresh)
        if node.storage_key.startswith(b"g"):
            refuse(errno.ENOENT)
        directory, name = int.from_bytes(node.storage_key[1:9], "big"), node.storage_key[9:]
        if not node.storage_key.startswith(b"e"):
            return ResolvedPath(
                "it", (), (), Inode(0, 0), b"", 0, seen.inode, node.storage_key, seen.sequence
            )
        folder = Inode(directory, stat.S_IFDIR)
        return ResolvedPath(
            "it", (), (), folder, name, seen.sequence, seen.inode, node.storage_key, seen.sequence
        )

    def _is_open(self, spot: ResolvedPath) -> bool:
        """Return True if this mount has the resolved file open."""
        node = None if spot.inode is None else self._state.nodes.find_file(spot.inode.ino)
        return node is not None and node.file is not None

    async def _finish_unlink(self, spot: ResolvedPath, *, was_open: bool) -> None:
        """Update a file that was open when it lost a name, so that its handles remain usable."""
        inode = spot.inode
        if inode is not None and inode.links <= 1 and not was_open:
            self._state.incomplete.forget(inode.ino)
        if inode is None or inode.is_directory or not was_open:
            return
        if not self._is_open(spot):  # it was closed during the removal
            await self._state.access.holds.release(inode.ino, self._state.nodes.find_file(inode.ino))
            return
        if spot.inode_key == spot.key or inode.links <= 1:
            self._state.nodes.mark_unlinked(inode.ino)
        node = self._state.nodes.find_file(inode.ino)
        assert node is not None
        assert node.file is not None
        node.file.inode = node.file.inode._replace(links=max(0, inode.links - 1))

    async def _unlink(self, r: FuseRequest) -> bytes:
        """Handle UNLINK, including files that are open or not stored yet."""
        parent, name, spots = self._state.writable(r.node), bytes(r.body[:-1]), list[ResolvedPath]()
        was_open = False

        async def judge(refresh: bool) -> TreeTransaction | None:
            nonlocal was_open
            spots[:] = [await self._state.access.resolve(parent.ino, name, refresh=refresh, inherits=False)]
            if unborn is not None and spots[0].inode is None:
                return None
            was_open = self._is_open(spots[0])
            return rules.unlink(spots[0], rules.SUPERUSER, time.time_ns(), is_open=was_open)

        async with self._state.hold_deferred(parent.ino, name) as unborn:
            await self._state.access.change(
                judge, may_batch=True, intent=ChangeIntent(entry_key(parent.ino, name))
            )
            if unborn is not None:
                self._state.unlink_deferred(unborn)
        await self._finish_unlink(spots[0], was_open=was_open)
        return b""

    async def _remove_directory(self, r: FuseRequest) -> bytes:
        parent, name, removed = self._state.writable(r.node), bytes(r.body[:-1]), list[Inode]()
        key = entry_key(parent.ino, name)

        async def judge(refresh: bool) -> TreeTransaction:
            spot = await self._state.access.resolve(parent.ino, name, refresh=refresh)
            if (
                spot.inode is not None
                and (spot.inode.size or self._state.deferred_in(spot.inode.ino))
                and not refresh
            ):
                spot = await self._state.access.resolve(parent.ino, name, refresh=True)
            self._check_empty(spot)
            removed[:] = [spot.inode] if spot.inode is not None else []
            return rules.remove_directory(spot, rules.SUPERUSER, time.time_ns())

        def on_committed(sequence: int) -> None:
            self._state.kernel_names.on_committed(own, sequence, {key: removed[0].ino}, {})
            self._state.nodes.removed(removed[0])

        await self._state.access.store_pending()  # the entry count of a pending directory is an estimate
        with self._state.kernel_names.changing(key) as own:
            await self._state.access.change(judge, on_committed=on_committed)
        return b""

    def _check_empty(self, spot: ResolvedPath) -> None:
        """Raise ENOTEMPTY if the directory contains a file whose creation is deferred."""
        if spot.inode is not None and spot.inode.is_directory and self._state.deferred_in(spot.inode.ino):
            refuse(errno.ENOTEMPTY)

    async def _rename(self, r: FuseRequest) -> bytes:
        """Handle RENAME and RENAME2, including the no-replace and exchange flags."""
        if r.op == FuseOp.RENAME2:
            number, flags, _ = p.RENAME2_IN.unpack_from(r.body)
            names = p.parse_names(r.body, p.RENAME2_IN.size)
        else:
            (number,), flags = p.RENAME_IN.unpack_from(r.body), 0
            names = p.parse_names(r.body, p.RENAME_IN.size)
        if flags & ~(p.RENAME_NOREPLACE | p.RENAME_EXCHANGE):
            refuse(errno.EINVAL)
        source_parent, target_parent = self._state.writable(r.node), self._state.writable(number)
        spots: list[ResolvedPath] = []
        was_open = False

        async def judge(refresh: bool) -> TreeTransaction | None:
            nonlocal was_open
            source = await self._state.access.resolve(
                source_parent.ino, names[0], refresh=refresh, inherits=False
            )
            # The kernel has just looked the target up, so the cache has it if it exists.
            is_new = not flags & p.RENAME_EXCHANGE and keys[0] != keys[1]
            is_new = is_new and keys[1] not in self._state.access.inode_cache
            target = await self._state.access.resolve(
                target_parent.ino, names[1], refresh=refresh, is_new=is_new, inherits=False
            )
            for spot in (source, target) if flags & p.RENAME_EXCHANGE else (source,):
                if spot.inode is not None and spot.inode.is_directory:
                    await check_directory_complete(self._state, spot.inode.ino)
                elif spot.inode is not None:
                    await check_file_complete(self._state, spot.inode.ino, spot.key)
            ancestry = TreeTransaction()
            if any(spot.inode is not None and spot.inode.is_directory for spot in (source, target)):
                source = source._replace(
                    directories=await self._state.access.ancestors(source_parent.ino, ancestry)
                )
                target = target._replace(
                    directories=await self._state.access.ancestors(target_parent.ino, ancestry)
                )
            spots[:] = [source, target]
            if source.key != target.key and not flags & p.RENAME_EXCHANGE:
                self._check_empty(target)
            now, was_open = time.time_ns(), self._is_open(target)
            if flags & p.RENAME_EXCHANGE:
                change = rules.exchange(source, target, rules.SUPERUSER, now)
            else:
                change = rules.rename(
                    source, target, rules.SUPERUSER, now,
                    replace=not flags & p.RENAME_NOREPLACE, is_open=was_open,
                )  # fmt: skip
            if change is not None:
                change.bounds += dict.fromkeys(ancestry.bounds)
            return change

        def on_committed(sequence: int) -> None:
            self._note_renamed(own, sequence, *spots, is_exchange=bool(flags & p.RENAME_EXCHANGE))

        await self._flush_name(source_parent, names[0], (target_parent.ino, names[1]))
        if flags & p.RENAME_EXCHANGE:
            await self._flush_name(target_parent, names[1], (source_parent.ino, names[0]))
        await self._state.access.store_pending()
        keys = entry_key(source_parent.ino, names[0]), entry_key(target_parent.ino, names[1])
        with self._state.kernel_names.changing(*keys) as own:
            async with self._state.hold_deferred(target_parent.ino, names[1]) as unborn:
                is_done = await self._state.access.change(judge, on_committed=on_committed)
                if is_done and unborn is not None:
                    self._state.unlink_deferred(unborn)
            if is_done and not flags & p.RENAME_EXCHANGE:
                await self._finish_unlink(spots[1], was_open=was_open)
        return b""

    def _note_renamed(
        self,
        own: OwnNameChange,
        sequence: int,
        source: ResolvedPath,
        target: ResolvedPath,
        *,
        is_exchange: bool,
    ) -> None:
        """Move the nodes and the kernel's names after a rename has been committed."""
        state = self._state
        moves = [(source, target), (target, source)] if is_exchange else [(source, target)]
        inos = {spot.key: 0 if spot.inode is None else spot.inode.ino for spot in (source, target)}
        state.kernel_names.on_committed(own, sequence, inos, {old.key: new.key for old, new in moves})
        state.incomplete.note_name_used(target.key)
        if not is_exchange and target.inode is not None and target.inode.is_directory:
            state.nodes.removed(target.inode)
        for old, new in moves:
            if old.inode_key == old.key:
                state.nodes.moved(inos[old.key], new.key)
            if state.is_alone:  # the inode cache may lack the new name, so that no report expires it
                state.stale_entries.add({new.key: inos[old.key]})

    async def _flush_name(self, parent: FuseNode, name: bytes, target: tuple[int, bytes]) -> None:
        """Flush a file before it is renamed, so that it is complete under its new name.

        If the flush fails, the file may still move to a free name, but it must not replace another file.
        """
        file, access = self._state.deferred.get((parent.ino, name)), self._state.access
        if file is None and not all(other_file.is_clean for other_file in self._state.files):
            entry = access.find_cached_entry(parent.ino, name) or await access.fetch_entry(parent.ino, name)
            node = None if entry is None else self._state.nodes.find_file(entry.inode.ino)
            file = None if node is None else node.file
        if file is None:
            return
        await self._state.settle(file)
        if not file.is_clean and (target in self._state.deferred or await access.fetch_entry(*target)):
            await file.flush()
