"""The simulated I/O backend of a node."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import asynccontextmanager

from blockstore.control.state.views import NO_ADDRESS_OVERRIDES
from blockstore.daemon.backends import AuthCallbacks, NodeBus
from blockstore.daemon.metrics_access import MetricsHandler
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.errors import AlreadyExists
from blockstore.metrics import Metric
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.interfaces import (
    Address,
    Clock,
    DiskIo,
    FindProgress,
    Handler,
    Listener,
    Network,
    OnBusMessage,
    Peer,
)
from blockstore.runtime.net.connection_budget import ConnectionBudget
from blockstore.runtime.net.memory_rpc import MemoryNetwork
from blockstore.volume.memory.shares import BUDGET_BYTES_MIN, split_budget
from tests.support.simulator.world import SimMachine


class SimBackend:
    """Simulated disks, network and bus for one incarnation of a node."""

    host_id = ""
    curve_public = b""
    fingerprint = ""
    waits_for_state = False
    moved = NO_ADDRESS_OVERRIDES
    is_read_only = False

    def __init__(self, machine: SimMachine, facts: NodeFile) -> None:
        self.clock: Clock = machine.clock
        self.rng: random.Random = machine.fork()
        self.address = Address(facts.host, facts.port)
        self.memory_shares = split_budget(BUDGET_BYTES_MIN)
        self.buffers = BufferPool()
        self.connections = ConnectionBudget()
        self._machine, self._node_file = machine, facts
        self._me = Peer("node", str(facts.node), "node")
        self._network: MemoryNetwork | None = None

    def may_be_mounted(self, volume: int) -> bool:
        return True

    def is_memory_short(self) -> bool:
        return True

    @asynccontextmanager
    async def open_disk(self, directory: str) -> AsyncGenerator[DiskIo]:
        disk = self._machine.disk(directory)
        disk.was_found_gone = False
        yield disk

    inspect_disk = open_disk

    @asynccontextmanager
    async def open_network(self, admission: AuthCallbacks) -> AsyncGenerator[Network]:
        async with self._machine.open_network() as network:
            self._network = network
            yield network.as_peer(self._me, self._machine.name)

    @asynccontextmanager
    async def open_bus(self, on_message: OnBusMessage, admission: AuthCallbacks) -> AsyncGenerator[NodeBus]:
        async with self._machine.open_bus(on_message) as bus:
            yield bus

    @asynccontextmanager
    async def listen_http(self, respond: MetricsHandler) -> AsyncGenerator[str]:
        yield ""

    def trust(self, authorities: Sequence[str]) -> None:
        pass  # there is no TLS

    async def can_connect(self, address: Address, timeout_seconds: float) -> bool:
        is_open = self._machine.world.can_connect(self._machine, address)
        if not is_open:
            await self.clock.sleep_until(self.clock.now() + timeout_seconds)
        return is_open

    async def probe_address(self, host: str, port: int, word: bytes) -> str:
        return ""

    def metrics(self) -> Iterable[Metric]:
        return ()

    @asynccontextmanager
    async def listen(
        self, handler: Handler, admission: AuthCallbacks, find_progress: FindProgress
    ) -> AsyncGenerator[Listener]:
        if self._network is None:
            raise AlreadyExists("the network is opened before anybody listens")
        listener = self._network.attach(self.address, handler, self._me, find_progress)
        try:
            yield listener
        finally:
            listener.close()
