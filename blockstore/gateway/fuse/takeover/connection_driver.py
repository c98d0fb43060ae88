"""A request loop whose unanswered requests the next server can find.

The kernel copies each request into a mapped file. A request that is not answered inline is added to the log
before its handler starts and before the next one is read. So every request that has been read is in one of
the two places, and one that is only in the mapped file has changed nothing but memory.
"""

from __future__ import annotations

import errno
import mmap
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

import trio

from blockstore.codec.files.takeover_file import RequestRecord
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.background import MountBackgroundTasks
from blockstore.gateway.fuse.connection import FuseConnection
from blockstore.gateway.fuse.interrupts import PendingFuseRequest
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.takeover.kernel_driver import NotifierProcess, is_unanswered
from blockstore.gateway.fuse.takeover.rules import find_replay_error
from blockstore.gateway.fuse.takeover.state_dir_driver import TakeoverLog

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
                self._send(p.encode_error(request.unique, error_code))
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
        self.has_handed_over = not self._has_ended()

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
