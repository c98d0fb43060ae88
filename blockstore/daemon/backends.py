"""The I/O backend interface, which lets the same node run as a daemon, embedded or in a simulation."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec

from blockstore.control.state.views import AddressOverride
from blockstore.ids import NodeId, VolumeId
from blockstore.metrics import Metric
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.interfaces import (
    Address,
    Bus,
    BusPeer,
    Clock,
    DiskIo,
    FindProgress,
    Handler,
    Listener,
    Message,
    Network,
    OnBusMessage,
    Peer,
)
from blockstore.runtime.net.connection_budget import ConnectionBudget
from blockstore.volume.memory.shares import MemoryShares
lazy from blockstore.daemon.metrics_access import MetricsHandler


class NodeBus(Bus, Protocol):
    """A bus whose set of peers can be updated."""

    def set_peers(self, peers: Mapping[NodeId, BusPeer]) -> None: ...


class AuthCallbacks(msgspec.Struct, frozen=True):
    """The callbacks through which a backend authenticates peers against the cluster metadata."""

    authorize: Callable[[bytes | None, Message | None], Peer]
    check_server: Callable[[Address, bytes], None]
    node_of_key: Callable[[bytes], NodeId | None]


class NodeBackend(Protocol):
    """The disks, network, clock and other I/O that a node uses.

    A node opens its disks, then the network, then the bus. It calls `listen` last, when it can serve
    requests.
    """

    clock: Clock
    rng: random.Random
    address: Address
    host_id: str
    curve_public: bytes
    fingerprint: str
    """The fingerprint of this node's certificate, or "" if it needs none."""
    waits_for_state: bool
    """True if startup must wait until the cluster metadata is complete, as for a standalone node."""
    moved: Mapping[NodeId, AddressOverride]
    """The nodes that got new addresses while the cluster was stopped."""
    is_read_only: bool
    """True if writes to the disks are not persisted."""
    memory_shares: MemoryShares
    """The node's memory budget at startup."""
    buffers: BufferPool
    """The pool of receive and read buffers."""
    connections: ConnectionBudget

    def is_memory_short(self) -> bool:
        """Return True if the system is about to evict pages from the page cache."""
        ...

    def may_be_mounted(self, volume: VolumeId) -> bool:
        """Return False if it is known that no process has mounted the tree."""
        ...

    def open_disk(self, directory: str) -> AbstractAsyncContextManager[DiskIo]: ...

    def inspect_disk(self, directory: str) -> AbstractAsyncContextManager[DiskIo]:
        """Open a directory for reading, without locking or otherwise changing it."""
        ...

    def open_network(self, admission: AuthCallbacks) -> AbstractAsyncContextManager[Network]: ...

    def open_bus(
        self, on_message: OnBusMessage, admission: AuthCallbacks
    ) -> AbstractAsyncContextManager[NodeBus]: ...

    def listen_http(self, respond: MetricsHandler) -> AbstractAsyncContextManager[str]:
        """Serve the metrics endpoint and yield its `host:port`, or "" if this backend has none."""
        ...

    def metrics(self) -> Iterable[Metric]:
        """Return the metrics of the process and its connections."""
        ...

    async def can_connect(self, address: Address, timeout_seconds: float) -> bool:
        """Return True if the address accepts a new TCP connection in time."""
        ...

    async def probe_address(self, host: str, port: int, word: bytes) -> str:
        """Explain why the address does not respond with the token `word`.

        Return "" if it does respond, or if this backend cannot check.
        """
        ...

    def trust(self, authorities: Sequence[str]) -> None:
        """Also accept certificates signed by these authorities (PEM) from now on."""
        ...

    def listen(
        self, handler: Handler, admission: AuthCallbacks, find_progress: FindProgress
    ) -> AbstractAsyncContextManager[Listener]:
        """Accept connections from peers and from this node itself."""
        ...
