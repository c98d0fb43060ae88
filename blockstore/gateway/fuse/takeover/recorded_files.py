"""The records of open files and of unstored changes, and the errors that follow from them after a crash.

Invariant: before a request is acknowledged, the log names every place that holds its effect only in memory,
which is a file's buffer or the queue of batched changes. A record is removed only after that place is empty.
The successor therefore treats what the log names as lost, and everything else as stored.
"""

from __future__ import annotations

import errno
import logging
from collections import defaultdict
from collections.abc import Container

import trio
from msgspec.structs import replace

from blockstore.codec.files.takeover_file import DirtyRecord, HandleRecord, LossRecord, StatusRecord
from blockstore.errors import BlockStoreError, NotFound, Unavailable
from blockstore.gateway.fuse.cache.batching import BatchFailure
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.incomplete_files import LossMark
from blockstore.gateway.fuse.state import FuseFileHandle, MountState
from blockstore.gateway.fuse.takeover.rules import must_fail
from blockstore.gateway.fuse.takeover.state_dir import TakeoverLog
from blockstore.models.tree import orphan_key

log = logging.getLogger("blockstore.fuse")

SWEEP_SECONDS = 0.2
"""How long a record may outlast changes that were stored in the background."""
CONCURRENT_REOPENS = 32
CRASH_ERROR = OSError(errno.EIO, "The mount's server died.")


