"""The life cycle of a server that inherits its `/dev/fuse` descriptor: taking over, serving, handing over.

A handover is a crash that first stores everything. Both leave the same records, so a successor has one way to
start. See docs/design/takeover.md.

The kernel copies each request into a mapped file. A request that is not answered inline is added to the log
before its handler starts and before the next one is read. So every request that has been read is in one of
the two places, and one that is only in the mapped file has changed nothing but memory.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from blockstore.api.internal import resources_of
from blockstore.api.store import Store
from blockstore.codec.files.takeover_file import (
    ConnectionRecord,
    DirtyRecord,
    FileLocksRecord,
    LossRecord,
    RequestRecord,
    TakeoverRecord,
)
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound, Unavailable, UnknownFormat
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.background import MountBackgroundTasks
from blockstore.gateway.fuse.connection import FuseConnection
from blockstore.gateway.fuse.handlers.publishing import fetch_directory_names
from blockstore.gateway.fuse.interrupts import PendingFuseRequest
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.permissions import MountPermissions
from blockstore.gateway.fuse.protocol import IN_HEADER, FuseOp, FuseRequest
from blockstore.gateway.fuse.server import (
    CLEANUP_SECONDS,
    changes_lost,
    fetch_is_mirror,
    finish_mount,
    follow_space,
    start_background_tasks,
)
from blockstore.gateway.fuse.snapshot.mounted import MountedSnapshot
from blockstore.gateway.fuse.state import MountState
from blockstore.gateway.fuse.takeover.dispatcher import RecordingDispatcher
from blockstore.gateway.fuse.takeover.kernel import (
    NotifierProcess,
    is_nfs_server_running,
    is_unanswered,
    read_token,
    set_token,
)
from blockstore.gateway.fuse.takeover.recorded_files import RecordedFiles
from blockstore.gateway.fuse.takeover.recorded_locks import RecordedLocks, delete_recorded_locks
from blockstore.gateway.fuse.takeover.restarts import FINISH_SIGNAL, HANDOVER_SECONDS
from blockstore.gateway.fuse.takeover.rules import find_replay_error
from blockstore.gateway.fuse.takeover.state_dir import (
    TakeoverLog,
    map_request_buffer,
    read_records,
    unusable_state_dir,
)
from blockstore.runtime.loop.shutdown_signals import shutdown_signals
from blockstore.trees.acl_enforcement import fetch_acl_enforcement
from blockstore.trees.context import TreeContext

log = logging.getLogger("blockstore.fuse")

PATH_SEARCH_SECONDS = 2.0
"""How long a successor searches for the paths of lost files. After that, it logs inode numbers."""
CONCURRENT_FLUSHES = 16
HANDLE_BITS = 40
"""A handle's number starts with its server's generation, so that no two servers issue the same one."""


DRAIN_POLL_SECONDS = 0.002


class UnansweredRequest(NamedTuple):
    request: FuseRequest
    error_code: int  # 0 if the request can be repeated


def find_unanswered(file: int, buffer: mmap.mmap, records: TakeoverLog) -> dict[int, UnansweredRequest]:
    """Return the requests that earlier servers read and did not answer, by their unique IDs."""
    unanswered: dict[int, UnansweredRequest] = {}
    for record in records.find_all(RequestRecord):
        [unique] = record.key
        if is_unanswered(file, unique):
            body = memoryview(record.body)
            request = FuseRequest(record.op, unique, record.node, record.uid, record.gid, record.pid, body)
            unanswered[unique] = UnansweredRequest(request, find_replay_error(request))
        else:
            records.remove(RequestRecord, unique)
    length, _, unique, *_ = p.IN_HEADER.unpack_from(buffer)
    if length >= p.IN_HEADER.size and unique not in unanswered and is_unanswered(file, unique):
        unanswered[unique] = UnansweredRequest(p.parse_request(memoryview(buffer[:length])), 0)
    return unanswered


class RecordedConnection(FuseConnection):
    def __init__(
        self,
        file: int,
        operations: FuseDispatcher,
        background: MountBackgroundTasks,
        *,
        buffer: mmap.mmap,
        records: TakeoverLog,
        store_everything: Callable[[], Awaitable[None]],
    ) -> None:
        """Create the connection. A handover calls `store_everything` when no request is active."""
        super().__init__(file, operations, background)
        self._buffer, self._records, self._store_everything = buffer, records, store_everything
        self._entry_notifier, self._page_notifier = NotifierProcess(file), NotifierProcess(file)
        self._reading = trio.CancelScope()
        self._lock_waits: set[trio.CancelScope] = set()
        self.unanswered = find_unanswered(file, buffer, records)
        self.has_handed_over = False

    def hand_over(self) -> None:
        """Make `run` finish the active requests, store everything and return, leaving the tree mounted."""
        self._reading.cancel()

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            self._entry_notifier.close()
            self._page_notifier.close()

    async def _serve(self, nursery: trio.Nursery) -> None:
        while self.unanswered:
            request, error_code = self.unanswered.pop(next(iter(self.unanswered)))
            if error_code:
                self._fail(request, OSError(error_code, "The mount's server died during the request."))
            elif self._records.find(RequestRecord, request.unique) is None:
                self._dispatch(nursery, request)
            else:
                self._start(nursery, request)
        with self._reading:
            await self._read_requests(nursery, self._buffer)
            return
        await self._finish_active_requests(nursery)
        self._entry_notifier.suspend()
        self._page_notifier.suspend()
        await self._store_everything()
        self.has_handed_over = not self.has_ended()

    @property
    def _is_notifying(self) -> bool:
        return self._entry_notifier.is_busy or self._page_notifier.is_busy

    async def _finish_active_requests(self, nursery: trio.Nursery) -> None:
        """Wait for all handlers. Requests that wait for a lock stay unanswered, for the successor."""
        while self._n_tasks or self._is_notifying:
            for scope in self._lock_waits:
                scope.cancel()
            # A notification may wait for a request that has not been read yet.
            n_bytes = self._receive(self._buffer, is_busy=False) if self._is_notifying else 0
            if n_bytes > 0:
                self._dispatch(nursery, p.parse_request(memoryview(self._buffer)[:n_bytes]))
            await trio.sleep(0 if n_bytes > 0 else DRAIN_POLL_SECONDS)

    def _start(self, nursery: trio.Nursery, request: FuseRequest) -> None:
        op, unique, node, uid, gid, pid, body = request
        self._records.put(RequestRecord((unique,), op, node, uid, gid, pid, bytes(body)))
        super()._start(nursery, request)

    async def _handle(self, call: PendingFuseRequest) -> None:
        with trio.CancelScope() as scope:
            if call.request.op == FuseOp.SETLKW:
                self._lock_waits.add(scope)
            await super()._handle(call)
            self._records.remove(RequestRecord, call.request.unique)
        self._lock_waits.discard(scope)

    def invalidate_attributes(self, node: int) -> None:
        try:
            super().invalidate_attributes(node)
        except OSError as error:
            if error.errno != errno.EINVAL:  # INIT has not been answered, so the kernel has cached nothing
                raise

    async def invalidate_data(self, node: int) -> None:
        """Do not queue behind an entry's invalidation, which waits for a lock that nfsd may hold."""
        await self._page_notifier.send(p.encode_inode_invalidation(node))

    async def _send_blocking(self, messages: Iterable[Sequence[bytes | memoryview]]) -> None:
        for message in messages:
            await self._entry_notifier.send(message)


