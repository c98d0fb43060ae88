"""Buffered socket I/O for one NBD connection.

Available requests are received, and queued replies are sent, with one system call and without yielding to the
event loop.
"""

from __future__ import annotations

import math
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from blockstore.ids import KiB

RECEIVE_BYTES: Final = 64 * KiB
JOINED_BYTES_MAX: Final = 64 * KiB
"""Larger pieces are sent directly instead of being copied into a combined buffer."""


class NbdDisconnected(Exception):
    """The client has disconnected or must be disconnected."""


class NbdStream:
    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.stalled_since = math.inf
        """Time at which the stream began to wait for the client to read a reply or complete a request."""
        self.n_queued = 0
        self._data, self._at = b"", 0
        self._queued: list[bytes | memoryview] = []
        self._sending = trio.Lock()

    @property
    def n_buffered(self) -> int:
        """The number of received bytes that are available without a system call."""
        return len(self._data) - self._at

    async def take(self, n_bytes: int, *, is_due: bool = False) -> memoryview:
        """Receive exactly `n_bytes`. With `is_due`, they complete a request, so waiting counts as a stall."""
        if n_bytes > RECEIVE_BYTES:
            return await self._take_many(n_bytes)
        while self.n_buffered < n_bytes:
            try:
                more = self.socket.recv(RECEIVE_BYTES)
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_readable, is_due)
                continue
            if not more:
                raise NbdDisconnected
            self._data, self._at = self._data[self._at :] + more, 0
        self._at += n_bytes
        return memoryview(self._data)[self._at - n_bytes : self._at]

    async def _take_many(self, n_bytes: int) -> memoryview:
        """Receive exactly `n_bytes` into a new buffer, starting with the buffered data."""
        buffer = memoryview(bytearray(n_bytes))
        n_taken = min(n_bytes, self.n_buffered)
        buffer[:n_taken] = self._data[self._at : self._at + n_taken]
        self._at += n_taken
        while n_taken < n_bytes:
            try:
                n_more = self.socket.recv_into(buffer[n_taken:])
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_readable)
                continue
            if not n_more:
                raise NbdDisconnected
            n_taken += n_more
        return buffer

    def queue(self, *pieces: bytes | memoryview) -> None:
        """Queue data to be sent by the next `flush`."""
        self._queued += pieces
        self.n_queued += sum(map(len, pieces))

    async def send(self, *pieces: bytes | memoryview) -> None:
        """Queue the pieces and flush the send queue."""
        self.queue(*pieces)
        await self.flush()

    async def flush(self) -> None:
        """Send all queued data, and return when the kernel has accepted it."""
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            pieces, self._queued, self.n_queued = self._queued, [], 0
            small: list[bytes | memoryview] = []
            for piece in pieces:
                if len(piece) <= JOINED_BYTES_MAX:
                    small.append(piece)
                    continue
                await self._send_all(b"".join(small))
                await self._send_all(piece)
                small.clear()
            await self._send_all(b"".join(small))
        except BaseException:
            self.shutdown()  # nothing may follow a partial reply
            raise
        finally:
            self._sending.release()

    def shutdown(self) -> None:
        """Shut down the socket, so that all tasks that wait on it wake up and fail."""
        with suppress(OSError):
            # the TLS method would continue in plaintext
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    async def _send_all(self, data: bytes | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self.socket.send(rest) :]
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_writable)

    async def _wait_after(
        self, error: OSError, wait: Callable[[socket.socket], Awaitable[None]], is_due: bool = True
    ) -> None:
        """Wait for the socket if `error` means that it would block, and otherwise raise `NbdDisconnected`."""
        if isinstance(error, ssl.SSLWantReadError):
            wait = trio.lowlevel.wait_readable
        elif isinstance(error, ssl.SSLWantWriteError):
            wait = trio.lowlevel.wait_writable
        elif not isinstance(error, BlockingIOError):
            raise NbdDisconnected from None
        if is_due:
            self.stalled_since = min(self.stalled_since, trio.current_time())
        await wait(self.socket)
        if is_due:
            self.stalled_since = math.inf
