"""A userspace TCP proxy that acts as the link between two sites, with delay, a rate limit and cuts.

All connections share the link's rate in each direction. Counts and the rate cover TCP payload, which includes
TLS but not packet headers. The proxy runs in a thread of its own, so blocking and trio code can both use it.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import contextmanager, suppress
from typing import Any, Self
from unittest import mock

from blockstore.runtime.net import rpc_client

BUFFER_SECONDS = 0.03
"""How far a connection may run ahead of the link. This keeps the link busy when the proxy wakes late."""

SEGMENT_SECONDS = 0.005
SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX = 1_500, 256 * 1024
SEGMENTS_QUEUED_MAX = 256

Endpoint = tuple[str, int]


class _Direction:
    def __init__(self) -> None:
        self.n_bytes = 0
        self.free_at = 0.0


class LinkProxy:
    """A link that forwards any number of ports. Use it as a context manager.

    `round_trip_seconds` and `rate` (bytes per second, 0 for no limit) may be changed at any time.
    """

    def __init__(self, round_trip_seconds: float = 0.0, rate: float = 0.0) -> None:
        self.round_trip_seconds, self.rate = round_trip_seconds, rate
        self._requests, self._responses = _Direction(), _Direction()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="link-proxy", daemon=True)
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._listeners: set[asyncio.Task[None]] = set()
        self._connections: set[asyncio.Task[None]] = set()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._run(_cancel(self._listeners))
        self.reset()
        self._run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def request_bytes(self) -> int:
        """The bytes that clients have put on the link."""
        return self._requests.n_bytes

    @property
    def response_bytes(self) -> int:
        """The bytes that servers have put on the link."""
        return self._responses.n_bytes

    @property
    def total_bytes(self) -> int:
        return self.request_bytes + self.response_bytes

    def forward(
        self, target: Endpoint | Callable[[], socket.socket], listener: socket.socket | None = None
    ) -> Endpoint:
        """Forward connections to `target`, and return the address that accepts them.

        To join network namespaces, pass a listening socket from one, and a function that returns a connected
        socket from the other. The function runs in a worker thread. The proxy closes the listener.
        """
        server = listener or socket.create_server(("127.0.0.1", 0))
        server.setblocking(False)
        connect = target if callable(target) else lambda: socket.create_connection(target, 10)

        async def start() -> None:
            self._spawn(self._listeners, self._accept(server, connect), server)

        self._run(start())
        host, port = server.getsockname()[:2]
        return host, port

    def cut(self) -> None:
        """Deliver nothing until `heal`. Connections stay open and silent, as when a cable is pulled."""
        self._run(_call(self._is_up.clear))

    def heal(self) -> None:
        """Resume delivery on the connections that are still open."""
        self._run(_call(self._is_up.set))

    def reset(self) -> None:
        """Close every connection and drop its bytes in transit."""
        self._run(_cancel(self._connections))

    @contextmanager
    def carrying(self, addresses: Iterable[str]) -> Generator[None]:
        """Route this process's new trio connections to the nodes at `host:port` through the link."""
        targets = [(host, int(port)) for host, _, port in (address.rpartition(":") for address in addresses)]
        with redirected({target: self.forward(target) for target in targets}):
            yield

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _spawn(
        self, tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None], owned: socket.socket
    ) -> None:
        task = self._loop.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(lambda _: owned.close())

    async def _accept(self, server: socket.socket, connect: Callable[[], socket.socket]) -> None:
        while True:
            client, _ = await self._loop.sock_accept(server)
            self._spawn(self._connections, self._serve(client, connect), client)

    async def _serve(self, client: socket.socket, connect: Callable[[], socket.socket]) -> None:
        await self._is_up.wait()
        await asyncio.sleep(self.round_trip_seconds)  # The TCP handshake.
        connecting = self._loop.run_in_executor(None, connect)
        try:
            server = await asyncio.shield(connecting)
        except OSError:
            return
        except asyncio.CancelledError:
            with suppress(OSError):
                (await connecting).close()
            raise
        with server:
            try:
                async with asyncio.TaskGroup() as group:
                    for source, sink, direction in (
                        (client, server, self._requests),
                        (server, client, self._responses),
                    ):
                        source.setblocking(False)
                        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        in_transit = asyncio.Queue[tuple[float, bytes]](SEGMENTS_QUEUED_MAX)
                        group.create_task(self._transmit(source, direction, in_transit))
                        group.create_task(self._deliver(in_transit, sink))
            except* OSError:
                pass

    async def _transmit(
        self, source: socket.socket, direction: _Direction, in_transit: asyncio.Queue[tuple[float, bytes]]
    ) -> None:
        """Put a socket's bytes on the link with their arrival times. An empty segment ends the stream."""
        while True:
            n_bytes = max(SEGMENT_BYTES_MIN, int(self.rate * SEGMENT_SECONDS)) if self.rate else 1 << 30
            try:
                segment = await self._loop.sock_recv(source, min(n_bytes, SEGMENT_BYTES_MAX))
            except OSError:
                segment = b""
            await self._is_up.wait()
            now, rate = self._loop.time(), self.rate
            sent_at = direction.free_at = max(direction.free_at, now) + len(segment) / rate if rate else now
            direction.n_bytes += len(segment)
            await in_transit.put((sent_at + self.round_trip_seconds / 2, segment))
            if not segment:
                return
            await asyncio.sleep(sent_at - now - BUFFER_SECONDS)

    async def _deliver(self, in_transit: asyncio.Queue[tuple[float, bytes]], sink: socket.socket) -> None:
        while True:
            arrives_at, segment = await in_transit.get()
            await asyncio.sleep(arrives_at - self._loop.time())
            await self._is_up.wait()
            if not segment:
                sink.shutdown(socket.SHUT_WR)
                return
            await self._loop.sock_sendall(sink, segment)


@contextmanager
def redirected(routes: dict[Endpoint, Endpoint]) -> Generator[None]:
    """Make this process's trio clients connect to other addresses than those that the nodes advertise."""
    connect_tcp = vars(rpc_client)["connect_tcp"]
    with mock.patch.object(rpc_client, "connect_tcp", lambda *to: connect_tcp(*routes.get(to, to))):
        yield


async def _call(function: Callable[[], None]) -> None:
    function()


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