def terminate_when_closed(pipe: int) -> None:
    """Send this process SIGTERM when the other end of a pipe is closed, as it is if the keeper dies."""

    def wait() -> None:
        while os.read(pipe, 1):
            pass
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, name="lifeline", daemon=True).start()


def check_same_store(store: Store, file: int, state_dir: Path) -> None:
    """Raise InvalidRequest if the descriptor was served from another store, which may still have its tree."""
    if not (token := read_token(file)):
        return
    for record in read_records(state_dir):
        if not isinstance(record, ConnectionRecord) or record.token != token:
            continue
        if record.cluster_id != resources_of(store).cluster.cluster_id:
            raise InvalidRequest(
                "The tree was mounted from another store. Correct the store's location and the credential."
            )


async def serve_descriptor(
    store: Store,
    tree: TreeContext,
    file: int,
    state_dir: Path,
    *,
    is_read_only: bool = False,
    is_alone: bool = False,
    allow_other: bool = False,
    stored_by_fsync: bool = False,
    caches_names: bool = True,
    prefetches: bool = True,
    index_directory: Path | None = None,
    on_ready: Callable[[], None] = lambda: None,
) -> None:
    """Serve a mounted descriptor until the tree is unmounted or this server has handed over.

    The caller must hold `claim_state_dir`. SIGTERM, SIGINT and SIGHUP start a handover. One that stalls
    for `HANDOVER_SECONDS` ends the process. After `FINISH_SIGNAL`, the server also releases the tree.

    Raises:
        InvalidRequest: The descriptor was served with another state directory.
        NotFound: The tree or snapshot that the descriptor served has been replaced.
        Unavailable: Acknowledged changes could not be stored.
    """
    is_mirror = await fetch_is_mirror(tree)
    tree_enforces_acls = await fetch_acl_enforcement(tree.session, OPERATION_SECONDS)
    rng = tree.session.cluster.rng
    identity = ConnectionRecord(
        (), token=rng.getrandbits(62) + 1, cluster_id=tree.session.cluster.cluster_id,
        volume=tree.view.volume, snapshot=tree.at, is_alone=is_alone and not is_mirror,
        is_fixed=bool(tree.at or is_read_only or is_mirror), lock_owner_salt=rng.getrandbits(63) + 1,
        generation=0, tree_enforces_acls=tree_enforces_acls,
    )  # fmt: skip
    try:
        buffer = map_request_buffer(state_dir)
        identity, records = await _open_log(tree, file, state_dir, buffer, identity)
    except BlockStoreError:
        raise
    except OSError as error:
        raise unusable_state_dir(state_dir, error) from error
    snapshot = MountedSnapshot(tree, index_directory) if tree.at else None
    tree = snapshot.tree if snapshot else tree
    mounted = MountState(
        tree, is_alone=identity.is_alone, is_fixed=identity.is_fixed, stored_by_fsync=stored_by_fsync,
        export=state_dir, first_handle=identity.generation << HANDLE_BITS,
    )  # fmt: skip
    mounted.has_local_locks |= is_mirror
    mounted.caches_names, mounted.prefetches = caches_names, prefetches
    mounted.permissions = MountPermissions(allow_other, identity.tree_enforces_acls)
    if allow_other and tree_enforces_acls and not identity.tree_enforces_acls:
        log.warning("acls_not_enforced tree=%s", tree.name)
    tree.names.lock_owner_salt = identity.lock_owner_salt  # deadlock detection must recognize inherited locks
    await _DescriptorServer(store, mounted, file, buffer, records, snapshot).run(on_ready)


