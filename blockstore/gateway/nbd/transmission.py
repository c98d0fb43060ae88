"""The NBD transmission phase: the request loop of one connection.

One task receives requests. It serves reads inline if they need no waiting, and starts a task for every other
request. Requests in flight are completed after the client disconnects, because cancelling a write would leave
its outcome unknown.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from blockstore import errors
from blockstore.errors import BlockStoreError, NoSpace, NotFound, TakenOver
from blockstore.gateway.nbd import protocol
from blockstore.gateway.nbd.handshake import NegotiatedExport
from blockstore.gateway.nbd.memory_budget import ConnectionMemoryBudget
from blockstore.gateway.nbd.protocol import (
    BLOCK_STATUS,
    DISCONNECT,
    EINVAL,
    EIO,
    ENOSPC,
    EPERM,
    FLUSH,
    FUA,
    READ,
    REQUEST,
    TRIM,
    WRITE,
)
from blockstore.gateway.nbd.rollback import RollbackGuard
from blockstore.gateway.nbd.stream import RECEIVE_BYTES, NbdDisconnected, NbdStream
from blockstore.gateway.nbd.write_ordering import NbdWrite
from blockstore.ids import KiB, MiB
from blockstore.models.block import BLOCK_BYTES

REQUESTS_MAX: Final = 128
"""Maximum requests in flight on one connection. Linux and qemu do not send more."""
REQUESTS_PER_CHECKPOINT: Final = 32
"""Number of requests after which the loop yields to other connections."""
QUEUED_BYTES_MAX: Final = 32 * KiB
"""Queued replies are sent at this size, so that the client can process them while more are produced."""
INLINE_READ_BYTES_MAX: Final = 1 * MiB
FINISH_SECONDS: Final = 30.0

Work = Callable[[], Awaitable[Sequence[bytes | memoryview]]]

log = logging.getLogger("blockstore.nbd")


_FLAGS: Final = {
    protocol.READ: FUA | protocol.DF,
    protocol.WRITE: FUA,
    protocol.FLUSH: FUA,
    protocol.TRIM: FUA,
    protocol.WRITE_ZEROES: FUA | protocol.NO_HOLE | protocol.FAST_ZERO,
    protocol.BLOCK_STATUS: FUA | protocol.ONLY_ONE,
}
"""The supported commands and the flags that each accepts."""
_CHANGES: Final = (protocol.WRITE, protocol.TRIM, protocol.WRITE_ZEROES)

_ERROR_CODES: Final = (
    (errors.NoSpace, ENOSPC),  # qemu then pauses the guest
    (errors.PermissionDenied, EPERM),
    (errors.TakenOver, EPERM),
)
"""Every other error is EIO. ESHUTDOWN would tell the client that the server is stopping."""


HOLE_BYTES: Final = 64 * KiB
"""Reads are examined in pieces of this size. Smaller holes would save less than their chunks cost."""

_ZEROS: Final = bytes(HOLE_BYTES)


def read_reply(
    cookie: int, offset: int, data: bytes, flags: int, is_structured: bool
) -> Sequence[bytes | memoryview]:
    """Encode the reply to a read with the command flags `flags`, without copying `data`.

    Holes are found in the bytes that were read, so they need no request to the store and always match the
    data.
    """
    length = len(data)
    if is_structured and length and not flags & protocol.DF:
        if length > HOLE_BYTES:
            return _split_at_holes(cookie, offset, data)
        if not data[0] and _ZEROS.startswith(data):
            return (protocol.hole_chunk(cookie, offset, length, True),)
    return protocol.read_reply_header(cookie, offset, length, is_structured), data


def _split_at_holes(cookie: int, offset: int, data: bytes) -> list[bytes | memoryview]:
    """Encode one chunk for each run of pieces that are all zeros, and one for each run between them."""
    view, length = memoryview(data), len(data)
    pieces: list[bytes | memoryview] = []
    start, is_hole = 0, data.startswith(_ZEROS)
    for at in (*range(HOLE_BYTES, length, HOLE_BYTES), length):
        is_last = at == length
        if is_last or _ZEROS.startswith(view[at : at + HOLE_BYTES]) != is_hole:
            if is_hole:
                pieces.append(protocol.hole_chunk(cookie, offset + start, at - start, is_last))
            else:
                pieces += protocol.data_header(cookie, offset + start, at - start, is_last), view[start:at]
            start, is_hole = at, not is_hole
    return pieces


def validate_request(
    command: int, flags: int, offset: int, length: int, size: int, *, may_write: bool, has_contexts: bool
) -> tuple[int, str] | None:
    """Return the NBD error code and message for an invalid request, or None for a valid one."""
    allowed = _FLAGS.get(command)
    if allowed is None or flags & ~allowed:
        return EINVAL, f"NBD command {command} with flags {flags:#x} is not supported."
    if not may_write and command in _CHANGES:
        return EPERM, "This export is read-only."
    if offset + length > size:
        number = ENOSPC if command in (protocol.WRITE, protocol.WRITE_ZEROES) else EINVAL
        return (
            number,
            (
                f"The request for {length:,} bytes at offset {offset:,} exceeds the device size of {size:,} "
                "bytes."
            ),
        )
    if length > protocol.PAYLOAD_BYTES_MAX and command in (protocol.READ, protocol.WRITE):
        return EINVAL, "A request can transfer at most 32 MiB."
    if command == protocol.BLOCK_STATUS and not (has_contexts and length):
        return (
            EINVAL,
            (
                "Invalid request from the NBD client: a block status request needs a negotiated metadata "
                "context and a nonzero length."
            ),
        )
    return None


def to_nbd_error(error: errors.BlockStoreError) -> int:
    return next((number for kind, number in _ERROR_CODES if isinstance(error, kind)), EIO)


class NbdRequestLoop:
    def __init__(self, wire: NbdStream, budget: ConnectionMemoryBudget, negotiated: NegotiatedExport) -> None:
        self._stream, self._budget, self._negotiated, self._export = (
            wire,
            budget,
            negotiated,
            negotiated.export,
        )
        self._slots = trio.Semaphore(REQUESTS_MAX)
        self._admit = RollbackGuard(self._export, negotiated.safety_snapshots, negotiated.generation).admit
        self.client = self._export.clients.open()
        self.has_disconnected = False  # True once the client has sent NBD_CMD_DISC.

    async def serve_requests(self, receiving: trio.CancelScope) -> None:
        """Serve requests until the client disconnects or `receiving` is cancelled.

        Requests in flight are then canceled once no write has made progress for `FINISH_SECONDS`.
        """

        async def cancel_when_stalled() -> None:
            await self._export.session.wait_for_write_stall(FINISH_SECONDS)
            timer.cancel_scope.cancel()

        async with trio.open_nursery() as timer:
            async with trio.open_nursery() as nursery:
                with receiving, suppress(NbdDisconnected):
                    await self._receive_all(nursery)
                    await self._stream.flush()
                timer.start_soon(cancel_when_stalled)
            timer.cancel_scope.cancel()

    async def _receive_all(self, nursery: trio.Nursery) -> None:
        """Receive, validate and start requests until the client disconnects."""
        wire, export, negotiated = self._stream, self._export, self._negotiated
        may_write, has_contexts, is_structured = (
            negotiated.may_write,
            bool(negotiated.contexts),
            negotiated.is_structured,
        )
        n_received = 0
        while True:
            n_received += 1
            if wire.n_queued and (wire.n_buffered < REQUEST.size or wire.n_queued >= QUEUED_BYTES_MAX):
                await wire.flush()
            if not n_received % REQUESTS_PER_CHECKPOINT:
                await trio.lowlevel.checkpoint()
            magic, flags, command, cookie, offset, length = REQUEST.unpack(await wire.take(REQUEST.size))
            if magic != protocol.REQUEST_MAGIC or command == DISCONNECT:
                self.has_disconnected = magic == protocol.REQUEST_MAGIC
                return
            refused = validate_request(
                command, flags, offset, length, export.size, may_write=may_write, has_contexts=has_contexts
            )
            if refused is not None:
                await self._skip(length if command == WRITE else 0)
                wire.queue(protocol.error_reply(cookie, *refused, is_structured))
                continue
            if command == READ and length <= INLINE_READ_BYTES_MAX:
                data = export.read_now(offset, offset + length)
                if data is not None:
                    wire.queue(*read_reply(cookie, offset, data, flags, is_structured))
                    continue
            if wire.n_queued:  # starting the request may block
                await wire.flush()
            await self._begin(nursery, command, flags, cookie, offset, length)

    async def _skip(self, n_bytes: int) -> None:
        """Receive and discard `n_bytes` of payload."""
        while n_bytes:
            n_bytes -= len(await self._stream.take(min(n_bytes, RECEIVE_BYTES)))
            await trio.lowlevel.checkpoint()

    async def _begin(
        self, nursery: trio.Nursery, command: int, flags: int, cookie: int, offset: int, length: int
    ) -> None:
        """Reserve a slot and memory for a request, receive its payload, and start its task."""
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await self._slots.acquire()
        n_bytes = length if command in (READ, WRITE) else 0
        release_memory = partial(self._budget.release, n_bytes, await self._budget.acquire(n_bytes))
        try:
            data = await self._stream.take(length, is_due=True) if command == WRITE else None
        except BaseException:
            release_memory()
            raise
        work: Work
        if command == READ:
            work = partial(self._read, cookie, offset, length, flags)
        elif command == BLOCK_STATUS:
            work = partial(self._status, cookie, offset, length, bool(flags & protocol.ONLY_ONE))
        elif command == FLUSH:
            work = partial(self._flush, cookie)
        elif command == TRIM and (offset | length) % BLOCK_BYTES:
            work = partial(
                self._trim, cookie, self._export.changes.enter(offset, offset + length, None, self._admit)
            )
        else:
            self._export.clients.note_write(self.client)
            work = partial(
                self._change, cookie, self._export.changes.enter(offset, offset + length, data, self._admit)
            )
        nursery.start_soon(self._handle, cookie, work, release_memory, command == FLUSH)

    async def _handle(
        self, cookie: int, work: Work, release_memory: Callable[[], None], is_flush: bool
    ) -> None:
        """Run a request, send its reply or error, and release its memory and slot."""
        try:
            try:
                pieces = await work()
            except BlockStoreError as error:
                if isinstance(error, TakenOver) and not is_flush:  # A migrated guest may still flush.
                    self._export.clients.note_refusal()
                number = to_nbd_error(error)
                if not isinstance(error, (TakenOver, NotFound)):  # every later request would repeat it
                    log.warning("request_failed device=%s why=%r", self._export.session.name, str(error))
                pieces = [protocol.error_reply(cookie, number, str(error), self._negotiated.is_structured)]
            with suppress(NbdDisconnected):
                await self._stream.send(*pieces)
        finally:
            release_memory()
            self._slots.release()

    async def _read(self, cookie: int, offset: int, length: int, flags: int) -> Sequence[bytes | memoryview]:
        """Read a range and return the pieces of the reply."""
        data = await self._export.read(offset, offset + length)
        return read_reply(cookie, offset, data, flags, self._negotiated.is_structured)

    async def _change(self, cookie: int, change: NbdWrite) -> Sequence[bytes]:
        """Execute a write through the export's queue and return the success reply."""
        await self._export.changes.execute(change)
        return (protocol.success_reply(cookie),)

    async def _trim(self, cookie: int, change: NbdWrite) -> Sequence[bytes]:
        """Execute a trim that covers part of a block, and return the success reply.

        A full store frees the whole blocks but cannot rewrite the partial ones. NBD allows a trim to leave
        data in place, so that is not an error.
        """
        with suppress(NoSpace):
            await self._export.changes.execute(change)
        return (protocol.success_reply(cookie),)

    async def _flush(self, cookie: int) -> Sequence[bytes]:
        """Flush the export and return the success reply."""
        await self._export.flush()
        return (protocol.success_reply(cookie),)

    async def _status(self, cookie: int, offset: int, length: int, single_extent: bool) -> Sequence[bytes]:
        """Return a block status reply chunk for each negotiated metadata context."""
        contexts, chunks = self._negotiated.contexts, []
        for number, since in enumerate(contexts, 1):
            extents = await self._export.status(since, offset, offset + length, only_one=single_extent)
            is_last = number == len(contexts)
            chunks.append(
                protocol.block_status(cookie, number, extents[:1] if single_extent else extents, is_last)
            )
        return chunks
