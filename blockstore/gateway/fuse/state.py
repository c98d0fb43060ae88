"""State shared by a mount's request handlers: the tree, the node table and the open files."""

from __future__ import annotations

import errno
import logging
import os
import stat
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.cached_lookups import CachedLookups
from blockstore.gateway.fuse.cache.kernel_names import KernelNames
from blockstore.gateway.fuse.cache.nodes import FuseNode, FuseNodeTable, SnapshotRoot, content_stamp
from blockstore.gateway.fuse.cache.open_file import ContentCache, OpenFile
from blockstore.gateway.fuse.cache.pending_changes import FIRST_PROVISIONAL
from blockstore.gateway.fuse.cache.read_ahead import FileReadAhead, SequentialReadDetector
from blockstore.gateway.fuse.cache.small_files import SmallFileReadAhead
from blockstore.gateway.fuse.cache.tree_access import UNREACHABLE_ERRORS, ResolvedEntry, TreeAccess
from blockstore.gateway.fuse.incomplete_files import UNKNOWN_END, IncompleteFiles, LossMark
from blockstore.gateway.fuse.lost_writes import LostWrites, find_errno
from blockstore.gateway.fuse.name_expiry import StaleEntries
from blockstore.gateway.fuse.permissions import MountPermissions
from blockstore.gateway.fuse.protocol import FuseRequest
from blockstore.gateway.fuse.snapshot.deletion_check import DeletionCheck
from blockstore.gateway.fuse.wal_indexes import WalIndexes
from blockstore.models.tree import Inode, entry_key
from blockstore.models.tree_rules import TreeTransaction, refuse
from blockstore.trees.context import TreeContext
from blockstore.trees.storage import is_stored_at

Reply = bytes | list[bytes | memoryview]
HandlerTable = dict[int, Callable[[FuseRequest], Awaitable[Reply]]]
"""A table of request handlers by opcode."""

log = logging.getLogger("blockstore.fuse")

EXPORTED_ALONE_SECONDS = 10
CLOSED_FILES_MAX = 8
ATTRIBUTE_CACHE_NANOSECONDS = 1_000_000
"""How long the kernel may cache attributes; it rounds this up to a tick of a few milliseconds.

This saves a GETATTR right after each LOOKUP. It does not apply to files with buffered changes or
replaced content, nor to the open files of an exported mount.
"""
FOREVER_SECONDS = 86_400
"""How long the kernel may cache the contents of a snapshot."""


class PageDrops:
    """The invalidations of cached pages that are on their way to the kernel.

    The kernel ignores the reply to a GETATTR that an invalidation overtakes, and uses the size that it had.
    So `open` and `fsync` wait for these invalidations, or the caller's next read could stop at an old end of
    file.
    """

    def __init__(self) -> None:
        self._nodes: dict[trio.Event, int] = {}

    @contextmanager
    def track(self, node: int) -> Generator[None]:
        """Count an invalidation of the node as running until the block exits."""
        ended = trio.Event()
        self._nodes[ended] = node
        try:
            yield
        finally:
            del self._nodes[ended]
            ended.set()

    async def wait(self, node: int) -> None:
        """Wait for the node's invalidations that are running now."""
        for ended in [event for event, number in self._nodes.items() if number == node]:
            await ended.wait()


class FuseFileHandle:
    """An open file description."""

    __slots__ = (
        "_data_number",
        "_written_ino",
        "error_code",
        "file",
        "flags",
        "has_written",
        "kernel_id",
        "node",
        "reader",
    )

    def __init__(self, node: FuseNode, file: OpenFile[FuseNode], flags: int, kernel_id: int = 0) -> None:
        self.node, self.file, self.flags = node, file, flags
        self.kernel_id = kernel_id or node.id
        """The node ID that was opened. Handles with the same one share their pages."""
        self.reader = SequentialReadDetector()
        self.has_written = False
        self.error_code = 0
        """The errno of every close and fsync after pages of a memory mapping were lost."""
        self._data_number = 0
        self._written_ino = node.ino if self.is_writable else 0  # A deferred file's number can change.
        if self._written_ino:
            node.access.tree.names.writers.begin(self._written_ino)

    def end_writing(self) -> None:
        """Let subscriptions report the file, unless it has another writer."""
        if self._written_ino:
            self.node.access.tree.names.writers.end(self._written_ino)
            self._written_ino = 0

    def pin_content(self) -> None:
        """Restrict the handle to the file's current content, so that a reader gets only one version."""
        self._data_number = self.file.data_number

    def restart(self) -> None:
        """Let a reader continue with the file's current content."""
        if self._data_number:
            self.pin_content()

    @property
    def is_outdated(self) -> bool:
        """True if the pinned content has been replaced atomically."""
        return self._data_number != 0 and self._data_number != self.file.data_number

    def check_content(self) -> None:
        """Raise ESTALE instead of continuing one version of a file with another (invariant 26)."""
        if self.is_outdated:
            refuse(errno.ESTALE)

    @property
    def is_writable(self) -> bool:
        return self.flags & os.O_ACCMODE != os.O_RDONLY


