"""Write-back buffering for an open file: unflushed writes on top of the owner's version.

Data and attributes are flushed on close and sync, when the buffer is large, and after a few seconds. A small
file is rewritten in one change. For a larger file only the written ranges are stored, so several mounts can
write to one file. Concurrent writes of other clients survive, except where they overlap this mount's.
Appended data goes after whatever other clients have appended by then, so its offset is provisional until it
is flushed. A change of size or a hole is buffered only if no other mount can write to the file.

A flush holds the lock `busy`, and modifications wait for it.
"""

from __future__ import annotations

import errno
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.retry import ConflictRetry
from blockstore.errors import NoSpace, PermissionDenied, PreconditionFailed, QuotaExceeded, Unavailable
from blockstore.gateway.fuse.cache.dirty_ranges import DirtyRanges
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.gateway.fuse.cache.pending_changes import FIRST_PROVISIONAL
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, Guard, InodeHandle, TreeAccess
from blockstore.ids import MiB
from blockstore.models.tree import BLOCK_BYTES, SPAN_BYTES, Inode, decode_inode, span_key
from blockstore.models.tree_blocks import DENSE, InodeLocation, put_span, without_suid
from blockstore.models.tree_rules import TreeTransaction, refuse
from blockstore.trees.content.reading import read_spans
from blockstore.trees.content.writing import (
    FileWriteCache,
    OpenFileLocation,
    decode_head,
    extend_file,
    punch_hole,
    truncate_file,
    write_runs,
)
from blockstore.trees.context import ensure_upgraded
from blockstore.trees.orphans import fetch_keeps_spans
from blockstore.trees.storage import LOOKUP_ATTEMPTS_MAX, check_size, fetch_values, is_stored_at

APPENDED_BYTES_MAX = 4 * MiB
"""Limit on buffered appends. They are stored in one change, so that no record is split."""


class BufferedAppend(NamedTuple):
    start: int  # the offset if no other client appends
    tried: tuple[int, int] | None = None
    """The size and mtime that the file has if the last attempt succeeded.

    After an interrupted attempt, this shows whether the data was stored.
    """


class ContentCache(NamedTuple):
    """What a closed file has cached about one stored version."""

    version: int
    first_span: bytes | None
    writer: FileWriteCache


class DeferredCreate(Protocol):
    async def __call__(self, inode: Inode, content: bytes, *, is_refused: bool = False) -> tuple[Inode, int]:
        """Create the file with its first MiB, and return the inode and its version.

        `is_refused` means that the real content did not fit. The change must then not replace another
        file's content, and must not be batched, because it may be refused too.
        """
        ...


