"""A simulated multi-node control plane with an invariant checker."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import trio

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import ClusterRecord, CredentialRecord, NodeRecord, VolumeRecord
from blockstore.codec.messages import CreateVolume, JoinNode, JoinResponse, Ok, Ping, View, WireMessage
from blockstore.control.bootstrap import bootstrap_cluster, bootstrap_node
from blockstore.control.capacities import DiskSpace
from blockstore.control.health.safety import NodeReport, classify_disks, members_digest
from blockstore.control.service import ControlPlane
from blockstore.control.transactions.commands import NodeEndpoints
from blockstore.errors import BlockStoreError
from blockstore.ids import DiskId, GiB, NodeId, RequestId, SessionId, VolumeId
from blockstore.runtime.interfaces import Address, BusPeer, IncomingCall, Peer
from blockstore.runtime.net.memory_bus import MemoryBus
from blockstore.runtime.net.memory_rpc import MemoryListener, MemoryNetwork
from tests.support.simulator.bus import SimBusCarrier as BusCarrier
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.net import SimRpcCarrier as LaneCarrier
from tests.support.waiting import async_wait_until
from tests.unit.control.cluster_state import build_tolerances

ADMIN = Peer("client", "root", "admin", "f" * 64)
WALL = 1_700_000_000.0
POLL_SECONDS = 0.005


class MockedClock:
    """trio's clock, which a test's `autojump_clock` drives."""

    def now(self) -> float:
        return trio.current_time()

    def wall(self) -> float:
        return WALL + trio.current_time()

    async def sleep_until(self, when: float) -> None:
        await trio.sleep_until(when)


CLUSTER = "c0ffee"


@dataclass
class SimControlNode:
    """A node's persistent state and its current process."""

    node: NodeId
    disk: SimDisk
    listening: NodeEndpoints
    facts: NodeReport = field(default_factory=NodeReport)  # Reported in addition to the volumes it owns.
    capacities: dict[DiskId, int] = field(default_factory=dict)
    control: ControlPlane | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    bus: MemoryBus | None = None
    listener: MemoryListener | None = None

    @property
    def address(self) -> Address:
        return Address(self.listening.host, self.listening.port)

    @property
    def running(self) -> ControlPlane:
        assert self.control is not None
        return self.control


