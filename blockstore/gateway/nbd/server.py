"""The NBD server: listening sockets and the life cycle of connections.

On shutdown, the server stops reading requests and completes those in flight. Clients get no error, so those
that reconnect continue with the next gateway process.
"""

from __future__ import annotations

import grp
import logging
import os
import socket
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from blockstore.api.store import Store
from blockstore.client.session import VolumeSession
from blockstore.errors import BlockStoreError, InvalidRequest, of_path
from blockstore.gateway.nbd.export_registry import ExportRegistry
from blockstore.gateway.nbd.handshake import DeviceUse, NbdAuthenticator, NbdHandshake
from blockstore.gateway.nbd.memory_budget import ConnectionMemoryBudget, SharedMemoryBudget
from blockstore.gateway.nbd.stream import NbdDisconnected, NbdStream
from blockstore.gateway.nbd.transmission import NbdRequestLoop
from blockstore.gateway.nbd.use_reporter import NbdUseReporter
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from blockstore.runtime.gateway_sockets import accept, is_on_loopback
from blockstore.runtime.net.sockets import listen_unix, tune_unix

CONNECTIONS_MAX: Final = 256
"""Maximum connections per listening socket. Further ones wait in the listen backlog."""
STOP_SECONDS: Final = 10.0
"""How long a stopping gateway waits for requests in flight while no write makes progress."""
STALL_SECONDS: Final = 10.0
"""How long a client may stall in the middle of a request or reply.

After that, it is disconnected if other clients are waiting for the memory that it holds.
"""
STALL_CHECK_SECONDS: Final = 1.0

log = logging.getLogger("blockstore.nbd")


@dataclass(frozen=True, slots=True)
class NbdListener:
    """A listening socket and the way in which it admits clients (decision 0026).

    Raises:
        InvalidRequest: A TCP socket has no authenticator, and is not both plain and on loopback.
    """

    listening: socket.socket
    authenticator: NbdAuthenticator | None = None  # None admits every client that can reach the socket
    name: str = ""  # The socket path or address, by which a claim names the gateway
    is_plain: bool = False  # Allows TCP without an authenticator, which admits every user of the machine

    def __post_init__(self) -> None:
        if self.authenticator is not None or self.listening.family == socket.AF_UNIX:
            return
        if not (self.is_plain and is_on_loopback(self.listening)):
            raise InvalidRequest("NBD over TCP requires TLS. Plain NBD must be requested, on loopback only.")


@contextmanager
def unix_socket(path: Path, group: str | None) -> Generator[socket.socket]:
    """Listen on a Unix socket for this user and, optionally, a group. Remove the socket file on exit."""
    try:
        gid = None if group is None else int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
    except KeyError:
        raise InvalidRequest(
            f"The Unix group {group!r} does not exist on this machine. Create the group, or specify another "
            "one for the socket."
        ) from None
    try:
        listening = listen_unix(str(path))
    except BlockStoreError:
        raise
    except OSError as error:
        raise of_path(OSError(error.errno, error.strerror), str(path)) from None
    with listening:
        try:
            if gid is not None:
                _share(path, gid)
            yield listening
        finally:
            path.unlink(missing_ok=True)


def _share(path: Path, gid: int) -> None:
    """Give the group `gid` read and write access to `path`."""
    try:
        os.chown(path, -1, gid, follow_symlinks=False)
        path.chmod(0o660)
    except OSError as error:
        raise of_path(error, str(path)) from None


@asynccontextmanager
async def serve_nbd(
    store: Store, tokens: WriterTokenStore, entrances: Sequence[NbdListener], *, read_only: bool = False
) -> AsyncGenerator[None]:
    """Serve NBD until the `async with` block exits. The caller must hold the lock of `tokens`."""
    async with trio.open_nursery() as merges:
        exports = ExportRegistry(
            store, tokens, merges.start_soon, " and ".join(entry.name for entry in entrances)
        )
        server = _NbdServer(exports, may_write=not read_only)
        with exports.presence.running():
            async with trio.open_nursery() as connections:
                async with trio.open_nursery() as accepting:
                    accepting.start_soon(server.disconnect_stalled)
                    for listener in entrances:
                        accepting.start_soon(server.accept_all, listener, connections)
                    yield
                    accepting.cancel_scope.cancel()
                server.stop()
                merges.start_soon(server.cancel_when_stalled, connections.cancel_scope)
        merges.cancel_scope.cancel()