class OpenFile[NodeT: InodeHandle]:
    def __init__(self, access: TreeAccess, node: NodeT, inode: Inode, version: int) -> None:
        self._access, self._session, self.node = access, access.session, node
        self.n_open = 0
        self.busy = trio.Lock()
        self.dirty_since = float("inf")
        self.inode = inode
        """The inode as local processes see it, including buffered changes."""
        self._stored, self._version = inode, version  # last known state at the owner
        self._first_data_number = inode.data
        self._replaced_bytes_max = 0
        self._first_span: bytes | None = None  # the first MiB of that version
        self._unfetched_version: FetchedVersion | None = None  # its location, if not fetched yet
        self._first_read: trio.Lock | None = None  # set while the first MiB is left to the first read
        self._dirty = DirtyRanges()
        self._writer = FileWriteCache()
        self._appended: BufferedAppend | None = None  # if set, `_dirty` holds only appended data
        self.generation = 0
        """Increases whenever the content changes in a way that the kernel has not seen."""
        self.kernel_generation = 0
        """The generation at which the kernel last dropped its pages."""
        self.has_diverging_pages = False
        """Whether the file has had a writer and several node IDs, whose pages lack each other's writes."""
        self._truncated_to: int | None = None  # smallest truncation size since the last flush
        self._size: int | None = None  # required size after an explicit truncation
        self._attributes: dict[str, Any] = {}  # attributes set since the last flush
        self.deferred_create: DeferredCreate | None = None
        """Set while the file's creation is deferred."""
        self.reported_error: Exception | None = None
        """The error that a writer's close or fsync got, unless the file was written or stored since."""
        self.fsync_error: Exception | None = None
        """The last error that a writer's fsync got. It is current only while `reported_error` is set."""
        self.guards: list[Guard] = []
        """Conditions that make every flush depend on the locks that local processes hold on the file."""
        self._may_lack_locks = False
        self.is_lost = False
        """Whether another client may have renamed the file to an unknown name. Nothing cached is valid."""

    def save_cache(self) -> ContentCache | None:
        """Return what a later open can use of a file with blocks, which are expensive to fetch again."""
        is_stored = self.is_clean and not self.busy.locked() and 0 < self._version < FIRST_PROVISIONAL
        if not is_stored or not self._stored.has_blocks:
            return None
        return ContentCache(self._version, self._first_span, self._writer)

    def restore_cache(self, cache: ContentCache) -> None:
        """Use what an earlier open of the file has cached, if the file is unchanged."""
        if cache.version == self._version:
            self._first_span, self._writer = cache.first_span, cache.writer

    def mark_lost(self) -> None:
        """Stop serving the file from memory and from the kernel's pages, until it is found again."""
        self.is_lost, self._first_span, self._unfetched_version = True, None, None
        self.generation += 1

    async def recover(self) -> None:
        """Find a lost file, which a lookup of its new name makes possible, or raise ESTALE."""
        if self.is_lost:
            async with self.busy:
                await self.reload()
            self.is_lost = False

    # --- file operations

    @property
    def is_clean(self) -> bool:
        """True if there is nothing to flush."""
        return (
            not self._dirty and not self._attributes and self._size is None and self.deferred_create is None
        )

    @property
    def is_shared(self) -> bool:
        """True if other mounts may open and change the file."""
        is_private = self.deferred_create is not None and self.node.storage_key.startswith(b"g")
        return not (self._access.is_alone or self._access.at or is_private)

    @property
    def has_stale_pages(self) -> bool:
        """True if the kernel's pages may lack changes that this object has seen."""
        return self.kernel_generation < self.generation or self.has_diverging_pages

    @property
    def data_number(self) -> int:
        """The data number of the stored content, which changes when that is replaced atomically."""
        return self._stored.data

    @property
    def was_replaced(self) -> bool:
        """True if the content has been replaced atomically while the file was open."""
        return self._stored.data != self._first_data_number

    @property
    def was_shortened(self) -> bool:
        """True if the file is smaller than some content that has been replaced while it was open."""
        return self.inode.size < self._replaced_bytes_max

    async def fetch_keeps_spans(self) -> bool:
        """Return False if another client may be deleting the file, so that missing spans are no holes."""
        names, node = self._access.tree.names, self.node
        return await fetch_keeps_spans(self._session, names, node.storage_key, node.ino, TIMEOUT_SECONDS)

    @property
    def version(self) -> int:
        """The latest stored version that this object has seen."""
        return self._version

    @property
    def n_dirty_bytes(self) -> int:
        return self._dirty.n_bytes

    @property
    def padding_bytes_max(self) -> int:
        """An upper bound for the zeros that are stored around buffered writes into holes."""
        return min(len(self._dirty) * SPAN_BYTES, self.inode.size)

    @property
    def is_growing(self) -> bool:
        """Whether buffered writes extend the file."""
        return self.inode.size > self._stored.size and not self.is_clean

    @property
    def changed_range(self) -> tuple[int, int] | None:
        """The start and end of the bytes that buffered writes and truncations affect, if there are any."""
        bounds = [offset for start, part in self._dirty for offset in (start, start + len(part))]
        if self._size is not None:
            bounds += [self._base_bytes, self._stored.size, self.inode.size]
        return (min(bounds), max(bounds)) if bounds else None

    @property
    def _base_bytes(self) -> int:
        """The number of stored bytes that survive buffered truncations. Later bytes read as zeros."""
        return self._stored.size if self._truncated_to is None else min(self._truncated_to, self._stored.size)

    def adopt(self, seen: VersionedInode, looked: FetchedVersion | None = None) -> None:
        """Adopt an inode from the owner, unless it is older or the file has buffered changes.

        Pass `looked` if the lookup also requested the first MiB.
        """
        if self.is_clean and not self.busy.locked() and seen.sequence >= self._version:
            if seen.sequence != self._version:
                self._first_span = self._unfetched_version = None
            if self._first_span is None and looked is not None and not seen.inode.has_blocks:
                self._first_span, self._unfetched_version = (
                    looked.data,
                    looked if looked.data is None else None,
                )
            self._note_fetched(seen.inode)
            self.inode, self._version = seen.inode, seen.sequence

    async def catch_up(self, seen: VersionedInode, looked: FetchedVersion | None = None) -> None:
        """Adopt an inode from the owner unless it is older, and keep buffered changes on top of it."""
        self.adopt(seen, looked)
        if seen.sequence > self._version:
            async with self.busy:
                if seen.sequence > self._version and self.deferred_create is None:
                    self._merge(*seen)

    async def revalidate(self) -> None:
        """Catch up with the owner's current version, if the file exists there."""
        if self.deferred_create is None and (result := await self._access.find(self.node)) is not None:
            await self.catch_up(result[1])

    def _note_fetched(self, inode: Inode) -> None:
        if (inode.writes, inode.mtime) != (self._stored.writes, self._stored.mtime):
            self.generation += 1
        if inode.data != self._stored.data:
            self._replaced_bytes_max = max(self._replaced_bytes_max, self.inode.size)
            self._first_span = self._unfetched_version = None
        self._stored = inode

    def resolve_version(self) -> None:
        """Replace a provisional version whose change is no longer pending."""
        self._version = self._access.batches.pending.resolve(self.node.storage_key, self._version)

    def defer_first_span(self) -> None:
        """Make the first read within the first MiB fetch all of it, because `open` has not."""
        self._first_read = self._first_read or trio.Lock()

    @property
    def relies_on_pages(self) -> bool:
        """True for a small file whose content is not here because the kernel has it."""
        return self._first_read is not None and self.inode.size <= SPAN_BYTES and not self.has_stale_pages

    async def _fetch_first_span(self, first_read: trio.Lock) -> None:
        async with first_read:  # the kernel sends several reads concurrently
            if self._first_read is not first_read:
                return
            if (
                self._first_span is None
                and self.is_clean
                and self._stored.size
                and not self._stored.has_blocks
            ):
                expected = self._version
                version, spans = await self.fetch(0, SPAN_BYTES)
                if version == expected == self._version:
                    self._first_span = b"".join(spans)
            self._first_read = None

    def read_now(self, start: int, n_bytes: int) -> bytes | None:
        """Read from memory, or return None if the read needs I/O or must wait for a flush."""
        end = min(start + n_bytes, self.inode.size)
        if end <= start:
            return b""
        if self.busy.locked():
            return None
        base_end = min(end, self._base_bytes)
        if base_end <= start or self._dirty.covers(start, base_end):
            base = b""
        elif self._first_span is not None and base_end <= SPAN_BYTES:
            base = self._first_span[start:base_end]
        else:
            return None
        return self._dirty.overlay(base.ljust(end - start, b"\0"), start)

    async def read(self, start: int, n_bytes: int) -> bytes:
        """Read up to `n_bytes` at `start`, with unflushed writes overlaid on stored data."""
        data = self.read_now(start, n_bytes)
        if data is not None:
            return data
        if self._first_read is not None and start < SPAN_BYTES:
            await self._fetch_first_span(self._first_read)
            return await self.read(start, n_bytes)
        looked, self._unfetched_version = self._unfetched_version, None
        if looked is not None and looked.sequence == self._version and start < SPAN_BYTES:
            with suppress(PreconditionFailed):  # the file was modified since the lookup
                version = self._version
                [first] = await fetch_values(self._session, [looked], self._access.at, TIMEOUT_SECONDS)
                if version == self._version:
                    self._first_span = first
            return await self.read(start, n_bytes)
        if self.is_clean:  # reads of a clean file need no lock
            return await self._read_stored(start, min(start + n_bytes, self.inode.size))
        async with self.busy:
            end = min(start + n_bytes, self.inode.size)
            if end <= start:
                return b""
            base_end = min(end, self._base_bytes)
            base = await self._read_stored(start, base_end)
            if len(base) < base_end - start:  # another client has truncated the file
                await self.reload()
                end = max(start, min(end, self.inode.size))
                base = base[: end - start]
            return self._dirty.overlay(base.ljust(end - start, b"\0"), start)

    def may_change(self, *, by_appending: bool = False) -> bool:
        """Return True if the file can be modified without waiting for a flush."""
        return not self.busy.locked() and self._is_compatible(by_appending=by_appending)

    def _is_compatible(self, *, by_appending: bool) -> bool:
        """Return True if this kind of write can be combined with the buffered changes."""
        if not by_appending:
            return self._appended is None
        if self._appended is not None:
            return self.n_dirty_bytes < APPENDED_BYTES_MAX
        return not self._dirty and self._size is None

    @asynccontextmanager
    async def changing(self, *, by_appending: bool = False) -> AsyncGenerator[None]:
        """Lock the file for a modification, after flushing any incompatible buffered changes."""
        while True:
            async with self.busy:
                if self._is_compatible(by_appending=by_appending):
                    yield
                    return
            await self.flush()

    def append(self, data: bytes | memoryview, now: int) -> None:
        """Buffer data for wherever the file ends when it is flushed. Requires `may_change` or `changing`."""
        start = self.inode.size
        check_size(start + len(data))
        if self._appended is None:
            self._appended = BufferedAppend(start)
        self._dirty.write(start, data)
        self._note_written(start + len(data), now)

    def write(self, start: int, data: bytes | memoryview, now: int) -> None:
        """Buffer a write at offset `start`. Requires `may_change` or `changing`."""
        end = start + len(data)
        check_size(end)
        self._dirty.write(start, data)
        if self._size is not None:
            self._size = max(self._size, end)
        self._note_written(max(self.inode.size, end), now)

    def truncate(self, size: int, now: int) -> None:
        """Buffer a change of the file's size. Requires `may_change` or `changing`."""
        check_size(size)
        self._dirty.cut(size)
        self._truncated_to = size if self._truncated_to is None else min(size, self._truncated_to)
        self._size = size
        self._note_written(size, now)

    async def resize(self, size: int, now: int, *, may_shrink: bool = True) -> None:
        """Change the file's size. If the file is shared, store that change, but not the buffered writes."""
        check_size(size)
        async with self.changing():
            if not self.is_shared:
                if may_shrink or size > self.inode.size:
                    self.truncate(size, now)
            elif self.deferred_create is not None and size == self.inode.size <= SPAN_BYTES:
                self._note_written(size, now)
            elif may_shrink or size > self._stored.size:
                await self._store_size(size, now, may_shrink=may_shrink)

    async def _store_size(self, size: int, now: int, *, may_shrink: bool) -> None:
        await self._create_empty()
        await self._access.store_pending()
        store = truncate_file if may_shrink else extend_file
        await self._retry(lambda: store(self._session, self._location(), size, now, TIMEOUT_SECONDS))
        if may_shrink:
            self._dirty.cut(size)
        await self._reload_after_own_change(now)

    async def _reload_after_own_change(self, now: int) -> None:
        """Reload the file after a change that bypassed the buffer, and that the kernel knows about."""
        self._attributes.pop("mtime", None)
        # With the expected result in place, the reload counts only other clients' changes.
        self._stored = self._stored._replace(writes=self._stored.writes + 1, mtime=now)
        self.inode = self.inode._replace(writes=self._stored.writes, mtime=now, ctime=now)
        await self.reload()
        if self.is_clean:
            self.dirty_since, self.reported_error = float("inf"), None

    def _note_written(self, size: int, now: int) -> None:
        """Update the local size, times and mode after a write, and mark the file dirty."""
        self._attributes.pop("mtime", None)
        self.reported_error = self.fsync_error = None
        self.inode = self.inode._replace(size=size, mtime=now, ctime=now, mode=without_suid(self.inode.mode))
        self.dirty_since = min(self.dirty_since, self._access.now())

    def set_attributes(self, new: Inode, names: set[str]) -> None:
        """Buffer the attributes `names` of `new` for the next flush. No flush may be in progress."""
        self.inode = new
        self._attributes.update({name: getattr(new, name) for name in names})
        self.dirty_since = min(self.dirty_since, self._access.now())

    # --- flushing

    async def flush(self) -> None:
        """Store all buffered changes. They are durable and visible to other clients when this returns.

        With `--stored-by-fsync`, a new file may remain pending until `TreeAccess.store_pending`.
        """
        if self.is_clean and not self.busy.locked():
            return
        async with self.busy:
            await self._store_changes()

    async def create_empty(self) -> None:
        """Create a deferred file whose content was refused. The content stays buffered."""
        async with self.busy:
            if self.inode.size:
                await self._create_empty()

    async def _create_empty(self) -> None:
        if self.deferred_create is not None:
            created = await self.deferred_create(self.inode._replace(size=0), b"", is_refused=True)
            (self._stored, self._version), self._first_span, self.deferred_create = created, b"", None
            self._forget_stored_permissions()

    def _forget_stored_permissions(self) -> None:
        """Unbuffer the permissions that the creation stored, so that they cannot undo another mount's."""
        stored = self._stored._replace(mode=without_suid(self._stored.mode))  # as the data will leave it
        for name in ("mode", "uid", "gid"):
            if self._attributes.get(name) == getattr(stored, name):
                del self._attributes[name]

    async def write_through(self, put: Callable[[], None]) -> None:
        """Buffer a write with `put` and store it. If the store refuses it, only that write is dropped."""
        async with self.busy:
            await self._store_changes()
            put()
            try:
                await self._store_changes()
            except NoSpace, PermissionDenied:
                self._forget_changes()
                await self.reload()  # a part may have been stored
                raise

    async def _store_changes(self) -> None:
        if self.is_clean:
            return
        if self.deferred_create is not None:
            await self._begin(self.deferred_create)
            if self.is_clean:
                return
        await ensure_upgraded(self._access.tree, TIMEOUT_SECONDS)
        if self._appended is not None and self._appended.tried is not None:
            await self.reload()
            if self.is_clean:
                return
        if not self._dirty and self._size is None:
            await self._retry(self._store_attributes)
        elif self._is_small:
            await self._store_small_within_quota()
        else:
            await self._store_large()
        self.dirty_since = float("inf")

    async def discard_changes(self, note_loss: Callable[[], None]) -> None:
        """Discard buffered changes that cannot be stored. The writer must get an error for them.

        `note_loss` is called before the wait for the lock, and again for the changes made meanwhile.
        """
        note_loss()
        async with self.busy:
            if not self.is_clean:
                note_loss()
            self._forget_changes()

    def _forget_changes(self) -> None:
        self._mark_stored(self._stored, self._version, None)
        self._writer.forget()
        self.dirty_since = float("inf")

    @property
    def _is_small(self) -> bool:
        """True if a flush should rewrite the entire file in one change."""
        size = max(self.inode.size, self._stored.size)
        return size <= SPAN_BYTES and (
            self._truncated_to is not None
            or bool(self._attributes)
            or max(self._dirty.n_bytes, BLOCK_BYTES) * DENSE >= size
        )

    async def _begin(self, create: DeferredCreate) -> None:
        """Create a deferred file, with its content if that fits in 1 MiB and otherwise empty."""
        is_small = self.inode.size <= SPAN_BYTES
        content = self._dirty.overlay(bytes(self.inode.size), 0) if is_small else b""
        stored, version = await create(self.inode._replace(size=len(content)), content)
        self.deferred_create = None
        if is_small:
            self._mark_stored(stored, version, content)
            self.dirty_since = float("inf")
        else:
            self._stored, self._version, self._first_span = stored, version, b""
            self._forget_stored_permissions()

    async def _retry(self, attempt: Callable[[], Awaitable[bool]]) -> None:
        """Retry `attempt` until it succeeds, reloading the file after each conflict with another client."""
        retry = ConflictRetry(self._session.cluster, "A file", TIMEOUT_SECONDS)
        if self._may_lack_locks:  # Otherwise, every flush would upload data that cannot be committed.
            await self._check_locks()
        while True:
            try:
                if await attempt():
                    return
            except OSError as error:
                if error.errno != errno.ESTALE:  # the reload finds a file that was only renamed
                    raise
            retry.check()
            await self._check_locks()
            await retry.pause()
            await self.reload()

    async def _check_locks(self) -> None:
        """Raise if a lock on which the file's writes depend has expired."""
        self._may_lack_locks = True
        await self._access.check_guards(lambda: self.guards)
        self._may_lack_locks = False

    async def reload(self) -> None:
        """Reload the file's state from the owner. Raise ESTALE if another mount has removed the file."""
        result = await self._access.find(self.node, (0, SPAN_BYTES))
        if result is None:
            refuse(errno.ESTALE)
        looked, (inode, sequence) = result
        self._merge(inode, sequence)
        if inode.size <= SPAN_BYTES and not inode.has_blocks:
            with suppress(PreconditionFailed):  # the file was modified since the lookup
                [first] = await fetch_values(self._session, [looked], self._access.at, TIMEOUT_SECONDS)
                if sequence == self._version:
                    self._first_span = first

    def _merge(self, inode: Inode, sequence: int) -> None:
        """Put the buffered changes on top of a version from the owner."""
        self._note_fetched(inode)
        self._version, self._first_span = sequence, None
        self.inode = self.inode._replace(
            mode=without_suid(inode.mode), uid=inode.uid, gid=inode.gid, xattrs=inode.xattrs
        )._replace(**self._attributes)
        if self._dirty and inode.writes != self.inode.writes and inode.ctime != self.inode.mtime:
            # The result includes another client's writes, so it needs times that no cache has seen.
            now = time.time_ns()
            self.inode = self.inode._replace(writes=inode.writes, mtime=now, ctime=now)
        if self._appended is not None:
            self._rebase_append(self._appended)
        elif self._size is None:
            self.inode = self.inode._replace(size=max(inode.size, self._dirty.end))
        if self.is_clean:
            self.inode = inode

    def _rebase_append(self, appended: BufferedAppend) -> None:
        """Move buffered appends to the current end of the file, and drop what the last attempt stored."""
        size, [(_, part)] = self._stored.size, self._dirty
        data = bytes(part)
        if appended.tried == (size, self._stored.mtime):  # stored, but not acknowledged
            data = data[size - appended.start :]
        self._dirty, self._appended = DirtyRanges(), None
        if data:
            self._dirty.write(size, data)
            self._appended = BufferedAppend(size)
        self.inode = self.inode._replace(size=size + len(data))

    async def _store_small_within_quota(self) -> None:
        """Rewrite the file. That fills its holes, so if the quota refuses it, store only the changes."""
        try:
            await self._retry(self._store_small)
        except QuotaExceeded:
            if self._dirty and (self._truncated_to is not None or self.inode.size > self._stored.size):
                raise  # new content needs the room, and the old content must survive the refusal
            await self._store_large()

    async def _store_small(self) -> bool:
        """Try to rewrite the entire file in one change. Return False on a conflict."""
        base_bytes = self._base_bytes
        if self._first_span is None and not self._dirty.covers(0, min(base_bytes, self.inode.size)):
            await self.reload()
            base_bytes = self._base_bytes
            if self._first_span is None and base_bytes <= SPAN_BYTES:  # the file has blocks
                self._first_span = await self._read_stored(0, base_bytes)
        size = self.inode.size
        if max(size, self._stored.size) > SPAN_BYTES:  # another client has enlarged the file
            await self._store_large()
            return True
        content = self._dirty.overlay((self._first_span or b"")[:base_bytes].ljust(size, b"\0")[:size], 0)
        new = self._stored._replace(
            size=size, mtime=self.inode.mtime, ctime=self.inode.ctime, writes=self._stored.writes + 1,
            mode=without_suid(self._stored.mode),
        )._replace(**self._attributes)  # fmt: skip
        change = TreeTransaction(bounds=[*self.guards])
        if new.has_blocks:
            key = span_key(new.data, 0)
            [head] = await self._session.look_up_many([key], [(0, 0)], 0, TIMEOUT_SECONDS, 1, want_meta=True)
            put_span(change, new, 0, decode_head(0, head), content)
        change.put(self.node.storage_key, new, content, self._version)
        self._note_attempt(new)
        sequence = await self._access.try_change(change)
        if sequence:
            self._mark_stored(new, sequence, content)
        return bool(sequence)

    def _note_attempt(self, new: Inode) -> None:
        """Remember the size and mtime that the file will have if the next change succeeds."""
        if self._appended is not None:
            self._appended = self._appended._replace(tried=(new.size, new.mtime))

    async def _store_attributes(self) -> bool:
        """Commit the buffered attribute changes and return True on success."""
        change = TreeTransaction(bounds=[*self.guards])
        new = self._stored._replace(ctime=self.inode.ctime)._replace(**self._attributes)
        change.take(self.node.storage_key, self.node.storage_key, (), self._version, new)
        sequence = await self._access.try_change(change)
        if sequence:
            self._mark_stored(new, sequence, self._first_span)
        return bool(sequence)

    def _mark_stored(self, new: Inode, sequence: int, first: bytes | None) -> None:
        """Adopt `new` as the stored state and clear all buffered changes."""
        self.inode = self._stored = new
        self._version, self._first_span, self.reported_error = sequence, first, None
        self._dirty, self._attributes = DirtyRanges(), {}
        self._truncated_to = self._size = self._appended = None

    async def _store_large(self) -> None:
        """Store the truncation, the written ranges and the attributes, in that order."""
        await self._access.store_pending()
        if self._truncated_to is not None and self._truncated_to < self._stored.size:
            await self._retry(partial(self._cut, self._truncated_to))
            await self.reload()
        self._truncated_to = None
        if self._dirty:
            await self._retry(self._store_ranges)
        if self._size is not None or self._attributes:
            await self.reload()
            if self._size is not None and self._size > self._stored.size:
                await self._retry(partial(self._cut, self._size))
            if self._attributes:
                await self._retry(self._store_attributes)
                return
            await self.reload()
        self._attributes, self._size = {}, None
        self.inode = self._stored

    async def punch(self, start: int, end: int, now: int) -> None:
        """Zero the part of a range that lies within the file, and release its space.

        If the file is shared, the hole is stored, even if there is no space for the buffered writes.
        """
        async with self.changing():
            n_bytes = min(end, self.inode.size) - start
            if n_bytes <= 0:
                return
            if not self.is_shared and n_bytes <= SPAN_BYTES:
                self.write(start, bytes(n_bytes), now)
                return
            try:
                await self._store_changes()
            except NoSpace:  # close or fsync reports it
                if not self.is_shared:
                    raise
                await self._create_empty()
                await self.reload()  # a part may have been stored
            await self._access.store_pending()
            await ensure_upgraded(self._access.tree, TIMEOUT_SECONDS)
            await self._retry(partial(self._store_hole, start, end, now))
            self._dirty.zero(start, end)
            await self._reload_after_own_change(now)

    async def _store_hole(self, start: int, end: int, now: int) -> bool:
        """Try to punch a hole into the stored file. Return False on a conflict."""
        end = min(end, self._stored.size)
        return end <= start or await punch_hole(
            self._session, self._location(), start, end, now, TIMEOUT_SECONDS
        )

    def _location(self) -> OpenFileLocation:
        """Return the file's key, inode number and guards as an `OpenFileLocation`."""
        in_place = self._access.quota.is_near_limit
        guards = self._access.guards if self._access.is_alone else self.guards + self._access.node_guards
        writers = self._access.tree.names.writers
        return OpenFileLocation(self.node.storage_key, self.node.ino, "it", guards, in_place, writers=writers)

    async def _cut(self, size: int) -> bool:
        """Try to shrink or extend the stored file to `size`. Return False on a conflict."""
        return await truncate_file(self._session, self._location(), size, self.inode.mtime, TIMEOUT_SECONDS)

    async def _store_ranges(self) -> bool:
        """Try to store the written ranges. Return False on a conflict.

        As long as no other client modifies the file, its new state is known without a lookup.
        """
        writer, cache = self._writer, self._access.inode_cache
        if writer.location is None or (writer.location.key, writer.location.sequence) != (
            self.node.storage_key,
            self._version,
        ):
            writer.forget()
            writer.is_alone = writer.is_alone or self._appended is not None
            if writer.is_alone:
                writer.location = InodeLocation(self.node.storage_key, self._stored, self._version)
        self._note_attempt(self.inode)
        load, stored = cache.begin(), list[tuple[bytes, VersionedInode]]()
        try:
            if not await write_runs(
                self._session, self._location(), self._dirty, self.inode.mtime, TIMEOUT_SECONDS, writer
            ):
                return False
            if writer.location is not None:
                storage_key, inode, sequence = writer.location
                cache.note_own(sequence)
                cache.note(storage_key, sequence)
                stored.append((storage_key, VersionedInode(inode, sequence)))
        finally:
            cache.end(load, stored)
        flushed, self._dirty, self._appended = self._dirty, DirtyRanges(), None
        if writer.location is None:
            await self.reload()
            return True
        if self._first_span is not None:
            n_bytes = min(inode.size, SPAN_BYTES)
            self._first_span = flushed.overlay(self._first_span[:n_bytes].ljust(n_bytes, b"\0"), 0)
        self._stored, self._version = inode, sequence
        return True

    @staticmethod
    def extend_inode(inode: Inode, size: int) -> Inode:
        """Return `inode` as it is after a write that extends the file to `size`."""
        now = time.time_ns()
        return inode._replace(
            size=size, mtime=now, ctime=now, writes=inode.writes + 1, mode=without_suid(inode.mode)
        )

    # --- reading

    @property
    def cached_version(self) -> int | None:
        """The file's version according to the inode cache, or None on a cache miss."""
        seen = self._access.find_cached_inode(self.node.storage_key)
        return None if seen is None else seen.sequence

    async def _read_stored(self, start: int, end: int) -> bytes:
        """Fetch a byte range of the stored file, without buffered writes."""
        pieces = (await self.fetch(start, end))[1] if start < end else [b""]
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def fetch(self, start: int, end: int) -> tuple[int, list[bytes]]:
        """Fetch a byte range of the stored file, and return the file's version and the data of each span.

        The inode and the data are read at the same point in time. The data ends where the file does.
        """
        await self._access.wait_until_stored(self.node.storage_key)
        tree, cache, storage_key = self._access.tree, self._access.inode_cache, self.node.storage_key
        for _ in range(LOOKUP_ATTEMPTS_MAX):
            if start >= self._stored.size:
                return self._version, []
            load, seen = cache.begin(), list[tuple[bytes, VersionedInode]]()
            try:
                looked, data = await read_spans(
                    tree, storage_key, self._stored, start, min(end, self._stored.size), TIMEOUT_SECONDS
                )
                seen.append(
                    (storage_key, VersionedInode(decode_inode(looked.meta, "a file"), looked.sequence))
                )
            except PreconditionFailed:  # the file was replaced or modified during the read
                result = await self._access.find(self.node)
                if result is None:
                    refuse(errno.ESTALE)
                self.adopt(result[1])
                self._note_fetched(result[1].inode)
                storage_key = self.node.storage_key
                continue
            finally:
                cache.end(load, seen)
            if is_stored_at(seen[0][1].inode, self.node.ino, storage_key):
                return looked.sequence, data
            await self.reload()
            storage_key = self.node.storage_key
        if not await self.fetch_keeps_spans():
            refuse(errno.ESTALE)
        raise Unavailable("Could not read the file because other clients kept modifying it.")