async def _open_log(
    tree: TreeContext, file: int, state_dir: Path, buffer: mmap.mmap, identity: ConnectionRecord
) -> tuple[ConnectionRecord, TakeoverLog]:
    """Continue the log of this connection, or start one if no server has read from the descriptor yet."""
    token, previous = read_token(file), list[TakeoverRecord]()
    try:
        previous = read_records(state_dir)
    except Corrupt, UnknownFormat:  # a power failure can damage the log of an earlier connection
        if token:
            raise
    recorded = next((record for record in previous if isinstance(record, ConnectionRecord)), None)
    is_same_tree = recorded is not None and (
        (recorded.cluster_id, recorded.volume) == (identity.cluster_id, identity.volume)
    )
    if not token:
        losses = list[TakeoverRecord]()
        if is_same_tree and not identity.is_fixed:
            await delete_recorded_locks(tree.session, previous)
            if is_nfs_server_running():  # its clients resend uncommitted writes only after it has restarted
                losses = [record for record in previous if isinstance(record, DirtyRecord | LossRecord)]
        buffer[: IN_HEADER.size] = bytes(IN_HEADER.size)
        records = TakeoverLog(state_dir, [identity, *losses])
        set_token(file, identity.token)
    elif recorded is None or recorded.token != token:
        raise InvalidRequest(
            f"The state directory {state_dir} does not hold the records of this mount. Mount the tree again."
        )
    elif not is_same_tree or recorded.snapshot != identity.snapshot:
        raise NotFound(f"the mounted version of file tree {tree.name!r}")
    else:
        identity = replace(recorded, is_fixed=recorded.is_fixed or identity.is_fixed)
        records = TakeoverLog(state_dir, previous)
    identity = replace(identity, generation=identity.generation + 1)
    records.put(identity)
    return identity, records


