"""The trio driver for an embedded store that several processes may share.

This module drives the state machine in `shared_takeover.py`. A task waits for the server to exit. Client
sessions survive a takeover, because their network is redirected to the new node.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from blockstore.api.opening import (
    CONNECT_SECONDS,
    import_daemon,
    load_identity,
    max_backoff_seconds,
    new_rng,
    open_embedded,
    reconnect,
    wait_for_cluster,
)
from blockstore.api.shared_directory import (
    LivenessConnection,
    SharedDirectory,
    is_daemon_imported,
)
from blockstore.api.shared_takeover import reach_server, serve_or_connect, stand_by
from blockstore.api.store_methods.base import StoreResources
from blockstore.client.cluster import ClusterSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.frame import FrameWire
from blockstore.errors import BlockStoreError, StoreLocked, Unavailable
from blockstore.runtime.interfaces import Address, Network, RpcChannel
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.runtime.machine.lazy_module import lazy_module
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.runtime.trio_caller import TrioCaller

if TYPE_CHECKING:
    from blockstore.runtime.net import rpc_client
else:
    rpc_client = lazy_module("blockstore.runtime.net.rpc_client")

log = logging.getLogger("blockstore.api")


@asynccontextmanager
async def open_shared(directory: SharedDirectory, timeout: TimeLimit) -> AsyncGenerator[StoreResources]:
    """Open the store as its server or as a client.

    Raises:
        StoreLocked: The lock holder neither responded nor released the lock within `timeout`.
    """
    async with AsyncExitStack() as stack:
        opener = _Opener(directory, stack)
        limit = seconds(timeout, CONNECT_SECONDS)
        await serve_or_connect(directory, opener, opener.connect, limit, (StoreLocked, Unavailable))
        directory.identify()
        yield opener.opened


class _TrioDriver:
    """The methods of `TakeoverDriver` that opening and standing by share."""

    def __init__(self, directory: SharedDirectory, connection: LivenessConnection | None = None) -> None:
        self._directory = directory
        self._connection = connection
        self._closed = trio.Event()

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def close(self) -> None:
        """End all waits. Cancellation is not used, because a running node must close cleanly."""
        self._closed.set()
        if self._connection is not None:
            self._connection.end()

    def disconnect(self) -> None:
        """Close the liveness connection to the server, if there is one."""
        if self._connection is not None:
            self._connection.close()

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        return monotonic()

    async def sleep(self, seconds: float) -> None:
        """Sleep for the given time, or until the driver is closed."""
        with trio.move_on_after(seconds):
            await self._closed.wait()

    async def find_server(self, deadline: float) -> bool:
        """Open a new liveness connection to the store's server, and return whether there is one."""
        self.disconnect()
        # This needs a thread, because the server may be another store in the same event loop.
        self._connection = await trio.to_thread.run_sync(self._directory.find_server, deadline)
        return self._connection is not None

    async def wait_for_disconnect(self, timeout_seconds: float | None) -> bool:
        """Wait until the server disconnects, and return False if the timeout expires first."""
        assert self._connection is not None
        with trio.move_on_after(math.inf if timeout_seconds is None else timeout_seconds) as timer:
            await trio.lowlevel.wait_readable(self._connection.socket)
        return not timer.cancelled_caught

    async def import_daemon(self) -> None:
        """Import the daemon's modules in a worker thread."""
        await trio.to_thread.run_sync(import_daemon)


class _Opener(_TrioDriver):
    """Opens the store as a server or a client. The store stays open until `stack` exits."""

    opened: StoreResources

    def __init__(self, directory: SharedDirectory, stack: AsyncExitStack) -> None:
        super().__init__(directory)
        self._stack = stack

    async def serve(self) -> None:
        """Take the directory's lock and open the embedded node in this process."""
        directory = self._directory
        node = open_embedded(directory.location, directory.take_lock(), read_only=directory.is_read_only)
        self.opened = await self._stack.enter_async_context(node)

    async def connect(self, deadline: float) -> None:
        """Open the store as a client of the process that serves it."""
        assert self._connection is not None
        client = _as_client(self._directory, self._connection, deadline)
        self.opened = await self._stack.enter_async_context(client)


@asynccontextmanager
async def _as_client(
    directory: SharedDirectory, connection: LivenessConnection, deadline: float
) -> AsyncGenerator[StoreResources]:
    """Yield a client of the serving process, while a standby task waits to take over."""
    location, clock = directory.as_cluster, RealClock()
    standby = _Standby(directory, connection)
    try:
        identity = load_identity(location)
        async with rpc_client.RealNetwork(
            clock, FrameWire(), hello=identity.hello, neighbour=location.neighbour
        ) as network:
            switchable = _SwitchableNetwork(network)
            caller = TrioCaller(switchable, clock)
            cluster = ClusterSession(
                caller,
                location.seeds,
                new_rng(),
                max_backoff=max_backoff_seconds(location),
                diagnose=directory.describe_lock_holder,
            )
            cluster.reconnect = partial(reconnect, location)
            open_session = partial(wait_for_cluster, cluster, location)
            await reach_server(standby, open_session, connection.has_ended, deadline)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(standby.run, switchable)
                try:
                    yield StoreResources(cluster, trio.to_thread.run_sync, None)
                finally:
                    standby.close()
    finally:
        standby.disconnect()


class _Standby(_TrioDriver):
    """Serves the store after the server exits, if this process is the first to acquire the lock."""

    _network: _SwitchableNetwork

    async def run(self, network: _SwitchableNetwork) -> None:
        """Stand by to take over the store when its server exits, and log a failed takeover."""
        self._network = network
        try:
            await stand_by(self._directory, self, is_daemon_imported=is_daemon_imported())
        except BlockStoreError as error:  # For example, the directory was removed. Calls find no server.
            if not (self.is_closed and isinstance(error, StoreLocked)):  # Closing ends a search this way.
                path = self._directory.location.paths[0]
                log.warning("store_takeover_failed path=%s why=%r", path, str(error))

    async def serve(self) -> None:
        """Run the node until the store is closed."""
        directory, network = self._directory, self._network
        paths, lock = directory.location.paths, directory.take_lock()
        import_daemon()
        from blockstore.daemon.embedded import run_embedded

        async with run_embedded(
            paths,
            lock,
            read_only=directory.is_read_only,
            accept_empty_disks=directory.location.accept_empty_disks,
            memory_bytes=directory.location.memory_bytes,
            key_source=directory.location.key_source,
        ) as (own, _):
            network.local_network = own.network
            try:
                await self._closed.wait()
            finally:
                network.local_network = None


class _SwitchableNetwork:
    """A network that routes to the in-process node if there is one, and otherwise to the serving process."""

    def __init__(self, real: Network) -> None:
        self._real = real
        self.local_network: Network | None = None

    def channel(self, address: Address) -> RpcChannel:
        """Return a channel to `address`, using the local node's network if there is one."""
        return (self.local_network or self._real).channel(address)