class RecordedFiles:
    def __init__(self, mounted: MountState, records: TakeoverLog) -> None:
        self._state, self._records = mounted, records
        self._dirty: set[int] = set()  # the nodes that have a `DirtyRecord`
        self._needs_sweep = trio.Event()
        self.failed: dict[int, int] = {}
        """The errno of each inherited handle whose writes were lost or whose file no longer exists."""
        for loss in records.find_all(LossRecord):
            mounted.incomplete.add(loss.key[0], LossMark(loss.home, is_missing=loss.is_missing))
        mounted.incomplete.on_change = self._record_mark
        mounted.wal_indexes.on_invalid.append(self._record_invalid_database)

    # --- recording

    def record_open(self, number: int, unique: int) -> None:
        handle, indexes = self._state.handle(number), self._state.wal_indexes
        self._records.put(
            HandleRecord(
                (number,), handle.node.id, handle.node.ino, handle.flags, unique,
                database=indexes.databases.get(number, b""),
                is_database_invalid=indexes.is_invalid_handle(number),
            )
        )  # fmt: skip

    def record_release(self, number: int) -> None:
        """Forget a handle. If no call but `close` has reported its loss, unmounting will."""
        record = self._records.find(HandleRecord, number)
        if record is not None and record.has_lost_writes and not record.is_loss_reported:
            self._fail_unmount(record)
        self.failed.pop(number, None)
        self._state.wal_indexes.note_release(number)
        self._records.remove(HandleRecord, number)

    def record_report(self, number: int) -> None:
        """Record that a call through a failed handle returns its error."""
        if (record := self._records.find(HandleRecord, number)) is not None:
            self._records.put(replace(record, is_loss_reported=True))

    def record_handle_errors(self) -> None:
        """Record the errors that handles must keep reporting because mapped pages were refused."""
        for number, handle in self._state.handles.items():
            if handle.error_code and (record := self._records.find(HandleRecord, number)) is not None:
                self._records.put(replace(record, error_code=handle.error_code))

    def record_dirty(self, file: OpenFile[FuseNode]) -> None:
        """Record that a file has buffered changes. Call this before they are acknowledged."""
        if file.node.id not in self._dirty:
            self._put_dirty(file)

    def _put_dirty(self, file: OpenFile[FuseNode]) -> None:
        node = file.node
        self._dirty.add(node.id)
        self._records.put(
            DirtyRecord((node.id,), node.ino, node.storage_key, file.deferred_create is not None)
        )
        self._needs_sweep.set()

    def record_state(self, node_id: int) -> None:
        """Bring the records of the mount and of one node up to date.

        The status comes first, because a file also becomes clean if its changes are batched or discarded.
        """
        self._record_status()
        node = self._state.nodes.find_file(node_id)
        if node is not None and node.file is not None and not node.file.is_clean:
            self._put_dirty(node.file)
        elif node_id in self._dirty:
            self._dirty.remove(node_id)
            self._records.remove(DirtyRecord, node_id)

    def sweep(self) -> None:
        """Remove the records of all changes that have been stored."""
        self._record_status()
        for node_id in list(self._dirty):
            self.record_state(node_id)

    async def sweep_periodically(self) -> None:
        while True:
            await self._needs_sweep.wait()
            await trio.sleep(SWEEP_SECONDS)
            self.sweep()
            if not self._dirty and not len(self._state.access.batches.pending):
                self._needs_sweep = trio.Event()

    def _record_status(self) -> None:
        lost, batches = self._state.lost_writes, self._state.access.batches
        has_batched_changes = bool(len(batches.pending))
        path = lost.first_path.encode(errors="backslashreplace").decode()
        code, message = batches.failure or (0, "")
        self._records.put(
            StatusRecord((), lost.code, path, has_batched_changes, code, message, batches.n_skipped)
        )
        if has_batched_changes:
            self._needs_sweep.set()

    # --- losses

    def _record_mark(self, ino: int, mark: LossMark | None) -> None:
        """Record that a file is incomplete, or no longer is. The lost range is not recorded."""
        if mark is not None:
            self._records.put(LossRecord((ino,), mark.storage_key, mark.is_missing))
        else:
            self.record_state(ino)  # the change that ends the mark may be only buffered
            self._records.remove(LossRecord, ino)

    def _record_invalid_database(self, database: bytes) -> None:
        for record in self._records.find_all(HandleRecord):
            if record.database == database:
                self._records.put(replace(record, is_database_invalid=True))

    def has_lost_writes(self, number: int) -> bool:
        record = self._records.find(HandleRecord, number)
        return record is not None and record.has_lost_writes

    def _fail_unmount(self, record: HandleRecord) -> None:
        node = self._state.nodes.find_file(record.node)
        if node is None or not node.storage_key.startswith(b"g"):
            node = node or FuseNode(record.node, self._state.access, record.ino, b"")
            self._state.lost_writes.record(node, CRASH_ERROR, is_reported=False)
            self._record_status()

    # --- taking over

    async def take_over(self, unanswered: Container[int]) -> set[int]:
        """Reopen the recorded files, fail the writers of lost changes, and return the open handles.

        Every step can be repeated, because this server may be killed too.
        """
        by_node: dict[int, list[HandleRecord]] = defaultdict(list)
        for record in self._records.find_all(HandleRecord):
            if record.opened_by in unanswered:  # the kernel never got this handle
                self._records.remove(HandleRecord, *record.key)
            else:
                by_node[record.node].append(record)
        self._restore_indexes()
        self._restore_status()
        files = await self._reopen_all(
            [node_id for node_id, handles in by_node.items() if not handles[-1].is_gone]
        )
        for dirty in self._records.find_all(DirtyRecord):
            self._declare_lost(dirty, by_node.get(dirty.key[0], []), files.get(dirty.key[0]))
        losses = self._records.find_all(LossRecord)
        handles = self._records.find_all(HandleRecord)
        for record in handles:
            self._restore_handle(record, files.get(record.node))
        # Other clients may have changed open files while no server was watching.
        changing = {
            node_id for node_id in by_node if node_id not in files or not files[node_id].node.access.at
        }
        for node_id in changing | {loss.key[0] for loss in losses}:
            self._state.invalidate_attributes(node_id)
            self._state.lost_writes.mark_stale(FuseNode(node_id, self._state.access, node_id, b""))
        return {record.key[0] for record in handles}

    def _restore_indexes(self) -> None:
        indexes = self._state.wal_indexes
        for record in self._records.find_all(HandleRecord):
            if record.database:
                indexes.note_open(record.key[0], record.database, is_invalid=record.is_database_invalid)
        for database in indexes.invalid:  # the predecessor may have recorded this for only some handles
            self._record_invalid_database(database)

    def _restore_status(self) -> None:
        status = self._records.find(StatusRecord) or StatusRecord(())
        lost, batches = self._state.lost_writes, self._state.access.batches
        lost.code, lost.first_path, batches.n_skipped = status.lost_code, status.lost_path, status.n_skipped
        if status.batch_code:
            batches.failure = BatchFailure(status.batch_code, status.batch_message)
        elif status.has_batched_changes:
            log.error("batch_failed changes=unknown reason='the server died'")
            batches.failure = BatchFailure(errno.EIO, "The mount's server died before it stored all changes.")
            self._state.wal_indexes.note_unknown_loss()
        self._record_status()

    def _declare_lost(
        self, dirty: DirtyRecord, handles: list[HandleRecord], file: OpenFile[FuseNode] | None
    ) -> None:
        [node_id] = dirty.key
        self._state.wal_indexes.note_loss(dirty.home)
        is_unlinked = file is not None and file.node.storage_key.startswith(b"g")
        failing = [handle for handle in handles if must_fail(handle, is_unlinked=is_unlinked)]
        for handle in failing:
            self._records.put(replace(handle, has_lost_writes=True))
        if not is_unlinked:
            self._state.incomplete.add(dirty.ino, LossMark(dirty.home, is_missing=dirty.is_deferred))
        node = FuseNode(node_id, self._state.access, dirty.ino, dirty.home)
        self._state.lost_writes.record(node, CRASH_ERROR, is_reported=bool(failing))
        self._record_status()
        self._records.remove(DirtyRecord, node_id)

    def _restore_handle(self, record: HandleRecord, file: OpenFile[FuseNode] | None) -> None:
        [number] = record.key
        if record.has_lost_writes:
            self.failed[number] = errno.EIO
        elif file is None:
            self.failed[number] = record.error_code or errno.ESTALE
        if file is None:
            self._records.put(replace(record, is_gone=True))
        else:
            handle = self._state.handles[number] = FuseFileHandle(file.node, file, record.flags)
            handle.error_code = errno.EIO if record.has_lost_writes else record.error_code
            file.n_open += 1

    async def _reopen_all(self, node_ids: list[int]) -> dict[int, OpenFile[FuseNode]]:
        """Return the files that still exist, by node ID."""
        files: dict[int, OpenFile[FuseNode]] = {}
        errors = list[Exception]()

        async def reopen_some() -> None:
            while node_ids and not errors:
                node_id = node_ids.pop()
                try:
                    if (file := await self._reopen(node_id)) is not None:
                        files[node_id] = file
                except NotFound:
                    pass  # its snapshot was deleted
                except (OSError, BlockStoreError) as error:
                    if not isinstance(error, OSError) or error.errno != errno.ESTALE:
                        errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_REOPENS):
                nursery.start_soon(reopen_some)
        if errors:
            raise Unavailable(f"The mount could not reopen its files: {errors[0]}") from errors[0]
        return files

    async def _reopen(self, node_id: int) -> OpenFile[FuseNode] | None:
        dirty = self._records.find(DirtyRecord, node_id)
        if dirty is not None and dirty.is_deferred:  # searching for a file that was never stored takes a scan
            inodes = await self._state.access.fetch([dirty.home, orphan_key(dirty.ino)])
            if not any(seen is not None and seen.inode.ino == dirty.ino for seen in inodes):
                return None
        node = await self._state.resolve(node_id)
        result = await node.access.find(node)
        if result is None:
            return None
        node.file = OpenFile(node.access, node, *result[1])
        self._state.files.add(node.file)
        await node.access.note_storage_key(node, node.storage_key)  # It continues the predecessor's hold.
        return node.file
