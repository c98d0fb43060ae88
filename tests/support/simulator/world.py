"""Simulated machines with their clocks, disks and links, all driven by one seed.

A machine outlives the processes that run on it. After a kill or power failure, the old process's messages and
queued disk operations have no effect. A frozen machine defers incoming events until it thaws. `trace` holds a
checksum of all events, which identifies a run.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from typing import Protocol

import msgspec
import trio

from blockstore.errors import BlockStoreError, ConnectionLost
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Address, Message, OnBusMessage
from blockstore.runtime.loop.step import current_step
from blockstore.runtime.net.memory_bus import MemoryBus
from blockstore.runtime.net.memory_rpc import MemoryListener, MemoryNetwork
from tests.support.simulator.bus import BusFaults
from tests.support.simulator.bus import SimBusCarrier as BusCarrier
from tests.support.simulator.clock import MachineClock
from tests.support.simulator.disk import PowerLost, SimDisk
from tests.support.simulator.encryption import create_key
from tests.support.simulator.link_rates import Direction, LinkRates
from tests.support.simulator.net import LinkFaults
from tests.support.simulator.net import SimRpcCarrier as LaneCarrier
from tests.support.simulator.packet_filter import PacketFilter
from tests.support.simulator.scheduler import Freezer, simulated_time

HELD_MAX = 20_000
"""Most events held for a frozen machine, a few seconds' worth. A real kernel would also drop the rest."""

FRAME_OVERHEAD_BYTES = 120
"""The frame prefix, and the headers of TLS, TCP, IP and Ethernet."""

HANG_UP_SECONDS = (0.000_2, 0.002)
"""Delay until peers see the connections of a dead process close."""


class TraceListener(Protocol):
    """A receiver of trace events. `machine` is "" for global events."""

    def __call__(self, when: float, machine: str, words: str) -> None: ...


Spy = Callable[["SimMachine", "SimMachine", Message], None]
"""A hook called with the sender, receiver and message before each request is sent."""

RequestHolder = Callable[["SimMachine", "SimMachine", Callable[[], None]], bool]
"""A hook called with a request's sender, receiver and delivery. It returns True to deliver it itself."""


class SimTrace:
    """A running checksum of all events, with an optional listener for their text."""

    def __init__(self) -> None:
        self.sum = 0
        self.n_events = 0
        self.listener: TraceListener | None = None

    def add(self, when: float, what: bytes) -> None:
        self.n_events += 1
        self.sum = zlib.crc32(what, zlib.crc32(b"%.9f " % when, self.sum))

    def log(self, when: float, machine: str, text: str) -> None:
        self.add(when, f"{machine} {text}".encode())
        if self.listener is not None:
            self.listener(when, machine, text)


