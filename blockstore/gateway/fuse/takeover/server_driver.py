"""The life cycle of a server that inherits its `/dev/fuse` descriptor: taking over, serving, handing over.

A handover is a crash that first stores everything. Both leave the same records, so a successor has one way to
start. See docs/design/takeover.md.
"""

from __future__ import annotations

import logging
import mmap
import os
import signal
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import trio
from msgspec.structs import replace

from blockstore.api.internal import resources_of
from blockstore.api.store import Store
from blockstore.api.trees.acl_enforcement import fetch_acl_enforcement
from blockstore.api.trees.context import TreeContext
from blockstore.codec.files.takeover_file import (
    ConnectionRecord,
    DirtyRecord,
    FileLocksRecord,
    LossRecord,
    TakeoverRecord,
)
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound, Unavailable, UnknownFormat
from blockstore.gateway.fuse.background import MountBackgroundTasks
from blockstore.gateway.fuse.permissions import MountPermissions
from blockstore.gateway.fuse.protocol import IN_HEADER
from blockstore.gateway.fuse.publishing_driver import fetch_directory_names
from blockstore.gateway.fuse.server import (
    CLEANUP_SECONDS,
    changes_lost,
    fetch_is_mirror,
    finish_mount,
    follow_space,
    start_background_tasks,
)
from blockstore.gateway.fuse.state import MountState
from blockstore.gateway.fuse.takeover.connection_driver import RecordedConnection
from blockstore.gateway.fuse.takeover.dispatcher import RecordingDispatcher
from blockstore.gateway.fuse.takeover.kernel_driver import is_nfs_server_running, read_token, set_token
from blockstore.gateway.fuse.takeover.recorded_files_driver import RecordedFiles
from blockstore.gateway.fuse.takeover.recorded_locks import RecordedLocks, delete_recorded_locks
from blockstore.gateway.fuse.takeover.restarts import FINISH_SIGNAL, HANDOVER_SECONDS
from blockstore.gateway.fuse.takeover.state_dir_driver import (
    TakeoverLog,
    map_request_buffer,
    read_records,
    unusable_state_dir,
)
from blockstore.runtime.loop.shutdown_signals import shutdown_signals

log = logging.getLogger("blockstore.fuse")

PATH_SEARCH_SECONDS = 2.0
"""How long a successor searches for the paths of lost files. After that, it logs inode numbers."""
CONCURRENT_FLUSHES = 16
HANDLE_BITS = 40
"""A handle's number starts with its server's generation, so that no two servers issue the same one."""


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
    on_ready: Callable[[], None] = lambda: None,
) -> None:
    """Serve a mounted descriptor until the tree is unmounted or this server has handed over.

    The caller must hold `claim_state_dir`. SIGTERM, SIGINT and SIGHUP start a handover. One that takes longer
    than `HANDOVER_SECONDS` ends the process. After `FINISH_SIGNAL`, the server also releases the tree.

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
    mounted = MountState(
        tree, is_alone=identity.is_alone, is_fixed=identity.is_fixed, stored_by_fsync=stored_by_fsync,
        export=state_dir, first_handle=identity.generation << HANDLE_BITS,
    )  # fmt: skip
    mounted.has_local_locks |= is_mirror
    mounted.permissions = MountPermissions(allow_other, identity.tree_enforces_acls)
    if allow_other and tree_enforces_acls and not identity.tree_enforces_acls:
        log.warning("acls_not_enforced tree=%s", tree.name)
    tree.names.lock_owner_salt = identity.lock_owner_salt  # deadlock detection must recognize inherited locks
    await _DescriptorServer(store, mounted, file, buffer, records).run(on_ready)


async def _open_log(
    tree: TreeContext, file: int, state_dir: Path, buffer: mmap.mmap, identity: ConnectionRecord
) -> tuple[ConnectionRecord, TakeoverLog]:
    """Continue the log of this connection, or start one if no server has read from the descriptor yet."""
    token, previous = read_token(file), list[TakeoverRecord]()
    try:
        previous = read_records(state_dir)
    except (Corrupt, UnknownFormat):  # a power failure can damage the log of an earlier connection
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
        self, store: Store, mounted: MountState, file: int, buffer: mmap.mmap, records: TakeoverLog
    ) -> None:
        self._state, self._records = mounted, records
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
            start_background_tasks(nursery, self._state, self._background)
            on_ready()
            await self._connection.run()
            nursery.cancel_scope.cancel()
        self._files.sweep()

    async def _handle_signals(self, signals: AsyncIterator[int]) -> None:
        """Start a handover at the first signal, and turn it into a crash if it takes too long."""
        self._is_last = await anext(signals) == FINISH_SIGNAL
        self._connection.hand_over()
        with trio.move_on_after(HANDOVER_SECONDS):
            async for _ in signals:
                pass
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