class SimControlCluster:
    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, seed: int) -> None:
        self.clock = MockedClock()
        self.rng = random.Random(seed)
        self.network = network
        self.bus_carrier = BusCarrier(random.Random(seed + 1), self.clock)
        self.machines: dict[int, SimControlNode] = {}
        self._nursery = nursery
        self._n_requests = 0

    def _machine(self, number: int) -> SimControlNode:
        disk = SimDisk(random.Random(self.rng.random()), self.clock)
        listening = NodeEndpoints("10.0.0.1", 7000 + number, 8000 + number, "", "", b"")
        return SimControlNode(NodeId(number), disk, listening)

    def request(self) -> RequestId:
        self._n_requests += 1
        return RequestId(SessionId(99), self._n_requests)

    # --- starting and stopping nodes

    async def init(self) -> None:
        machine = self._machine(1)
        at = machine.listening
        bootstrap_cluster(
            machine.disk,
            cluster=ClusterRecord(CLUSTER, "test", WALL, "plain"),
            node=NodeRecord(NodeId(1), 0, at.host, at.port, at.bus_port, "", "", b"", (), ""),
            disk_bytes=(GiB,),
            admin=CredentialRecord("root", "admin", "f" * 64),
            rng=self.rng,
        )
        self.machines[1] = machine
        await self.start(1)

    async def join(self, number: int, through: int = 1, *, start: bool = True) -> None:
        machine = self._machine(number)
        at = machine.listening
        message = JoinNode(b"", at.host, at.port, at.bus_port, "", "", b"", (), (GiB,), self.request(), LEVEL)
        connection = self.network.as_peer(ADMIN, "admin").channel(self.machines[through].address)
        response = await connection.call(message, (), self.clock.now() + 10)
        assert isinstance(response.message, JoinResponse)
        assert response.message.node == number
        bootstrap_node(machine.disk, bytes(response.payload.view), self.rng)
        self.machines[number] = machine
        if start:
            await self.start(number)

    async def start(self, number: int) -> None:
        machine = self.machines[number]
        peer = Peer("node", str(number), "node")
        machine.scope = trio.CancelScope()
        machine.bus = self.bus_carrier.bus(
            machine.node, lambda sender, data: machine.running.on_bus(sender, data)
        )

        def facts() -> NodeReport:
            views = machine.running.views
            owned = tuple(volume.volume for volume in views.volumes_of(machine.node))
            if machine.facts.tolerances is not None or not owned:
                return replace(machine.facts, owned=owned)
            live = machine.running.live_nodes()
            where = classify_disks(views, live, machine.facts.suspect)
            return replace(
                machine.facts,
                owned=owned,
                tolerances=build_tolerances(views, machine.node, where, {}),
                silent=tuple(node.node for node in views.nodes() if node.node not in live),
                members=members_digest(views),
            )

        def handle(call: IncomingCall) -> None:
            if isinstance(call.message, Ping):
                call.respond(Ok())
            else:
                assert machine.running.handle(call)

        machine.control = ControlPlane(
            me=machine.node,
            disk=machine.disk,
            clock=self.clock,
            rng=random.Random(self.rng.random()),
            bus=machine.bus,
            network=self.network.as_peer(peer, str(machine.address)),
            release="test",
            build_report=facts,
            cluster=CLUSTER,
        )
        machine.listener = self.network.attach(machine.address, handle, ADMIN)
        await self._nursery.start(self._run, machine)

    async def _run(
        self, machine: SimControlNode, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        with machine.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(machine.disk.serve)
                await nursery.start(
                    machine.running.run,
                    machine.listening,
                    lambda: {disk: DiskSpace(0, free) for disk, free in machine.capacities.items()},
                )
                nursery.start_soon(self._know_peers, machine)
                task_status.started()

    async def _know_peers(self, machine: SimControlNode) -> None:
        control = machine.running
        while True:
            revision = control.revision
            assert machine.bus is not None
            machine.bus.set_peers(
                {node.node: BusPeer(node.host, node.bus_port) for node in control.last_known_views.nodes()}
            )
            await control.changed(revision, "node/")

    def kill(self, number: int) -> None:
        machine = self.machines[number]
        assert machine.bus is not None
        assert machine.listener is not None
        machine.scope.cancel()
        machine.bus.close()
        machine.listener.close()
        machine.disk.crash()
        machine.control = None

    def cut(self, number: int) -> None:
        """Disconnect a node from the network without stopping it."""
        others = [NodeId(other) for other in self.machines if other != number]
        self.bus_carrier.cut([NodeId(number)], others)
        carrier = self.network.transport
        assert isinstance(carrier, LaneCarrier)
        for other in others:
            for pair in ((number, other), (other, number)):
                carrier.cut(*(str(self.machines[int(endpoint)].address) for endpoint in pair))

    def heal(self) -> None:
        self.bus_carrier.heal()
        carrier = self.network.transport
        assert isinstance(carrier, LaneCarrier)
        carrier.reconnect_all()

    # --- queries

    @property
    def running(self) -> list[ControlPlane]:
        return [machine.control for machine in self.machines.values() if machine.control is not None]

    @property
    def leader(self) -> int:
        """The leader's node ID, or 0 if there is none."""
        return next((control.me for control in self.running if control.is_leader), 0)

    def other_than(self, *numbers: int) -> ControlPlane:
        return next(control for control in self.running if control.me not in numbers)

    async def until(self, holds: Callable[[], bool], seconds: float = 20.0) -> float:
        """Wait until the condition holds, and return the elapsed time."""
        began = self.clock.now()
        await async_wait_until(holds, poll_seconds=POLL_SECONDS, simulated_seconds=seconds)
        return self.clock.now() - began

    async def ask(self, number: int, message: WireMessage, seconds: float = 10.0) -> WireMessage:
        """Send a request to the node as an administrator."""
        connection = self.network.as_peer(ADMIN, "admin").channel(self.machines[number].address)
        response = await connection.call(message, (), self.clock.now() + seconds)
        reply: WireMessage = response.message
        return reply

    async def create_volume(self, number: int, name: str) -> VolumeRecord:
        response = await self.ask(number, CreateVolume(name, "bucket", "", False, self.request()))
        assert isinstance(response, View)
        record = self.machines[number].running.views.volume_by_name(name)
        assert record is not None
        return record

    def owner_of(self, control: ControlPlane, name: str) -> tuple[int, int]:
        record = control.views.volume_by_name(name)
        assert record is not None
        return record.owner, record.epoch

    # --- invariants

    async def check(self) -> None:
        """Check continuously that no two nodes believe they hold the same volume."""
        while True:
            self.check_now()
            await trio.sleep(POLL_SECONDS)

    def check_now(self) -> None:
        holders: dict[VolumeId, list[NodeId]] = {}
        for control in self.running:
            if control.lease_valid(self.clock.now()):
                for volume in control.views.volumes_of(control.me):
                    holders.setdefault(volume.volume, []).append(control.me)
        twice = {volume: nodes for volume, nodes in holders.items() if len(nodes) > 1}
        assert not twice, f"held twice: {twice}"
        leaders = [control.me for control in self.running if control.is_leader and self._certain(control)]
        assert len(leaders) <= 1, f"certain to lead: {leaders}"

    def _certain(self, control: ControlPlane) -> bool:
        return control._replica.raft.lease_until > self.clock.now()


@asynccontextmanager
async def sim_cluster(n_nodes: int, seed: int = 1) -> AsyncGenerator[SimControlCluster]:
    """Start a cluster with the invariant checker and wait until it is stable."""
    clock = MockedClock()
    carrier = LaneCarrier(clock, random.Random(seed + 2))
    async with MemoryNetwork(clock, carrier=carrier) as network, trio.open_nursery() as nursery:
        cluster = SimControlCluster(nursery, network, seed)
        nursery.start_soon(cluster.bus_carrier.run)
        await cluster.init()
        for number in range(2, n_nodes + 1):
            await cluster.join(number)
        n_voters = 1 if n_nodes < 3 else 3 if n_nodes < 5 else 5
        await cluster.until(
            lambda: all(
                len(control.voters) == n_voters and control.lease_valid(clock.now())
                for control in cluster.running
            )
        )
        nursery.start_soon(cluster.check)
        yield cluster
        nursery.cancel_scope.cancel()


async def refused(cluster: SimControlCluster, number: int, message: WireMessage) -> BlockStoreError:
    try:
        response = await cluster.ask(number, message)
    except BlockStoreError as error:
        return error
    raise AssertionError(f"answered {response}")
