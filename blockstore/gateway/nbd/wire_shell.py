"""The bytes of one connection. Requests that are there are taken, and answers that are ready are sent,
with one system call and without a turn of the loop."""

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
"""Longer pieces are sent as they are, not copied behind others."""


class HungUp(Exception):
    """The client is gone, or is to go."""


class Wire:
    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.stalled_since = math.inf
        """When it began to wait for its client to take an answer, or to send the rest of a request."""
        self.n_queued = 0
        self._data, self._at = b"", 0
        self._queued: list[bytes] = []
        self._sending = trio.Lock()

    @property
    def n_there(self) -> int:
        """Bytes that can be taken without asking the socket."""
        return len(self._data) - self._at

    async def take(self, n_bytes: int, *, is_due: bool = False) -> memoryview:
        """Exactly so many. `is_due`: they are the rest of a request."""
        if n_bytes > RECEIVE_BYTES:
            return await self._take_many(n_bytes)
        while self.n_there < n_bytes:
            try:
                more = self.socket.recv(RECEIVE_BYTES)
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_readable, is_due)
                continue
            if not more:
                raise HungUp
            self._data, self._at = self._data[self._at :] + more, 0
        self._at += n_bytes
        return memoryview(self._data)[self._at - n_bytes : self._at]

    async def _take_many(self, n_bytes: int) -> memoryview:
        whole = memoryview(bytearray(n_bytes))
        n_taken = min(n_bytes, self.n_there)
        whole[:n_taken] = self._data[self._at : self._at + n_taken]
        self._at += n_taken
        while n_taken < n_bytes:
            try:
                n_more = self.socket.recv_into(whole[n_taken:])
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_readable)
                continue
            if not n_more:
                raise HungUp
            n_taken += n_more
        return whole

    def queue(self, *pieces: bytes) -> None:
        """They go out together, at the next `flush`."""
        self._queued += pieces
        self.n_queued += sum(map(len, pieces))

    async def send(self, *pieces: bytes) -> None:
        self.queue(*pieces)
        await self.flush()

    async def flush(self) -> None:
        """Return when the system has all that was queued before."""
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            pieces, self._queued, self.n_queued = self._queued, [], 0
            small: list[bytes] = []
            for piece in pieces:
                if len(piece) <= JOINED_BYTES_MAX:
                    small.append(piece)
                    continue
                await self._send_all(b"".join(small))
                await self._send_all(piece)
                small.clear()
            await self._send_all(b"".join(small))
        except BaseException:
            self.hang_up()  # nothing may follow half an answer
            raise
        finally:
            self._sending.release()

    def hang_up(self) -> None:
        """Whoever waits for this connection is woken, and fails."""
        with suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)  # that of TLS would go on in clear

    async def _send_all(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self.socket.send(rest) :]
            except OSError as error:
                await self._wait_after(error, trio.lowlevel.wait_writable)

    async def _wait_after(
        self, error: OSError, wait: Callable[[socket.socket], Awaitable[None]], is_due: bool = True
    ) -> None:
        if isinstance(error, ssl.SSLWantReadError):
            wait = trio.lowlevel.wait_readable
        elif isinstance(error, ssl.SSLWantWriteError):
            wait = trio.lowlevel.wait_writable
        elif not isinstance(error, BlockingIOError):
            raise HungUp from None
        if is_due:
            self.stalled_since = min(self.stalled_since, trio.current_time())
        await wait(self.socket)
        if is_due:
            self.stalled_since = math.inf