class MountState:
    def __init__(
        self,
        tree: TreeContext,
        *,
        is_alone: bool = False,
        is_fixed: bool = False,
        stored_by_fsync: bool = False,
        export: Path | None = None,
        first_handle: int = 1,
    ) -> None:
        """Create the state of a mount.

        `is_alone` means that no other client may write. `is_fixed` means that this mount is read-only, even
        if `remount` tells the kernel otherwise. `stored_by_fsync` lets small changes be stored in batches.
        `export` is the state directory of a mount whose node IDs outlive this process.
        """
        self.tree, self.is_alone, self.is_fixed = tree, is_alone, is_fixed
        self.is_demoted = False
        """Whether the owner has refused a change as read-only, and has not renewed the locks since."""
        self.export = export
        self.permissions = MountPermissions()
        self.deletion_check: DeletionCheck | None = None
        """Set if the mounted tree is a snapshot."""
        self.has_local_locks = is_alone
        """Whether the kernel handles file locks, so that they are not stored in the tree."""
        self.access = TreeAccess(tree, is_alone=is_alone, stored_by_fsync=stored_by_fsync)
        self.access.on_demotion = self.note_demotion
        self.access.batches.on_stored = self._resolve_versions
        self.nodes = _create_node_table(self.access, export)
        self.caches_names = True
        """False with `--no-name-cache`."""
        self.prefetches = True
        """False with `--kernel-read-ahead`."""
        self.kernel_names = KernelNames(self.access.inode_cache.is_own)
        self.stale_entries = StaleEntries(self.access)
        self.page_drops = PageDrops()
        self.files: set[OpenFile[FuseNode]] = set()  # open or not yet flushed
        self.closed_files = BoundedDict[int, ContentCache](CLOSED_FILES_MAX)
        """The caches of recently closed files by node ID, because programs reopen a log for each record."""
        self.lost_writes = LostWrites()
        self.incomplete = IncompleteFiles()
        self.wal_indexes = WalIndexes()
        self.read_ahead = FileReadAhead()
        self.small_files = SmallFileReadAhead(self.access)
        self.cached_lookups = CachedLookups(self.access)
        self.deferred: dict[tuple[int, bytes], OpenFile[FuseNode]] = {}
        """Files whose creation is deferred until their first flush, by directory and name."""
        self.handles: dict[int, FuseFileHandle] = {}
        self.open_directories: dict[int, int] = {}  # the inode of each handle in the live tree
        self.mounted_at_ns = time.time_ns()
        self._next_handle = first_handle
        self.invalidate_data: Callable[[int], Awaitable[None]] = _nothing
        """Invalidates the kernel's cached pages and attributes of a node."""
        self.invalidate_attributes: Callable[[int], None] = lambda node: None
        """Invalidates the kernel's cached attributes of a node.

        A process that opens or locks a file must see its current size.
        """

    def _resolve_versions(self) -> None:
        for file in self.files:
            file.resolve_version()
        if self.access.batches.failure is not None:
            self.wal_indexes.note_unknown_loss()

    def count_unstored_bytes(self) -> int:
        """Return the size of the acknowledged writes that the owner does not have yet."""
        return sum(file.n_dirty_bytes for file in self.files) + self.access.batches.pending.n_bytes

    def seconds(self, access: TreeAccess) -> int:
        """Return how long the kernel may cache entries and attributes of this view of the tree."""
        if access.at:
            return FOREVER_SECONDS
        if not self.is_alone:
            return 0
        # A successor cannot invalidate what it does not know to be cached.
        return FOREVER_SECONDS if self.export is None else EXPORTED_ALONE_SECONDS

    def may_have_moved(self, parent: FuseNode, name: bytes, inode: Inode) -> bool:
        """Return True for a directory whose entry may be outdated. A reply would make Linux move it back."""
        is_live_directory = inode.is_directory and not parent.access.at
        return is_live_directory and not self.access.find_confirmed_entry(
            entry_key(parent.ino, name), inode.ino
        )

    def grant_name(self, parent: FuseNode, name: bytes, inode: Inode, thread: int | None = None) -> float:
        """Return how long the kernel may cache a name beyond `seconds`. The reply must follow without a wait.

        Names of files are not cached, because open() must find the current file. A lookup passes its caller.
        """
        if not inode.is_directory or self.seconds(parent.access) or not self.caches_names:
            return 0
        key, access = entry_key(parent.ino, name), self.access
        if (entry := access.find_confirmed_entry(key, inode.ino)) is None:
            return 0
        version = entry.sequence if entry.sequence < FIRST_PROVISIONAL else 0
        return self.kernel_names.grant(
            key, inode.ino, version, thread, access.now(), access.inode_cache.trusted_until
        )

    def find_cached_inode(self, node: FuseNode) -> Inode | None:
        """Return a node's inode from memory, or None on a cache miss."""
        if node.is_snapshot_list:
            return snapshot_list_inode(node, self.mounted_at_ns)
        if node.removed_inode is not None:
            return node.removed_inode
        if node.file is not None:
            return None if node.file.is_lost else node.file.inode
        seen = node.access.find_cached_inode(node.storage_key)
        return (
            seen.inode if seen is not None and is_stored_at(seen.inode, node.ino, node.storage_key) else None
        )

    def attributes(self, node: FuseNode, inode: Inode) -> bytes:
        """Encode an attribute reply with the time for which the kernel may cache it."""
        file = node.file
        is_changing = file is not None and (self.export is not None or not file.is_clean or file.was_replaced)
        seconds, nanoseconds = self.seconds(node.access), 0 if is_changing else ATTRIBUTE_CACHE_NANOSECONDS
        return p.ATTRIBUTES_OUT.pack(seconds, nanoseconds, 0) + p.encode_attributes(inode, node.id)

    def is_outdated_read(self, node: FuseNode, r: FuseRequest) -> bool:
        """Return True if the reply to a GETATTR could end a reader of replaced content without an error.

        The kernel sends one for each `read` beyond its known size. `sendfile` just ends at that size.
        """
        file = node.file
        if file is None or not file.was_replaced:
            return False
        if file.was_shortened and self.needs_new_id(file, r.node):
            return True
        flags, _, number = p.GETATTR_IN.unpack_from(r.body)
        handle = self.handles.get(number) if flags & p.GETATTR_HAS_HANDLE else None
        return handle is not None and handle.is_outdated

    def has_outdated_reader(self, file: OpenFile[FuseNode], kernel_id: int) -> bool:
        """Return True if a reader of the file's earlier content uses the pages of this node ID."""
        return file.was_replaced and any(
            handle.kernel_id == kernel_id and handle.is_outdated for handle in self.handles.values()
        )

    def needs_new_id(self, file: OpenFile[FuseNode], kernel_id: int) -> bool:
        """Return True if the file's current content must get another node ID.

        With `--alone` a file keeps its only ID, because the kernel holds its locks and trusts its pages.
        """
        return not self.is_alone and self.has_outdated_reader(file, kernel_id)

    def choose_lookup_id(self, node: FuseNode) -> int:
        """Return the ID for a lookup that `nodes` has just counted."""
        if node.file is not None and self.needs_new_id(node.file, node.lookup_id):
            self.nodes.renumber(node)
        return node.lookup_id

    def would_mix_versions(self, handle: FuseFileHandle, read_flags: int) -> bool:
        """Return True if a READ could continue one version of a file with another (invariant 26)."""
        if read_flags & p.READ_HAS_OWNER:  # it bypasses the page cache
            return handle.is_outdated
        return self.has_outdated_reader(handle.file, handle.kernel_id)

    def entry(
        self,
        access: TreeAccess,
        resolved: ResolvedEntry,
        via: SnapshotRoot | None = None,
        name_seconds: float = 0,
    ) -> bytes:
        """Count a kernel lookup of a directory entry and encode the reply."""
        node = self.nodes.note(access, resolved.inode, resolved.storage_key, via)
        inode, nanoseconds = resolved.inode, ATTRIBUTE_CACHE_NANOSECONDS
        if node.file is not None:
            inode, nanoseconds = inode if node.file.is_lost else node.file.inode, 0
        return p.encode_entry(
            inode, node.id, self.seconds(access), name_seconds, nanoseconds, self.choose_lookup_id(node)
        )

    async def resolve(self, number: int) -> FuseNode:
        """Return the node with an ID that a predecessor or a file handle may have kept, or raise ESTALE."""
        return await self.nodes.resolve(number)

    async def inode(self, node: FuseNode) -> Inode:
        """Return a node's inode, fetching it on a cache miss. Raise ESTALE if it no longer exists."""
        cached = self.find_cached_inode(node)
        if cached is not None:
            return cached
        result = await node.access.find(node)
        if result is None:
            refuse(errno.ESTALE)
        return result[1].inode

    async def refresh(self, node: FuseNode, *, only_if_newer: bool = False) -> None:
        """Refetch an inode and invalidate the kernel's cache, to expose other clients' writes.

        With `only_if_newer`, an open file that has seen the version meanwhile is not invalidated again.
        """
        result = await node.access.find(node)
        seen = None if result is None else result[1]
        if seen is not None and node.file is not None:
            if only_if_newer and seen.sequence <= node.file.version:
                await self.drop_stale_pages(node.file)
                return
            await node.file.catch_up(seen)
        has_stale_pages = node.file is not None and node.file.has_stale_pages
        if seen is None and node.file is not None and node.file.is_shared and node.file.relies_on_pages:
            node.cached = None  # the pages are the readers' only copy of a file that was replaced
            self.invalidate_attributes(node.id)
        elif seen is None or content_stamp(seen.inode) != node.cached or has_stale_pages:
            await self.drop_pages(node)
            node.cached = None if seen is None else content_stamp(seen.inode)
        else:
            self.invalidate_attributes(node.id)

    async def drop_pages(self, node: FuseNode) -> None:
        """Invalidate the kernel's pages and attributes of a file. The caller must not hold its lock."""
        file = node.file
        generation = 0 if file is None else file.generation
        with self.page_drops.track(node.id):
            await self.invalidate_data(node.id)
        if file is not None:
            file.kernel_generation = max(file.kernel_generation, generation)

    async def drop_stale_pages(self, file: OpenFile[FuseNode]) -> None:
        """Invalidate the kernel's pages if they lack other clients' changes that the file has seen."""
        if file.has_stale_pages:
            await self.drop_pages(file.node)

    def drop_file(self, file: OpenFile[FuseNode]) -> None:
        """Drop the state of a file that is closed and has nothing left to flush."""
        if file.node.file is file:
            file.node.file = None
            if file.has_stale_pages:
                file.node.cached = None
            if not file.node.access.at:  # a snapshot can have a file with the same number
                self.tree.names.orphans.pop(file.node.ino, None)
                if (cache := file.save_cache()) is not None:
                    self.closed_files.keep(file.node.id, cache)
        if file.deferred_create is not None:  # the file will never be created
            self.deferred = {key: deferred for key, deferred in self.deferred.items() if deferred is not file}
        self.files.discard(file)
        self.read_ahead.drop(file)
        self.nodes.drop_if_unused(file.node)

    async def close_file(self, file: OpenFile[FuseNode]) -> None:
        """Drop a file as `drop_file` does, and release its hold if it has been unlinked meanwhile."""
        node = file.node
        may_hold = node.access.holds.may_hold(node)
        self.drop_file(file)
        if may_hold:
            await node.access.holds.release(node.ino, node)

    def find_writers(self, file: OpenFile[FuseNode]) -> list[FuseFileHandle]:
        """Return the handles through which a file is open for writing."""
        return [
            handle
            for handle in self.handles.values()
            if isinstance(handle, FuseFileHandle) and handle.file is file and handle.is_writable
        ]

    def note_lost_pages(self, file: OpenFile[FuseNode], start: int, n_bytes: int, error: Exception) -> None:
        """Record that the kernel could not write back pages of a memory mapping.

        The kernel does not try again, and tells only the next close, which may be that of a duplicate.
        """
        self.incomplete.add(file.node.ino, LossMark(file.node.storage_key, start, start + n_bytes))
        self.wal_indexes.note_loss(file.node.storage_key)
        writers = self.find_writers(file)
        if not writers or not all(handle.error_code for handle in writers):
            self.lost_writes.record(file.node, error, is_reported=False)
        for handle in writers:
            handle.error_code = find_errno(error)
        self.lost_writes.mark_stale(file.node)

    def mark_incomplete(self, file: OpenFile[FuseNode]) -> None:
        """Mark a file whose buffered changes are about to be discarded."""
        node, is_missing = file.node, file.deferred_create is not None
        self.wal_indexes.note_loss(node.storage_key)
        start, end = (None if is_missing else file.changed_range) or (0, UNKNOWN_END)
        is_reported = file.reported_error is not None and file.fsync_error is not None
        self.incomplete.add(node.ino, LossMark(node.storage_key, start, end, is_missing, is_reported))
        if is_missing and is_reported:  # its writer knows, and has no file to remove
            self.incomplete.forget_storage_key(node.ino)

    async def discard_changes(self, file: OpenFile[FuseNode], error: Exception) -> None:
        """Discard the buffered writes that `error` kept from being stored, and the kernel's cached pages.

        The writer or `blockstore umount` gets an error for these writes, so they must not be stored later.
        """
        self.lost_writes.record(file.node, error, is_reported=file.reported_error is not None)
        await file.discard_changes(lambda: self.mark_incomplete(file))
        file.node.cached = None
        await self.invalidate_data(file.node.id)

    async def settle(self, file: OpenFile[FuseNode]) -> None:
        """Ensure that the file exists at the owner, and try to flush its writes.

        Errors are left for close() to report, unless the file could not be created or the store is
        unreachable.
        """
        try:
            await file.flush()
        except (OSError, BlockStoreError) as error:
            if file.deferred_create is not None or isinstance(error, UNREACHABLE_ERRORS):
                raise

    def deferred_in(self, directory: int) -> dict[bytes, OpenFile[FuseNode]]:
        """Return the files in a directory whose creation is deferred, by name."""
        return {name: file for (ino, name), file in self.deferred.items() if ino == directory}

    @asynccontextmanager
    async def hold_deferred(self, directory: int, name: bytes) -> AsyncGenerator[OpenFile[FuseNode] | None]:
        """Yield the deferred file of this name, or None, and prevent its creation during the block."""
        file = self.deferred.get((directory, name))
        if file is None:
            yield None
            return
        async with file.busy:  # blocks a concurrent flush
            yield file if self.deferred.get((directory, name)) is file else None

    def unlink_deferred(self, file: OpenFile[FuseNode]) -> None:
        """Unlink a file whose creation is deferred. Call this inside `hold_deferred`.

        Open handles remain usable. The file reaches the owner only if it outgrows the write buffer.
        """
        access, node, ino = self.access, file.node, file.node.ino
        self.deferred = {key: deferred for key, deferred in self.deferred.items() if deferred is not file}
        self.nodes.mark_unlinked(ino)
        file.inode = file.inode._replace(links=0)

        async def be_born(inode: Inode, content: bytes, *, is_refused: bool = False) -> tuple[Inode, int]:
            async def judge(refresh: bool) -> TreeTransaction:
                change = TreeTransaction(open_orphan=inode)
                change.put(node.storage_key, inode, content)
                return change

            return inode, await access.change(judge)

        file.deferred_create = be_born
        if not file.n_open:  # the owner was unreachable when it was closed
            self.drop_file(file)

    def note_demotion(self) -> None:
        """Make the mount read-only, because the tree is no longer the primary."""
        if not self.is_fixed and not self.is_demoted:
            log.warning("became_read_only tree=%s", self.tree.name)
        self.is_demoted = True

    def note_promotion(self) -> None:
        """Accept changes again, because the owner has renewed the mount's lock."""
        log.warning("became_writable tree=%s", self.tree.name)
        self.is_demoted = False

    def check_not_demoted(self) -> None:
        """Raise EROFS if a change to an open file could not be stored."""
        if self.is_demoted:
            refuse(errno.EROFS)

    def writable(self, number: int) -> FuseNode:
        """Return the node with this ID, or raise EROFS if it is read-only."""
        node = self.nodes.find(number)
        if self.is_fixed or self.is_demoted or node.access.at or node.is_snapshot_list:
            refuse(errno.EROFS)
        self.access.batches.check()
        return node

    def allocate_handle_number(self) -> int:
        """Return an unused number for the handle of an open file or directory."""
        self._next_handle += 1
        return self._next_handle - 1

    def add_handle(self, handle: FuseFileHandle) -> int:
        """Register an open file and return its new handle number."""
        number = self.allocate_handle_number()
        self.handles[number] = handle
        return number

    def handle(self, number: int) -> FuseFileHandle:
        """Return the open file handle with this number."""
        handle = self.handles[number]
        assert isinstance(handle, FuseFileHandle)
        return handle


def _create_node_table(access: TreeAccess, export: Path | None) -> FuseNodeTable:
    if export is None:
        return FuseNodeTable(access)
    from blockstore.gateway.fuse.export.nodes import ExportedNodeTable  # imports SQLite

    return ExportedNodeTable(access, export)


async def _nothing(node: int) -> None:
    pass


def snapshot_list_inode(node: FuseNode, began: int) -> Inode:
    """Return the synthetic inode of a `.snapshots` directory."""
    began -= 86_400 * 10**9  # rsync asks for a real one by setting its time, but only if that differs
    return Inode(node.id, stat.S_IFDIR | 0o555, links=2, mtime=began, ctime=began, atime=began)
