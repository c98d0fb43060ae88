"""The RPC server, which accepts and sweeps connections."""

from __future__ import annotations

import errno
import math
import socket
import ssl
from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

import trio

from blockstore.config import (
    CALLS_PER_CONNECTION_MAX,
    CONNECTIONS_MAX,
    HANDSHAKE_SECONDS_MAX,
    STALL_CHECK_SECONDS,
    STALL_SECONDS_MAX,
    UNAUTHENTICATED_CONNECTIONS_MAX,
)
from blockstore.errors import (
    BlockStoreError,
    Busy,
)
from blockstore.metrics import Metric
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.handler_errors import log
from blockstore.runtime.interfaces import (
    Address,
    Clock,
    FindProgress,
    FrameCodec,
    Handler,
    Message,
    Peer,
    find_no_progress,
)
from blockstore.runtime.loop.deadline_sweeper import DeadlineSweeper
from blockstore.runtime.loop.owned_nursery import OwnedNursery
from blockstore.runtime.net.listening import ListeningSockets, close_socket
from blockstore.runtime.net.receive_gate import ReceiveGate
from blockstore.runtime.net.rpc_socket import TrafficCounters
from blockstore.runtime.net.server_connection import RpcServerConnection
from blockstore.runtime.net.sockets import (
    is_trusted_peer,
    peer_process,
    tune_tcp,
    tune_unix,
)

Authorize = Callable[[bytes | None, Message | None], Peer]
"""Identifies a client by its certificate (DER) or, without TLS, its hello. Raises PermissionDenied."""

_ACCEPT_PAUSE_SECONDS: Final = 0.5
"""The pause after `accept` fails, usually for lack of descriptors. New connections wait in the backlog."""


class RealListener:
    """An RPC server on real sockets. It is an async context manager that closes all connections on exit."""

    def __init__(
        self,
        address: Address,
        handler: Handler,
        authorize: Authorize,
        *,
        clock: Clock,
        wire: FrameCodec,
        ssl_context: ssl.SSLContext | None = None,
        pool: BufferPool | None = None,
        connections_max: int = CONNECTIONS_MAX,
        unauthenticated_max: int = UNAUTHENTICATED_CONNECTIONS_MAX,
        calls_max: int = CALLS_PER_CONNECTION_MAX,
        local_only: bool = False,
        find_progress: FindProgress = find_no_progress,
    ) -> None:
        """Create a server.

        With `local_only`, it has no TCP port and admits only users with file access.
        """
        self.address = address
        self.handler = handler
        self.find_progress = find_progress
        self.gate = ReceiveGate()
        self.authorize = authorize
        self.clock = clock
        self.wire = wire
        self.ssl_context = ssl_context
        self.pool = pool if pool is not None else BufferPool()
        self.calls_max = calls_max
        self.connections: dict[RpcServerConnection, None] = {}  # in order of arrival
        self.unauthenticated: dict[RpcServerConnection, None] = {}
        self._neighbours_only = local_only
        self._connections_max = connections_max
        self._unauthenticated_max = unauthenticated_max
        self._refused = 0  # connections rejected over the limit since the last log line
        self.traffic = TrafficCounters("server")
        self._tasks = OwnedNursery()
        self._listening = ListeningSockets()
        self._sweeper = DeadlineSweeper(clock, self._sweep)
        self._swept = 0.0

    async def __aenter__(self) -> Self:
        """Start listening, on a free port if the port is 0. Raise AddressInUse or OSError on failure."""
        self.address = await self._listening.open(self.address, has_tcp=not self._neighbours_only)
        await self._tasks.open()
        for sock in self._listening.all:
            self._tasks.start_soon(partial(self._accept, sock))
        self._tasks.start_soon(self._sweeper.run)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        has_successors = self._neighbours_only and bool(self.connections)
        try:
            await self._tasks.close()
        finally:
            # the stale file tells newcomers to let existing clients take over
            self._listening.close(leaves_file=has_successors)

    def drop(self, fingerprint: str, reason: BlockStoreError) -> None:
        """Refuse the connections of the peer with this certificate fingerprint."""
        for connection in list(self.connections):
            if connection.peer is not None and connection.peer.fingerprint == fingerprint:
                connection.refuse(reason)

    def metrics(self) -> Iterator[Metric]:
        """Return the traffic metrics of the incoming connections."""
        return self.traffic.metrics(connection.rpc_socket for connection in self.connections)

    async def _accept(self, listening: socket.socket) -> None:
        """Accept connections until cancelled, refusing untrusted local peers if required."""
        while True:
            try:
                sock, sockaddr = self._listening.accept(listening)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(listening)
                continue
            except OSError as error:
                if error.errno != errno.ECONNABORTED:  # the client left before it was accepted
                    log.error("cannot accept a connection: %s", error.strerror)
                    await self.clock.sleep_until(self.clock.now() + _ACCEPT_PAUSE_SECONDS)
                continue
            if self._neighbours_only and not is_trusted_peer(sock, self._listening.owner):
                log.warning(
                    "peer %s: refused, the process belongs to another user", _describe_peer(sock, sockaddr)
                )
                close_socket(sock)
            else:
                self._admit(sock, sockaddr)
            await trio.lowlevel.checkpoint()

    def _admit(self, sock: socket.socket, sockaddr: Any) -> None:
        """Start serving an accepted socket, or close it if the connection limit is reached."""
        if len(self.connections) >= self._connections_max:
            if not self._refused:
                log.warning(
                    "peer %s: refused, the limit of %d connections is reached",
                    _describe_peer(sock, sockaddr),
                    len(self.connections),
                )
            self._refused += 1
            close_socket(sock)
            return
        if len(self.unauthenticated) >= self._unauthenticated_max:
            oldest = next(iter(self.unauthenticated))
            oldest.abort(Busy(f"{len(self.unauthenticated)} connections have not completed the handshake"))
        try:
            sock.setblocking(False)
            if sock.family == socket.AF_UNIX:
                tune_unix(sock)
            else:
                tune_tcp(sock)
        except OSError:
            close_socket(sock)  # already disconnected
            return
        connection = RpcServerConnection(self, sock, _describe_peer(sock, sockaddr))
        self.connections[connection] = None
        self.unauthenticated[connection] = None
        if not self._tasks.start_soon(connection.run):
            close_socket(sock)
        self._sweeper.schedule(self.clock.now() + STALL_CHECK_SECONDS)

    def _sweep(self, now: float) -> float:
        """Abort stalled connections, log refusals and return the time of the next sweep."""
        # After a long gap, this process itself was paused and has not yet read the pending handshakes.
        if now - self._swept > HANDSHAKE_SECONDS_MAX / 2:
            for unauthenticated in self.unauthenticated:
                unauthenticated.reset_handshake_timer(now)
        seconds, self._swept = min(now - self._swept, STALL_SECONDS_MAX), now
        self.gate.admit()
        for connection in list(self.connections):
            connection.sweep(now, seconds)
        if self._refused > 1:
            log.warning("refused %d more connections", self._refused - 1)
        self._refused = 0
        return now + STALL_CHECK_SECONDS if self.connections else math.inf


serve_rpc = RealListener


def _describe_peer(sock: socket.socket, sockaddr: Any) -> str:
    """Describe the peer's process or TCP address for log messages."""
    if sock.family == socket.AF_UNIX:
        pid, uid = peer_process(sock)
        if pid:
            return f"unix process {pid} of user {uid}"
        return f"unix process of user {uid} in another container" if uid else "unix"
    host, port = sockaddr[:2]
    return f"tcp://{host}:{port}"
