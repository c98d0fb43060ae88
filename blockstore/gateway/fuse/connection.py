"""The request loop on `/dev/fuse`.

Requests that can be served from memory get their reply inline. Every other request runs in its own task.
"""

from __future__ import annotations

import errno
import logging
import os
import select
import time
from collections.abc import Iterable, Sequence
from mmap import mmap

import trio

from blockstore.gateway.fuse import protocol
from blockstore.gateway.fuse.background import MountBackgroundTasks
from blockstore.gateway.fuse.interrupts import InterruptMonitor, PendingFuseRequest
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import Reply
from blockstore.models.tree_rules import refuse

log = logging.getLogger("blockstore.fuse")

REQUESTS_PER_CHECKPOINT = 32
"""Number of requests after which the loop yields to other tasks."""
BUSY_POLL_SECONDS = 100e-6
DRAIN_SECONDS = 60.0


class FuseConnection:
    """The connection to the kernel. `file` is a mounted `/dev/fuse` descriptor, which `run` closes."""

    def __init__(self, file: int, operations: FuseDispatcher, background: MountBackgroundTasks) -> None:
        self._file, self._operations, self._background = file, operations, background
        self._n_tasks = 0
        self._callers = InterruptMonitor(
            lambda unique: self._send(protocol.encode_error(unique, errno.EINTR))
        )
        os.set_blocking(file, False)

    async def run(self) -> None:
        """Serve requests until the file system is unmounted."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._background.follow, self._invalidate_entries)
                nursery.start_soon(self._background.refresh)
                nursery.start_soon(self._background.flush_old)
                nursery.start_soon(self._background.drop_stale_pages)
                nursery.start_soon(self._operations.locks.renew)
                nursery.start_soon(self._operations.maintain)
                nursery.start_soon(self._callers.monitor)
                await self._serve(nursery)
                # Let the last closed files finish flushing.
                until = trio.current_time() + DRAIN_SECONDS
                while self._n_tasks:
                    if trio.current_time() > until and not self._background.is_storing:
                        break
                    await trio.sleep(0.01)
                nursery.cancel_scope.cancel()
        finally:
            os.close(self._file)
            self._operations.close()

    async def _serve(self, nursery: trio.Nursery) -> None:
        await self._read_requests(nursery, bytearray(protocol.REQUEST_BYTES_MAX))

    async def _read_requests(self, nursery: trio.Nursery, buffer: bytearray | mmap) -> None:
        """Read requests into `buffer` and dispatch them, until the file system is unmounted."""
        view, n_handled = memoryview(buffer), 0
        while (n_bytes := self._receive(buffer, is_busy=n_handled > 0)) >= 0:
            if n_bytes:
                self._dispatch(nursery, protocol.parse_request(view[:n_bytes]))
                n_handled += 1
                if n_handled % REQUESTS_PER_CHECKPOINT == 0:
                    await trio.lowlevel.checkpoint()
            else:
                await trio.lowlevel.wait_readable(self._file)
                n_handled = 0

    def _receive(self, buffer: bytearray | mmap, *, is_busy: bool) -> int:
        """Read one request and return its length, 0 if none is ready, or -1 after unmounting.

        A process that has just been served from memory usually sends its next request sooner than the event
        loop could complete an iteration. With `is_busy`, this method therefore polls for `BUSY_POLL_SECONDS`.
        """
        until = time.perf_counter() + BUSY_POLL_SECONDS if is_busy and not self._n_tasks else 0.0
        while True:
            try:
                return os.readv(self._file, [buffer])
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return -1
                if error.errno == errno.EAGAIN:
                    if time.perf_counter() >= until:
                        return 0
                # these mean that the request was interrupted
                elif error.errno not in (errno.ENOENT, errno.EINTR):
                    raise

    async def _send_blocking(self, messages: Iterable[Sequence[bytes | memoryview]]) -> None:
        """Send notifications in a thread, because the kernel may block them on requests for this loop."""

        def send_all() -> None:
            for message in messages:
                self._send(message)

        await trio.to_thread.run_sync(send_all, abandon_on_cancel=True)

    async def _invalidate_entries(self, names: Sequence[tuple[int, bytes]]) -> None:
        """Invalidate directory entries in the kernel's cache."""
        await self._send_blocking(protocol.encode_entry_invalidation(parent, name) for parent, name in names)

    async def invalidate_data(self, node: int) -> None:
        """Invalidate the kernel's cached pages and attributes of a file."""
        numbers = self._operations.find_kernel_ids(node)
        await self._send_blocking([protocol.encode_inode_invalidation(number) for number in numbers])

    def invalidate_attributes(self, node: int) -> None:
        """Invalidate the kernel's cached attributes of a file. This never blocks."""
        for number in self._operations.find_kernel_ids(node):
            self._send(protocol.encode_inode_invalidation(number, -1))

    def _dispatch(self, nursery: trio.Nursery, request: FuseRequest) -> None:
        """Reply to a request inline if possible, and otherwise start a task for it."""
        if request.op == FuseOp.INTERRUPT:
            self._callers.interrupt(request)
            return
        try:
            reply = self._operations.handle_now(request)
        except OSError as error:
            self._fail(request, error)
        except Exception:
            self._fail_unexpectedly(request)
        else:
            if reply is None:
                body = memoryview(bytes(request.body))  # the next request reuses the buffer
                self._start(nursery, request._replace(body=body))
            else:
                self._reply(request, reply)

    def _start(self, nursery: trio.Nursery, request: FuseRequest) -> None:
        self._n_tasks += 1
        nursery.start_soon(self._handle, self._callers.begin(request))

    async def _handle(self, call: PendingFuseRequest) -> None:
        """Run a request's handler and reply, or undo its effect if it was aborted."""
        request = call.request
        try:
            if self._operations.is_cancellable(request):
                with call.scope:
                    reply = await self._operations.respond(request)
                if call.scope.cancelled_caught:
                    refuse(errno.EINTR)
            else:
                reply = await self._operations.respond(request)
            if call.is_over:
                await self._operations.undo(request, reply)
            else:
                self._reply(request, reply)
        except OSError as error:
            if not call.is_over:
                self._fail(request, error)
        except Exception:
            self._fail_unexpectedly(request)
        finally:
            self._callers.end(call)
            self._n_tasks -= 1

    def _reply(self, request: FuseRequest, reply: Reply) -> None:
        """Send a success reply, except to FORGET requests, which take none."""
        if request.op in (FuseOp.FORGET, FuseOp.BATCH_FORGET):
            return
        parts = reply if isinstance(reply, list) else [reply]
        self._send(protocol.encode_reply(request.unique, *parts))

    def _fail(self, request: FuseRequest, error: OSError) -> None:
        self._operations.failures.record(request, error)
        self._send(protocol.encode_error(request.unique, error.errno or errno.EIO))

    def _fail_unexpectedly(self, request: FuseRequest) -> None:
        """Log an unexpected exception and fail only this request, with EIO."""
        log.exception("call_failed op=%d node=%d", request.op, request.node)
        self._send(protocol.encode_error(request.unique, errno.EIO))

    def _send(self, parts: Sequence[bytes | memoryview]) -> None:
        """Write a message to the kernel, ignoring errors for ended requests or mounts."""
        try:
            os.writev(self._file, parts)
        except OSError as error:
            # The request may no longer be pending. After unmounting, newer kernels reject notifications as
            # invalid.
            if error.errno not in (errno.ENOENT, errno.ENODEV) and not self.has_ended():
                raise

    def has_ended(self) -> bool:
        """Return True if the kernel has ended the FUSE connection."""
        poll = select.poll()
        poll.register(self._file, select.POLLERR)
        return bool(poll.poll(0))
