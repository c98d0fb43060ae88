"""The HTTP server: accepting connections, TLS, timeouts and graceful shutdown.

On shutdown the server stops accepting, closes idle connections, and gives requests in flight `STOP_SECONDS`
to finish.
"""

from __future__ import annotations

import logging
import math
import socket
import ssl
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from blockstore.ids import KiB
from blockstore.runtime.gateway_sockets import accept_with_host
from blockstore.runtime.http.connection import HEADER_SECONDS, HttpConnection
from blockstore.runtime.http.messages import HttpHandler
from blockstore.runtime.http.parsing import HEADER_BYTES_MAX, HttpParser
from blockstore.runtime.http.request_record import RequestRecorder, unparsed_record
from blockstore.runtime.net.sockets import tls_handshake

CONNECTIONS_MAX: Final = 2_048
"""The limit per process, because each connection may buffer part of an object. Others wait in the backlog."""
RECEIVE_BYTES: Final = 128 * KiB
STOP_SECONDS: Final = 30.0
TIMEOUT_CHECK_SECONDS: Final = 1.0
"""The interval between checks for timed-out connections."""

_NOT_TLS = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nThis port speaks https only.\n"

log = logging.getLogger("blockstore.http")


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """The resource limits of an HTTP server. The defaults suit a gateway."""

    connections_max: int = CONNECTIONS_MAX
    queues_excess: bool = True
    """Whether connections beyond the maximum wait in the listen queue. If not, they are closed."""
    head_bytes_max: int = HEADER_BYTES_MAX
    single_request_seconds: float | None = None
    """If set, each connection serves one request and is closed after this time at the latest. This deadline
    replaces those for idle and stalled connections."""


_DEFAULT_LIMITS: Final = ServerLimits()


@asynccontextmanager
async def serve_http(
    listening: socket.socket,
    respond: HttpHandler,
    tls: Callable[[], ssl.SSLContext] | None = None,
    limits: ServerLimits = _DEFAULT_LIMITS,
    *,
    recorder: RequestRecorder | None = None,
) -> AsyncGenerator[None]:
    """Serve requests until the block exits, then close `listening` and let requests in flight finish.

    `tls` is called for each connection, and returns the context for its handshake. `recorder` receives one
    record for each request.
    """
    listening.setblocking(False)
    server = _Server(respond, tls, limits, recorder)
    async with trio.open_nursery() as watching:
        if limits.single_request_seconds is None:
            watching.start_soon(server.close_timed_out)
        async with trio.open_nursery() as serving:
            with listening:
                async with trio.open_nursery() as accepting:
                    accepting.start_soon(server.accept_all, listening, serving)
                    yield
                    accepting.cancel_scope.cancel()
            server.stop()
            serving.cancel_scope.relative_deadline = STOP_SECONDS
        watching.cancel_scope.cancel()


class _Server:
    def __init__(
        self,
        respond: HttpHandler,
        tls: Callable[[], ssl.SSLContext] | None,
        limits: ServerLimits,
        recorder: RequestRecorder | None,
    ) -> None:
        self._respond, self._tls, self._limits, self._recorder = respond, tls, limits, recorder
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._connection_slots = trio.Semaphore(limits.connections_max)
        self._open: dict[HttpConnection, trio.CancelScope] = {}
        self._is_stopping = False

    async def accept_all(self, listening: socket.socket, nursery: trio.Nursery) -> None:
        """Accept and serve connections, queuing or closing those beyond the limit."""
        while True:
            if self._limits.queues_excess:
                await self._connection_slots.acquire()
                sock, client = await accept_with_host(listening)
            else:
                sock, client = await accept_with_host(listening)
                try:
                    self._connection_slots.acquire_nowait()
                except trio.WouldBlock:
                    sock.close()
                    continue
            nursery.start_soon(self._serve, sock, client)

    async def close_timed_out(self) -> None:
        """Periodically cancel the connections whose deadline has passed, and send interim responses."""
        while True:
            await trio.sleep(TIMEOUT_CHECK_SECONDS)
            now = trio.current_time()
            for connection, scope in self._open.items():
                if connection.interim_at < now:
                    connection.send_interim(now)
                if connection.deadline < now:
                    connection.deadline = math.inf
                    scope.cancel()

    def stop(self) -> None:
        """Close idle connections and mark the others to close after their request."""
        self._is_stopping = True
        for connection, scope in self._open.items():
            connection.is_closing = True
            if connection.is_idle:
                scope.cancel()

    async def _serve(self, sock: socket.socket, client: str) -> None:
        """Serve one connection, with TLS if configured, then close it and free its slot."""
        try:
            if self._tls is not None:
                try:
                    with trio.fail_after(HEADER_SECONDS):
                        sock = await tls_handshake(
                            sock,
                            self._tls(),
                            server_side=True,
                            on_failure=partial(self._refuse_plain_http, client),
                        )
                except OSError, trio.TooSlowError:
                    return
            if not self._is_stopping:
                await self._serve_requests(sock, client)
        finally:
            sock.close()
            self._connection_slots.release()

    async def _serve_requests(self, sock: socket.socket, client: str) -> None:
        """Register an `HttpConnection` for the socket and run it until it ends."""
        seconds = self._limits.single_request_seconds
        keep_alive = seconds is None
        # Lenient line endings permit request smuggling only if a second request can follow.
        parser = HttpParser(self._limits.head_bytes_max, allows_bare_lf=not keep_alive)
        connection = HttpConnection(
            sock, self._buffer, parser, keep_alive=keep_alive, client=client, recorder=self._recorder
        )
        with trio.move_on_after(math.inf if seconds is None else seconds) as self._open[connection]:
            try:
                await connection.serve_requests(self._respond)
            except Exception:  # a bug must affect only this connection
                log.exception("connection_failed")
            finally:
                del self._open[connection]

    def _refuse_plain_http(self, client: str, error: ssl.SSLError) -> bytes:
        """Return the response for a client that sent plain HTTP to a TLS port, or b"" for other errors."""
        if error.reason != "HTTP_REQUEST":
            return b""
        if self._recorder is not None:
            self._recorder(unparsed_record(client, 400, "TlsRequired"))
        return _NOT_TLS