class SimulatedWorld:
    """The machines and network of a simulation. Create it inside `scheduler.run_simulated`."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        time = simulated_time()
        self.clock = MachineClock(time)
        self.agenda = time.agenda
        self.trace = SimTrace()
        self.freezer = Freezer()
        self.step = current_step()
        self.machines: dict[str, SimMachine] = {}
        self.listeners: dict[tuple[str, int], MemoryListener] = {}
        self.rpc = LaneCarrier(self.clock, self.fork(), LinkFaults(), agenda=self.agenda)
        self.bus = BusCarrier(self.fork(), self.clock, BusFaults(), agenda=self.agenda)
        self.links = LinkRates(self.clock, self.agenda, random.Random(f"links {seed}"))
        self.packet_filter = PacketFilter()
        self.spy: Spy | None = None
        self.holder: RequestHolder | None = None
        self._at: dict[str, SimMachine] = {}  # by name and by address
        self._by_node: dict[NodeId, SimMachine] = {}

    def fork(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    def machine(self, name: str, *, node: NodeId | None = None, address: Address | None = None) -> SimMachine:
        """Create a machine with a random clock offset."""
        clock = MachineClock(simulated_time(), self.rng.uniform(10.0, 100_000.0))
        machine = SimMachine(self, name, clock)
        self.machines[name] = self._at[name] = machine
        if address is not None:
            self._at[str(address)] = machine
        if node is not None:
            machine.node = node
            self._by_node[node] = machine
        return machine

    def log(self, text: str, machine: str = "") -> None:
        self.trace.log(self.clock.now(), machine, text)

    def machine_of(self, task: trio.lowlevel.Task) -> str:
        """Return the name of the machine that runs `task`, or "" if there is none."""
        ancestor: trio.lowlevel.Task | None = task
        while ancestor is not None:
            for machine in self.machines.values():
                if machine.root is ancestor:
                    return machine.name
            nursery = ancestor.parent_nursery
            ancestor = None if nursery is None else nursery.parent_task
        return ""

    # --- links

    def cut(self, source: SimMachine, target: SimMachine) -> None:
        """Drop all messages from `source` to `target`."""
        self.rpc.cut(source.name, target.name)
        if source.node and target.node:
            self.bus.cut((source.node,), (target.node,), both_ways=False)

    def reconnect(self, source: SimMachine, target: SimMachine) -> None:
        self.rpc.reconnect(source.name, target.name)
        if source.node and target.node:
            self.bus.reconnect(source.node, target.node)

    def reconnect_all(self) -> None:
        self.rpc.reconnect_all()
        self.bus.heal()

    def set_link(
        self, source: SimMachine, target: SimMachine, lanes: LinkFaults | None, bus: BusFaults | None
    ) -> None:
        """Override the faults of one link in one direction, or restore the defaults with None."""
        self.rpc.set_link(source.name, target.name, lanes)
        if source.node and target.node:
            self.bus.set_link(source.node, target.node, bus)

    # --- Message transport for `memory_net.Carrier` and `memory_bus.Carrier`

    def carry_rpc(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        may_repeat: bool,
        about: Message,
        payload_bytes: int,
        is_bulk: bool = False,
    ) -> None:
        sender, receiver = self._at[source], self._at[target]
        if not sender.is_on:
            return
        if may_repeat and self.spy is not None:
            self.spy(sender, receiver, about)
            if not sender.is_on:
                return
        self.trace.add(self.clock.now(), f"{sender.name} {receiver.name} {type(about).__name__}".encode())
        if receiver.has_lost_quorum:
            return
        if not self.packet_filter.passes_rpc(
            sender.name, receiver.name, about, payload_bytes, may_repeat, self.clock.now(), is_bulk
        ):
            return
        guarded = receiver.guard(deliver, even_off=may_repeat)
        if self.holder is not None and self.holder(sender, receiver, guarded):
            return
        propagate = partial(self.rpc.transmit, sender.name, receiver.name, guarded, may_repeat=may_repeat)
        if (
            self.links.limits(sender.name, receiver.name)
            and receiver.is_on
            and self.rpc.is_heard(sender.name, receiver.name)
        ):
            n_bytes = FRAME_OVERHEAD_BYTES + payload_bytes + len(msgspec.msgpack.encode(about, enc_hook=str))
            self.links.send(
                deliver, Direction(sender.name, receiver.name, may_repeat, is_bulk), n_bytes, propagate
            )
        else:
            propagate()

    def is_heard(self, source: str, target: str) -> bool:
        sender = self._at[source]
        return sender.is_on and not sender.is_frozen and self.rpc.is_heard(sender.name, self._at[target].name)

    def carry_bus(self, sender: NodeId, to: NodeId, message: bytes) -> bool:
        if not self._by_node[sender].is_on:
            return False
        self.trace.add(self.clock.now(), message)
        source, target = self._by_node[sender], self._by_node.get(to)
        if target and not self.packet_filter.passes_bus(
            source.name, target.name, len(message), self.clock.now()
        ):
            return False
        return self.bus.transmit(sender, to, message)

    def can_connect(self, source: SimMachine, address: Address) -> bool:
        """Return True unless a blocked port or a cut link would drop a new connection."""
        target = self._at[str(address)].name
        return self.packet_filter.passes_connection(source.name, target) and self.rpc.connects(
            source.name, target
        )

    def hang_up(self, machine: SimMachine) -> None:
        """Notify all peers that their connections to `machine` have closed."""
        error = ConnectionLost(f"{machine.name}: the peer hung up")
        for other in self.machines.values():
            if other is not machine and other.is_on:
                delay = self.rng.uniform(*HANG_UP_SECONDS)
                for network in other.networks:
                    self.agenda.at(
                        self.clock.now() + delay, other.guard(partial(self._lose, network, machine, error))
                    )

    def break_connections(self, first: SimMachine, other: SimMachine) -> None:
        """Reset the connections between two machines. They may reconnect immediately."""
        for machine, peer in ((first, other), (other, first)):
            error = ConnectionLost(f"{peer.name}: the connection was reset")
            for network in machine.networks:
                self.agenda.at(self.clock.now(), machine.guard(partial(self._lose, network, peer, error)))

    def _lose(self, network: MemoryNetwork, machine: SimMachine, error: BlockStoreError) -> None:
        for address in list(network.addresses):
            if self._at.get(str(address)) is machine:
                network.drop_connections(address, error)


class SimMachine:
    def __init__(self, world: SimulatedWorld, name: str, clock: MachineClock) -> None:
        self.world, self.name, self.clock = world, name, clock
        self.node = NodeId(0)  # Set for machines on the bus.
        self.life = 0  # Incarnation: counts process starts.
        self.is_on = False
        self.is_frozen = False
        self.has_lost_quorum = False  # Powered off, so peers get no connection errors.
        self.disks: dict[str, SimDisk] = {}
        self.networks: list[MemoryNetwork] = []
        self._bus: MemoryBus | None = None
        self._rng = world.fork()
        self.root: trio.lowlevel.Task | None = None
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._deferred: list[Callable[[], None]] = []

    def __str__(self) -> str:
        return self.name

    # --- Resources for processes

    def fork(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def disk(self, directory: str) -> SimDisk:
        """Return the disk mounted at `directory`, creating it on first use."""
        disk = self.disks.get(directory)
        if disk is None:
            path = f"{self.name}/{directory}"
            rng = self.fork()
            seed = copy(rng).getrandbits(64)  # Half of the disks are encrypted.
            key = create_key(seed) if seed % 2 else None
            disk = self.disks[directory] = SimDisk(rng, self.clock, path=path, after=self._after, key=key)
        return disk

    def open_network(self) -> MemoryNetwork:
        """Create a network for the current process to enter and use through `as_peer`."""
        network = MemoryNetwork(
            self.clock, carrier=_Port(self.world), listeners=self.world.listeners, soon=self.soon
        )
        self.networks.append(network)
        return network

    def open_bus(self, on_message: OnBusMessage) -> MemoryBus:
        """Attach the current process to the bus."""
        life = self.life

        def heard(sender: NodeId, message: bytes) -> None:
            self._reach(life, False, partial(on_message, sender, message))

        self._bus = self.world.bus.join(MemoryBus(self.node, heard, _BusPort(self.world)))
        return self._bus

    # --- Event delivery

    def guard(self, call: Callable[[], None], *, even_off: bool = False) -> Callable[[], None]:
        """Wrap `call` so that it is dropped after this process exits and deferred while it is frozen."""
        return partial(self._reach, 0 if even_off else self.life, even_off, call)

    def _reach(self, life: int, even_off: bool, call: Callable[[], None]) -> None:
        if not self.is_on:
            if even_off and not self.has_lost_quorum:
                call()  # Lets the sender see a refused connection.
            return
        if life and life != self.life:
            return
        if self.is_frozen:
            if len(self._deferred) < HELD_MAX:
                self._deferred.append(partial(self._reach, life or self.life, False, call))
            return
        step = self.world.step
        try:
            step.begin()
            try:
                call()
            finally:
                step.end()
        except PowerLost:
            if self.is_on:
                raise

    def soon(self, call: Callable[[], None]) -> None:
        self.world.agenda.at(self.world.clock.now(), self.guard(call))

    def _after(self, seconds: float, call: Callable[[], None]) -> None:
        self.world.agenda.at(self.world.clock.now() + seconds / self.clock.rate, self.guard(call))

    # --- Process lifecycle

    async def live(self, program: Callable[[], Awaitable[None]]) -> None:
        """Run `program` until it returns or is killed. Its exceptions propagate unless it was killed."""
        assert not self.is_on
        self.life += 1
        self.is_on, self.has_lost_quorum = True, False
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        self.root = trio.lowlevel.current_task()
        for disk in self.disks.values():
            disk.power_on()
        try:
            with self._scope:
                await program()
        except Exception:
            if self.is_on:
                raise
        finally:
            if self.is_on:
                self.kill()
            self.root = None
            self._ended.set()

    async def ended(self) -> None:
        """Wait until the previous process has completely exited."""
        if self.life:
            await self._ended.wait()

    def kill(self) -> None:
        """Kill the process like SIGKILL. Written data stays in the cache, and connections close."""
        if self.is_on:
            self.has_lost_quorum = False
            self._stop()
            for disk in self.disks.values():
                disk.process_ended()
            self.world.hang_up(self)

    def power_off(self) -> None:
        """Cut the power, which may lose unsynced writes."""
        if self.is_on:
            self.has_lost_quorum = True
            self._stop()
        for disk in self.disks.values():
            disk.power_off()

    def _stop(self) -> None:
        self.thaw()
        self.is_on = False
        for network in self.networks:
            network.power_off()
        self.networks.clear()
        self.world.links.disconnect(self.name)
        if self._bus is not None:
            self._bus.close()
            self._bus = None
        self._deferred.clear()
        self._scope.cancel()

    def freeze(self) -> None:
        """Suspend the process like SIGSTOP."""
        if self.is_on and not self.is_frozen:
            assert self.root is not None
            self.is_frozen = True
            self.world.freezer.freeze(self.root)

    def thaw(self) -> None:
        """Resume the process like SIGCONT."""
        if self.is_frozen:
            assert self.root is not None
            self.is_frozen = False
            self.world.freezer.thaw(self.root)
            held, self._deferred = self._deferred, []
            now = self.world.clock.now()
            for call in held:
                self.world.agenda.at(now, call)


class _Port:
    """An adapter that routes a machine's RPC messages through the world."""

    __slots__ = ("_world",)

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world

    def transmit(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        *,
        may_repeat: bool,
        about: Message = None,
        payload_bytes: int = 0,
        is_bulk: bool = False,
    ) -> None:
        self._world.carry_rpc(source, target, deliver, may_repeat, about, payload_bytes, is_bulk)

    def is_moving(self, deliver: Callable[[], None]) -> bool:
        way = self._world.links.find(deliver)
        return (
            way is not None
            and self.is_heard(way.source, way.target)
            and self.is_heard(way.target, way.source)
        )

    def withdraw(self, deliver: Callable[[], None]) -> None:
        self._world.links.withdraw(deliver)

    def is_heard(self, source: str, target: str) -> bool:
        return self._world.is_heard(source, target)

    async def run(self) -> None:
        await trio.sleep_forever()  # The event queue delivers the messages.


class _BusPort:
    __slots__ = ("_world",)

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world

    def transmit(self, sender: NodeId, to: NodeId, message: bytes) -> bool:
        return self._world.carry_bus(sender, to, message)

    def unregister(self, bus: MemoryBus) -> None:
        self._world.bus.unregister(bus)