class _Connection:
    def __init__(self, sock: socket.socket, shared: SharedMemoryBudget) -> None:
        self.stream, self.budget = NbdStream(sock), ConnectionMemoryBudget(shared)
        self.negotiating, self.receiving = trio.CancelScope(), trio.CancelScope()
        self.session: VolumeSession | None = None

    def stop_receiving(self) -> None:
        """Cancel the handshake and the receipt of further requests."""
        self.negotiating.cancel()
        self.receiving.cancel()


class _NbdServer:
    def __init__(self, exports: ExportRegistry, *, may_write: bool) -> None:
        self._exports, self._may_write = exports, may_write
        self._shared = SharedMemoryBudget()
        self._open: set[_Connection] = set()

    async def accept_all(self, entrance: NbdListener, nursery: trio.Nursery) -> None:
        """Accept connections up to the limit and serve each in its own task."""
        entrance.listening.setblocking(False)
        slots = trio.Semaphore(CONNECTIONS_MAX)
        while True:
            await slots.acquire()
            sock = await accept(entrance.listening)
            if sock.family == socket.AF_UNIX:
                tune_unix(sock)
            self._open.add(connection := _Connection(sock, self._shared))
            nursery.start_soon(self._serve, connection, entrance.authenticator, slots)

    async def disconnect_stalled(self) -> None:
        """Periodically disconnect stalled clients that hold memory that others need."""
        while True:
            await trio.sleep(STALL_CHECK_SECONDS)
            for connection in self._open:
                if (
                    connection.budget.keeps_others_waiting
                    and trio.current_time() > connection.stream.stalled_since + STALL_SECONDS
                ):
                    log.warning(
                        "stalled_client_disconnected why='the client stalled while holding memory that "
                        "other clients need'"
                    )
                    connection.stream.shutdown()

    def stop(self) -> None:
        """Stop receiving requests on all open connections."""
        for connection in self._open:
            connection.stop_receiving()

    async def cancel_when_stalled(self, scope: trio.CancelScope) -> None:
        """Cancel the connections' scope once their writes have stopped making progress."""
        async with trio.open_nursery() as nursery:
            for connection in self._open:
                if connection.session is not None:
                    nursery.start_soon(connection.session.wait_for_write_stall, STOP_SECONDS)
            await trio.sleep(STOP_SECONDS)
        scope.cancel()

    async def _serve(
        self, connection: _Connection, gate: NbdAuthenticator | None, slots: trio.Semaphore
    ) -> None:
        """Serve one connection, then close it and release its slot."""
        try:
            async with trio.open_nursery() as watching:
                with suppress(NbdDisconnected, trio.TooSlowError, OSError):
                    await self._run_protocol(connection, gate, watching)
                watching.cancel_scope.cancel()
        except Exception:  # a bug must close only this connection
            log.exception("connection_failed")
        finally:
            self._open.remove(connection)
            connection.stream.socket.close()
            slots.release()

    async def _run_protocol(
        self, connection: _Connection, gate: NbdAuthenticator | None, watching: trio.Nursery
    ) -> None:
        """Perform the NBD handshake, then serve the connection's requests."""
        handshake = NbdHandshake(connection.stream, self._exports, may_write=self._may_write)
        address = "" if gate is None else connection.stream.socket.getpeername()[0]
        with connection.negotiating:
            await handshake.greet()
            if gate is not None and (certificate := await handshake.start_tls(gate)) is not None:
                watching.start_soon(_disconnect_when_revoked, connection, gate, certificate)
            negotiated = await handshake.negotiate()
            if gate is not None and certificate is not None and (use := handshake.find_use(negotiated)):
                watching.start_soon(_disconnect_when_revoked, connection, gate, certificate, use)
        if connection.negotiating.cancel_called:
            return
        export = negotiated.export
        connection.session = export.session
        with nullcontext() if export.at else self._exports.presence.connected(export.session.name):
            requests = NbdRequestLoop(connection.stream, connection.budget, negotiated)
            reporter = None
            if gate is not None and certificate is not None:
                reporter = NbdUseReporter(gate, certificate, address, export.session.volume, requests.client)
                watching.start_soon(reporter.run)
            try:
                await requests.serve_requests(connection.receiving)
            finally:
                await export.disconnect(requests.client, is_clean=requests.has_disconnected)
                if reporter is not None:
                    await reporter.report()


async def _disconnect_when_revoked(
    connection: _Connection, gate: NbdAuthenticator, certificate: bytes, use: DeviceUse | None = None
) -> None:
    await gate.wait_until_revoked(certificate, use)
    connection.stop_receiving()
    connection.stream.shutdown()