class _DescriptorServer:
    def __init__(
        self,
        store: Store,
        mounted: MountState,
        file: int,
        buffer: mmap.mmap,
        records: TakeoverLog,
        snapshot: MountedSnapshot | None,
    ) -> None:
        self._state, self._records, self._snapshot = mounted, records, snapshot
        self._background = MountBackgroundTasks(mounted)
        self._locks, self._files = RecordedLocks(mounted, records), RecordedFiles(mounted, records)
        operations = RecordingDispatcher(mounted, follow_space(store, mounted), self._locks, self._files)
        self._connection = RecordedConnection(
            file, operations, self._background, buffer=buffer, records=records,
            store_everything=self._store_everything,
        )  # fmt: skip
        mounted.invalidate_data = self._connection.invalidate_data
        mounted.invalidate_attributes = self._connection.invalidate_attributes
        self._failure: Exception | None = None  # raised when the server ends
        self._is_last = False

    async def run(self, on_ready: Callable[[], None]) -> None:
        if not self._state.is_fixed:
            await self._locks.mount_lock.take_over()
        with trio.move_on_after(PATH_SEARCH_SECONDS), suppress(OSError, BlockStoreError):
            storage_keys = [dirty.home for dirty in self._records.find_all(DirtyRecord)]
            await fetch_directory_names(self._state.access, storage_keys)
        await self._locks.take_over_file_locks(await self._files.take_over(self._connection.unanswered))
        with trio.open_signal_receiver(*shutdown_signals(), FINISH_SIGNAL) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals, signals)
                await self._serve(on_ready)
                if self._is_last or not self._connection.has_handed_over:
                    await self._finish()
                nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    async def _serve(self, on_ready: Callable[[], None]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._files.sweep_periodically)
            start_background_tasks(nursery, self._state, self._background, self._snapshot)
            on_ready()
            await self._connection.run()
            nursery.cancel_scope.cancel()
        self._files.sweep()

    async def _handle_signals(self, signals: AsyncIterator[int]) -> None:
        """Start a handover at the first signal, and turn it into a crash if it stalls."""
        self._is_last = await anext(signals) == FINISH_SIGNAL
        self._connection.hand_over()

        async def ignore_signals() -> None:
            async for _ in signals:
                pass

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ignore_signals)
            await self._state.access.session.wait_for_write_stall(HANDOVER_SECONDS)
            nursery.cancel_scope.cancel()
        self._files.sweep()
        log.error("handover_timed_out tree=%s", self._state.tree.name)
        os._exit(Unavailable.exit_code)

    async def _store_everything(self) -> None:
        """Store all buffers, including those of unlinked files. What remains is lost, as in a crash."""

        async def store_some() -> None:
            while files:
                try:
                    await files.pop().flush()
                except (OSError, BlockStoreError) as error:
                    self._failure = changes_lost(f"The handover could not store some writes: {error}")

        files = [file for file in self._state.files if not file.is_clean]
        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_FLUSHES):
                nursery.start_soon(store_some)
        await self._state.access.batches.drain()
        self._files.sweep()
        with trio.move_on_after(CLEANUP_SECONDS):
            await self._background.lease_driver.end()

    async def _finish(self) -> None:
        """Clean up after the tree was unmounted. The kernel drops the RELEASE requests that it still had."""
        for number in list(self._files.failed):
            self._files.record_release(number)
        try:
            await finish_mount(self._state, self._background, self._locks)
        except Unavailable as error:
            self._failure = error
        finally:
            with trio.move_on_after(CLEANUP_SECONDS), suppress(BlockStoreError):
                await self._locks.mount_lock.exit()
                await delete_recorded_locks(self._state.tree.session, self._records.find_all(FileLocksRecord))
            self._records.delete()
