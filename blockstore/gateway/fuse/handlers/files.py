"""FUSE handlers for file contents: open, create, read, write, flush and release."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.gateway.fuse.cache.nodes import SNAPSHOTS, FuseNode, content_stamp
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, UNREACHABLE_ERRORS
from blockstore.gateway.fuse.handlers.locks import LockHandlers
from blockstore.gateway.fuse.handlers.namespace import NamespaceHandlers
from blockstore.gateway.fuse.handlers.quota_writes import estimate_growth, make_room, may_buffer, note_write
from blockstore.gateway.fuse.handlers.resizing import allocate, truncate
from blockstore.gateway.fuse.mpi_ranks import is_parallel_writer
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import FuseFileHandle, HandlerTable, MountState, Reply
from blockstore.ids import MiB
from blockstore.models import tree_rules as rules
from blockstore.models.tree import (
    SPAN_BYTES,
    Inode,
)
from blockstore.models.tree_acls import ACCESS_ACL
from blockstore.models.tree_rules import PosixUser, TreeTransaction, refuse
from blockstore.trees.context import allocate_number
from blockstore.trees.storage import is_stored_at

DIRTY_BYTES_MAX = 64 * MiB
FILE_DIRTY_BYTES_MAX = 16 * MiB
"""Limit on the buffered writes of one file. Further writes wait for a flush."""
SYNC_FLAGS = os.O_SYNC | os.O_DSYNC
TINY_FILE_BYTES = 256
"""Live files up to this size are fetched at every open, because the response is as large as their data."""
CREATE_ATTEMPTS_MAX = 16
"""How often CREATE starts again because other clients create and remove the name."""


def _is_cached_read(flags: int) -> bool:
    return not flags & (os.O_ACCMODE | os.O_DIRECT | os.O_TRUNC)


def _is_surely_permitted(inode: Inode, uid: int, gid: int, flags: int) -> bool:
    """Return True if the caller may open this regular file, whatever its other groups and capabilities."""
    needed = {os.O_RDONLY: 0o4, os.O_WRONLY: 0o2}.get(flags & os.O_ACCMODE, 0o6)
    if uid == inode.uid:
        granted = inode.mode >> 6
    elif ACCESS_ACL in inode.xattrs:  # an entry for the caller or one of its groups may deny access
        return False
    else:
        granted = inode.mode >> 3 if gid == inode.gid else inode.mode >> 3 & inode.mode
    return stat.S_ISREG(inode.mode) and granted & needed == needed


class FileHandlers:
    def __init__(
        self,
        mounted: MountState,
        names: NamespaceHandlers,
        locks: LockHandlers,
        fetch_space: Callable[[], Awaitable[tuple[int, int]]],
    ) -> None:
        """Create the handlers. `fetch_space()` returns the store's total and free bytes."""
        self._state, self._names, self._locks = mounted, names, locks
        self.handlers: HandlerTable = {
            FuseOp.OPEN: self._open, FuseOp.CREATE: self._create, FuseOp.READ: self._read,
            FuseOp.WRITE: self._write,
            FuseOp.FLUSH: partial(locks.close, self._flush), FuseOp.FSYNC: self._flush,
            FuseOp.RELEASE: partial(locks.close, self._release),
            FuseOp.FALLOCATE: partial(allocate, mounted, fetch_space),
        }  # fmt: skip

    def read_now(self, r: FuseRequest) -> Reply | None:
        """Reply to READ from memory, or return None. Sequential reads also start read-ahead."""
        number, start, n_bytes, read_flags, *_ = p.READ_IN.unpack_from(r.body)
        handle = self._state.handles[number]
        assert isinstance(handle, FuseFileHandle)
        if self._state.would_mix_versions(handle, read_flags) or handle.file.is_lost:
            return None
        file, end = handle.file, min(start + n_bytes, handle.file.inode.size)
        if end <= SPAN_BYTES and file.inode.size <= SPAN_BYTES:
            return file.read_now(start, n_bytes)
        n_spans = 0 if handle.flags & os.O_DIRECT else handle.reader.read(start, end)
        self._state.read_ahead.note_read(file, n_bytes)
        if n_spans and file.is_clean:
            self._state.read_ahead.prefetch(file, end, n_spans, end - start, handle.reader.run_start)
        data = file.read_now(start, n_bytes)
        return self._read_ahead(file, start, end) if data is None and n_spans else data

    def _read_ahead(
        self, file: OpenFile[FuseNode], start: int, end: int, fetched_version: int | None = None
    ) -> Reply | None:
        """Return already prefetched data for the range if the file is clean, else None."""
        is_stored = file.is_clean and not file.busy.locked()
        return self._state.read_ahead.find(file, start, end, fetched_version) if is_stored else None

    def write_now(self, r: FuseRequest) -> bytes | None:
        """Buffer a WRITE and return the reply, or return None if the write has to wait."""
        if self._state.is_demoted:
            return None  # `_write` refuses it, and records the loss of mapped pages
        number, start, n_bytes, _, _, flags, _ = p.WRITE_IN.unpack_from(r.body)
        handle = self._state.handles[number]
        assert isinstance(handle, FuseFileHandle)
        file = handle.file
        appends = bool(flags & os.O_APPEND)
        flags |= handle.flags & SYNC_FLAGS
        note_write(self._state, handle)
        if flags & SYNC_FLAGS or not file.may_change(by_appending=appends) or self._is_buffer_full(file):
            return None
        if file.is_lost:
            return None
        if not self._state.access.quota.is_current or not may_buffer(self._state, n_bytes):
            return None
        self._put(file, start, r.body[p.WRITE_IN.size :], appends=appends)
        if self._state.incomplete.marks and not appends:
            self._state.incomplete.note_overwrite(file.node.ino, start, start + n_bytes)
        return p.WRITE_OUT.pack(n_bytes, 0)

    def _put(self, file: OpenFile[FuseNode], start: int, data: bytes | memoryview, *, appends: bool) -> None:
        """Buffer `data` at `start`, or at the end of the file if `appends` is set."""
        self._state.access.quota.charge(estimate_growth(file.inode.size, start, len(data)))
        if appends:
            file.append(data, time.time_ns())
        else:
            file.write(start, data, time.time_ns())

    def flush_now(self, r: FuseRequest) -> bytes | None:
        """Reply to FLUSH inline if there is nothing to store or unlock, and otherwise return None."""
        number, _, _, owner = p.FLUSH_IN.unpack_from(r.body)
        handle = self._state.handle(number)
        file = handle.file
        is_idle = file.is_clean and not file.busy.locked() and not self._locks.has_locks(file.node, owner)
        return b"" if is_idle and not handle.error_code and not handle.is_outdated else None

    def release_now(self, r: FuseRequest) -> bytes | None:
        """Handle RELEASE inline if it needs no I/O, and otherwise return None."""
        number, *_ = p.RELEASE_IN.unpack_from(r.body)
        file = self._state.handle(number).file
        if (
            file.busy.locked()
            or self._locks.has_locks_through(number)
            or file.node.access.holds.may_hold(file.node)
        ):
            return None
        if not file.is_clean:
            if file.n_open > 1 or not isinstance(file.reported_error, NoSpace):
                return None
            # The last close has failed. Drop the writes now, so that the next request does not see them.
            self._state.lost_writes.record(file.node, file.reported_error, is_reported=True)
            self._state.mark_incomplete(file)
            self._state.lost_writes.mark_stale(file.node)
            self._state.invalidate_attributes(file.node.id)
        self._state.handles.pop(number).end_writing()
        file.n_open -= 1
        if not file.n_open:
            self._state.drop_file(file)
        return b""

    def _is_buffer_full(self, file: OpenFile[FuseNode]) -> bool:
        """Return True if buffered writes must be flushed before more are accepted."""
        return file.n_dirty_bytes >= FILE_DIRTY_BYTES_MAX or (
            sum(other_file.n_dirty_bytes for other_file in self._state.files) >= DIRTY_BYTES_MAX
        )

    def _open_file(self, node: FuseNode, inode: Inode, version: int) -> OpenFile[FuseNode]:
        """Return the node's `OpenFile`, creating and registering it if needed."""
        if node.file is None:
            node.file = OpenFile(node.access, node, inode, version)
            if (cache := self._state.closed_files.pop(node.id, None)) is not None:
                node.file.restore_cache(cache)
            self._state.files.add(node.file)
        return node.file

    def open_now(self, r: FuseRequest) -> bytes | None:
        """Reply to OPEN of a cached file in a mounted snapshot, and otherwise return None."""
        if not self._state.access.at or self._state.export is not None:  # an export records its handles
            return None
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        node = self._state.nodes.find(r.node)
        cached = node.access.find_cached_inode(node.storage_key)
        if (
            flags & os.O_ACCMODE
            or cached is None
            or not is_stored_at(cached.inode, node.ino, node.storage_key)
        ):
            return None
        file = self._open_file(node, *cached)
        file.defer_first_span()
        return self._finish_open(node, file, flags, r.node)

    async def _open(self, r: FuseRequest) -> bytes:
        """Handle OPEN by fetching the file's current version and allocating a handle."""
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        node = self._state.nodes.find(r.node)
        flags = await self._choose_flags(r.pid, flags, node.storage_key)
        return await self._open_node(node, flags, r.pid, r.node)

    async def _choose_flags(self, pid: int, flags: int, name: bytes) -> int:
        """Return the flags of a new handle, which is synchronous if other machines write with it."""
        is_parallel = not self._state.is_alone and await is_parallel_writer(pid, flags, name)
        return flags | os.O_DSYNC if is_parallel else flags

    async def _open_node(self, node: FuseNode, flags: int, pid: int, kernel_id: int) -> bytes:
        if not flags & os.O_TRUNC:
            return await self._open_current(node, flags, pid, kernel_id)
        with self._state.tree.names.writers.opening(node.ino, is_writer=bool(flags & os.O_ACCMODE)):
            return await self._open_current(node, flags, pid, kernel_id)

    async def _open_current(self, node: FuseNode, flags: int, pid: int, kernel_id: int) -> bytes:
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self._state.writable(node.id)
        truncates = bool(flags & os.O_TRUNC and flags & os.O_ACCMODE != os.O_RDONLY)
        file, n_removal_reports = node.file, node.access.holds.n_removal_reports
        result: tuple[FetchedVersion | None, VersionedInode] | None = None
        if file is None or file.deferred_create is None:
            if (seen := await self._fetch_inode_for_open(node, flags, pid)) is not None:
                result = None, seen
            else:
                result = await self._fetch_for_open(node, flags, pid, with_data=not truncates)
            file = self._open_file(node, *result[1])
            if result[0] is None:
                file.defer_first_span()
        file.n_open += 1  # a concurrent RELEASE must not drop the file
        try:
            if result is not None:
                await file.catch_up(result[1], None if truncates else result[0])
                file.is_lost = False
                if node.access.holds.n_removal_reports != n_removal_reports:
                    await self._check_not_removed(file)
            if truncates:
                await truncate(self._state, node, 0, time.time_ns())
            elif not flags & os.O_TRUNC:  # with it, the kernel blocks the writeback that a drop may need
                await self._state.page_drops.wait(node.id)
            if self._state.needs_new_id(file, kernel_id):
                refuse(errno.ESTALE)  # the kernel repeats the lookup, which gives this caller its own pages
        except BaseException:
            if file.n_open == 1 and file.is_clean:
                with suppress(OSError, BlockStoreError):  # a hold that stays expires
                    await self._state.close_file(file)
            raise
        finally:
            file.n_open -= 1
        if not self._state.seconds(node.access):
            self._state.invalidate_attributes(node.id)
        return self._finish_open(node, file, flags, kernel_id)

    async def _check_not_removed(self, file: OpenFile[FuseNode]) -> None:
        """Hold a file that was removed while it was being opened, or raise ESTALE if it is too late."""
        node = file.node
        if rules.is_read_in_parts(file.inode) and (
            await node.access.find(node) is None or not await file.fetch_keeps_spans()
        ):
            refuse(errno.ESTALE)

    async def _fetch_inode_for_open(self, node: FuseNode, flags: int, pid: int) -> VersionedInode | None:
        """Return the current inode if the file should be opened without its data, and otherwise None.

        Only a mounted snapshot trusts its cache. A live file may have changed (invariant 16), and nothing
        else would notice that a snapshot under `.snapshots` was deleted.
        """
        known = node.access.find_cached_inode(node.storage_key)
        if self._state.access.at and known and is_stored_at(known.inode, node.ino, node.storage_key):
            return known
        if not _is_cached_read(flags) or node.cached is None or node.cached != node.read_stamp:
            return None
        if known is not None and not node.access.at and known.inode.size <= TINY_FILE_BYTES:
            return None
        if known is not None and content_stamp(known.inode) != node.cached:
            return None
        _, seen = await self._fetch_for_open(node, flags, pid, with_data=False)
        return seen if content_stamp(seen.inode) == node.cached else None

    async def _fetch_for_open(
        self, node: FuseNode, flags: int, pid: int, *, with_data: bool
    ) -> tuple[FetchedVersion, VersionedInode]:
        """Fetch the file's current version, or raise ESTALE to make the kernel repeat the lookup."""
        await node.access.wait_until_stored(node.storage_key)
        result, is_live = None, not node.access.at
        if flags & os.O_ACCMODE == os.O_RDONLY and is_live:
            result = await self._state.small_files.find(node, with_data=with_data)
        result = result or await node.access.find(node, (0, SPAN_BYTES if with_data else 0))
        if result is None:
            refuse(errno.ESTALE)
        if is_live:
            await self._state.cached_lookups.verify(pid, node.ino, node.storage_key)
        return result

    def _finish_open(self, node: FuseNode, file: OpenFile[FuseNode], flags: int, kernel_id: int) -> bytes:
        """Create a handle, choose how the kernel may cache the file, and return the OPEN reply."""
        file.n_open += 1
        mode = 0
        if flags & os.O_APPEND and flags & os.O_ACCMODE != os.O_RDONLY:
            mode = p.OPEN_DIRECT_IO  # the kernel's cached file size may be stale
        elif self._state.has_outdated_reader(file, kernel_id):
            mode = p.OPEN_DIRECT_IO  # only with `--alone`, where the pages stay with that reader
        elif not self._state.lost_writes.is_stale(node) and (
            node.access.at
            or (self._state.is_alone and (self._state.export is None or node.cached is not None))
            or (node.cached == content_stamp(file.inode) and not file.has_stale_pages)
        ):
            mode = p.OPEN_KEEP_CACHE
        else:
            file.kernel_generation = file.generation  # the kernel drops its cached pages
        if self._state.access.at:
            mode |= p.OPEN_NO_FLUSH  # there is nothing to store, and the kernel handles the locks
        node.cached = content_stamp(file.inode)
        if _is_cached_read(flags):
            node.read_stamp = node.cached
        handle = FuseFileHandle(node, file, flags, kernel_id)
        if node.earlier_ids:
            file.has_diverging_pages |= handle.is_writable or bool(self._state.find_writers(file))
            if mode != p.OPEN_KEEP_CACHE:
                file.generation += 1  # the kernel drops only the pages of this ID
        # The NFS server shares one handle between clients, and keeps it after they have closed the file.
        if not (flags & os.O_WRONLY or node.access.at or self._state.export is not None):
            handle.pin_content()
        return p.OPEN_OUT.pack(self._state.add_handle(handle), mode, 0)

    async def _create(self, r: FuseRequest) -> bytes:
        """Handle CREATE by creating and opening a file, deferring the commit if possible."""
        flags, mode, _, _ = p.CREATE_IN.unpack_from(r.body)
        [name] = p.parse_names(r.body, p.CREATE_IN.size)
        mode = stat.S_IFREG | (mode & 0o7777)
        flags = await self._choose_flags(r.pid, flags, name)
        is_overwrite = flags & os.O_TRUNC and not flags & (os.O_EXCL | os.O_APPEND)
        is_continued = not flags & (os.O_TRUNC | os.O_EXCL)
        may_defer = self._state.is_alone or self._state.access.leases.is_leased(r.node)
        may_defer &= name != SNAPSHOTS  # a lookup of this name recalls no lease
        # Only a stored file can inherit the mark of a missing one, because the checks fetch its entry.
        if may_defer and not (is_continued and self._state.incomplete.missing):
            may_exist = bool(is_overwrite) and self._state.is_alone
            created = await self._create_deferred(r, name, mode, flags, may_exist=may_exist)
            if created is not None:
                return created
        for _ in range(CREATE_ATTEMPTS_MAX):
            try:
                return await self._create_stored(r, name, mode, flags, is_continued=is_continued)
            except FileExistsError:
                if flags & os.O_EXCL:
                    raise
                if (opened := await self._open_existing(r, name, flags)) is not None:
                    return opened
        return refuse(errno.ESTALE)

    async def _create_stored(
        self, r: FuseRequest, name: bytes, mode: int, flags: int, *, is_continued: bool
    ) -> bytes:
        self._state.writable(r.node)
        number = await allocate_number(self._state.tree, TIMEOUT_SECONDS)
        with self._state.tree.names.writers.opening(number, is_writer=bool(flags & os.O_ACCMODE)):
            node, inode, sequence = await self._names.create_node(
                r, name, mode, is_continued=is_continued, number=number
            )
            file = self._open_file(node, inode, sequence)
            return p.encode_entry(inode, node.id, 0) + self._finish_open(node, file, flags, node.id)

    async def _open_existing(self, r: FuseRequest, name: bytes, flags: int) -> bytes | None:
        """Reply to CREATE with the file that another client created first, or return None if it is gone.

        The kernel does not check the permissions of a created file. If that matters, ESTALE makes it repeat
        the lookup, which it does only once.
        """
        access, nodes = self._state.access, self._state.nodes
        if (entry := await access.fetch_entry(r.node, name)) is None:
            return None
        if not _is_surely_permitted(entry.inode, r.uid, r.gid, flags):
            refuse(errno.ESTALE)
        node = nodes.note(access, entry.inode, entry.storage_key)
        kernel_id = self._state.choose_lookup_id(node)
        try:
            self._state.cached_lookups.forget(r.pid, node.ino)
            opened = await self._open_node(node, flags, r.pid, kernel_id)
        except BaseException as error:
            nodes.forget(kernel_id, 1)
            if isinstance(error, OSError) and error.errno == errno.ESTALE:
                return None
            raise
        assert node.file is not None
        return p.encode_entry(node.file.inode, node.id, 0, lookup_id=kernel_id) + opened

    async def _create_deferred(
        self, r: FuseRequest, name: bytes, mode: int, flags: int, *, may_exist: bool
    ) -> bytes | None:
        """Create a file locally, and defer its creation at the owner until it is flushed.

        The name and the content then take one change instead of two. With `may_exist`, a file of the same
        name that an API client creates meanwhile receives the content. Return None unless this mount is still
        the only one that can add the name.
        """
        parent, access = self._state.writable(r.node), self._state.access
        number = await allocate_number(self._state.tree, TIMEOUT_SECONDS)
        spot = await access.resolve(parent.ino, name, refresh=False, is_new=True)
        inode = rules.new_inode(spot, PosixUser(r.uid, r.gid), number, mode, time.time_ns(), p.parse_umask(r))
        if not (self._state.is_alone or access.leases.is_leased(parent.ino)):
            return None
        access.leases.use(parent.ino, access.now())
        node = self._state.nodes.note(access, inode, spot.key)
        file = self._open_file(node, inode, 0)
        file.dirty_since = access.now()
        guards = access.guards if flags & os.O_EXCL else []

        async def be_born(inode: Inode, content: bytes, *, is_refused: bool = False) -> tuple[Inode, int]:
            created = [inode]

            async def judge(refresh: bool) -> TreeTransaction:
                spot = await access.resolve(parent.ino, name, refresh=refresh, is_new=True)
                # If this mount was suspended and lost its lock, other clients may have created and removed
                # the name. Check after the last await, during which another request may have reacquired the
                # lock.
                if guards and access.guards is not guards:
                    raise OSError(errno.EIO, "The mount's lock expired before the new file was stored.")
                if spot.inode is None:
                    created[0] = inode
                    return rules.create(spot, rules.SUPERUSER, inode, content, time.time_ns())
                if not may_exist and spot.inode.ino != number:
                    self._state.deferred.pop((parent.ino, name), None)  # another file has taken the name
                    refuse(errno.EEXIST)
                if is_refused and spot.inode.ino != number:
                    refuse(errno.EEXIST)
                if spot.inode.is_directory:
                    refuse(errno.EISDIR)
                existing = spot.inode
                created[0] = existing._replace(
                    size=len(content), mtime=inode.mtime, writes=existing.writes + 1, data=inode.data,
                    has_blocks=False,
                )  # fmt: skip
                change = TreeTransaction(orphans=[existing] if existing.has_parts else [])
                change.put(spot.inode_key, created[0], content, spot.version)
                node.ino, node.storage_key = existing.ino, spot.inode_key
                return change

            sequence = await access.change(judge, lambda: file.guards, may_batch=not is_refused)
            self._state.deferred.pop((parent.ino, name), None)
            self._state.invalidate_attributes(parent.id)
            return created[0], sequence

        file.deferred_create = be_born
        self._state.incomplete.note_name_used(spot.key)
        self._state.deferred[parent.ino, name] = file
        return p.encode_entry(inode, node.id, 0) + self._finish_open(node, file, flags, node.id)

    async def _read(self, r: FuseRequest) -> Reply:
        """Handle READ, or fail if another client has replaced or truncated what the kernel expects."""
        number, start, n_bytes, read_flags, *_ = p.READ_IN.unpack_from(r.body)
        handle = self._state.handle(number)
        await handle.file.recover()
        file, end = handle.file, min(start + n_bytes, handle.file.inode.size)
        if self._state.would_mix_versions(handle, read_flags):
            refuse(errno.ESTALE)
        generation = file.generation
        reply = await self._read_handle(handle, start, n_bytes)
        if self._state.would_mix_versions(handle, read_flags):
            refuse(errno.ESTALE)
        if file.inode.size < end and file.generation != generation and not handle.flags & os.O_DIRECT:
            # After the notice of that change, the kernel would pad a short reply and keep its old size.
            refuse(errno.ESTALE)
        return reply

    async def _read_handle(self, handle: FuseFileHandle, start: int, n_bytes: int) -> Reply:
        """Read a range, using prefetched data unless the handle has `O_DIRECT`."""
        file, end = handle.file, min(start + n_bytes, handle.file.inode.size)
        if handle.flags & os.O_DIRECT or file.inode.size <= SPAN_BYTES:
            return await file.read(start, n_bytes)
        with self._state.read_ahead.reading(file, start):
            version = await self._state.read_ahead.wait(file, start, end)
            data = self._read_ahead(file, start, end, version)
            return await file.read(start, n_bytes) if data is None else data

    async def _write(self, r: FuseRequest) -> bytes:
        """Handle WRITE. If it comes from a memory mapping, no caller receives its error."""
        number, start, n_bytes, write_flags, *_ = p.WRITE_IN.unpack_from(r.body)
        file = self._state.handle(number).file
        try:
            self._state.check_not_demoted()
            return await self._accept_write(r)
        except (OSError, BlockStoreError) as error:
            if write_flags & p.WRITE_CACHE:
                self._state.note_lost_pages(file, start, n_bytes, error)
            raise

    async def _accept_write(self, r: FuseRequest) -> bytes:
        """Buffer the data of a WRITE, and store it for a synchronous handle or near the quota."""
        number, start, n_bytes, _, _, flags, _ = p.WRITE_IN.unpack_from(r.body)
        file, data = self._state.handle(number).file, r.body[p.WRITE_IN.size :]
        flags |= self._state.handle(number).flags & SYNC_FLAGS
        await file.recover()
        if self._is_buffer_full(file):
            await self._free_buffer(file)
        appends = bool(flags & os.O_APPEND)
        if await make_room(self._state, file, file.inode.size if appends else start, n_bytes):
            async with file.changing(by_appending=appends):
                self._put(file, start, data, appends=appends)
        else:
            await file.write_through(lambda: self._put(file, start, data, appends=appends))
        if not appends:
            self._state.incomplete.note_overwrite(file.node.ino, start, start + n_bytes)
        if flags & SYNC_FLAGS:
            await file.flush()
            await self._state.access.sync()
        return p.WRITE_OUT.pack(n_bytes, 0)

    async def _free_buffer(self, file: OpenFile[FuseNode]) -> None:
        """Flush buffered writes so that `file` can accept more.

        A failure to flush a different file is not reported to this writer, unless the store is unreachable.
        """
        largest = max(self._state.files, key=lambda other_file: other_file.n_dirty_bytes)
        if largest is not file:
            try:
                await largest.flush()
            except (OSError, BlockStoreError) as error:
                if isinstance(error, UNREACHABLE_ERRORS):
                    raise
        if self._is_buffer_full(file):
            await file.flush()

    async def _flush(self, r: FuseRequest) -> bytes:
        """Store a file's buffered writes, and on FLUSH release the process's locks."""
        [number] = p.HANDLE_IN.unpack_from(r.body)
        if number not in self._state.handles:  # the caller was killed, and RELEASE has overtaken this task
            refuse(errno.EINTR)
        handle = self._state.handle(number)
        file = handle.file
        # An unlinked file ends with the mount, so it is worth storing only for a server's successor.
        is_for_successor = r.op == FuseOp.FSYNC and self._state.export is not None
        must_store = is_for_successor or not file.node.storage_key.startswith(b"g")
        will_commit = must_store and not file.is_clean and not file.busy.locked()
        if must_store and (not file.is_clean or file.busy.locked()):
            try:
                await file.flush()
            except (OSError, BlockStoreError) as error:
                if handle.is_writable:
                    file.reported_error = error
                    if r.op == FuseOp.FSYNC:
                        file.fsync_error = error
                    if isinstance(error, NoSpace):  # as on a local disk, leave a name that can be removed
                        with suppress(OSError, BlockStoreError):
                            await file.create_empty()
                self._state.invalidate_attributes(file.node.id)  # RELEASE may change the size
                raise
            is_cache_valid = file.inode.size <= SPAN_BYTES and not file.has_stale_pages
            file.node.cached = content_stamp(file.inode) if is_cache_valid else None
        if r.op == FuseOp.FLUSH:
            await self._locks.release_process_locks(file.node, p.FLUSH_IN.unpack_from(r.body)[3])
        else:
            await self._state.access.sync()
            await file.recover()
            if file.is_shared:
                if not will_commit:  # a commit has seen the current version
                    await file.revalidate()
                await self._state.drop_stale_pages(file)
                await self._state.page_drops.wait(file.node.id)
            handle.restart()
        if self._state.is_alone and handle.is_outdated and file.was_shortened:
            refuse(errno.ESTALE)  # `sendfile` may have ended at the new size
        if handle.error_code:
            if r.op == FuseOp.FSYNC:
                self._state.incomplete.note_reported(file.node.ino)
            raise OSError(handle.error_code, "Earlier writes to the open file were lost.")
        if r.op == FuseOp.FSYNC and not file.node.access.at:
            self._report_loss(file.node.ino)
        return b""

    def _report_loss(self, ino: int) -> None:
        """End a file's mark at an fsync, and raise EIO unless an earlier fsync has reported the loss.

        On an exported mount, the earlier fsync may have been that of another NFS client.
        """
        if (mark := self._state.incomplete.marks.get(ino)) is not None:
            self._state.incomplete.forget(ino)
            if not mark.is_reported or self._state.export is not None:
                raise OSError(errno.EIO, "Earlier writes to the file were lost.")

    async def _release(self, r: FuseRequest) -> bytes:
        """Handle RELEASE. The kernel ignores the result, so a write error goes to `LostWrites`."""
        number, *_ = p.RELEASE_IN.unpack_from(r.body)
        handle = self._state.handles.pop(number)
        try:
            return await self._release_handle(handle, number)
        finally:
            handle.end_writing()

    async def _release_handle(self, handle: FuseFileHandle, number: int) -> bytes:
        file, node, has_locks = handle.file, handle.node, self._locks.has_locks_through(number)
        file.n_open -= 1
        has_name = not node.storage_key.startswith(b"g")
        is_dirty = has_name and not file.is_clean
        if is_dirty and not file.n_open and isinstance(file.reported_error, NoSpace):
            self._state.lost_writes.mark_stale(node)  # the last close has failed, as in `release_now`
            await self._state.discard_changes(file, file.reported_error)
        elif is_dirty and (has_locks or not file.n_open or self._was_last_writer(handle)):
            try:
                await file.flush()
            except (OSError, BlockStoreError) as error:
                if isinstance(error, UNREACHABLE_ERRORS) and not has_locks:
                    return b""  # the background flush retries when the owner is back
                await self._state.discard_changes(file, error)
        await self._locks.release(number)
        if not file.n_open:  # the file was not reopened meanwhile
            await self._state.close_file(file)
        return b""

    def _was_last_writer(self, handle: FuseFileHandle) -> bool:
        return handle.is_writable and not self._state.find_writers(handle.file)
