"""A simulated cluster that runs the real node and client code on machines with fault injection."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from blockstore.api.store import Store
from blockstore.api.store_methods.base import StoreResources
from blockstore.client.cluster import ClusterSession
from blockstore.daemon.disks.replacement import replace_empty_disks
from blockstore.daemon.disks.watch import DiskWatcher, watch_control_directory
from blockstore.daemon.node import StorageNode, open_node
from blockstore.daemon.setup.node_directory import CONTROL, NodeFile
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import Address, Peer
from blockstore.runtime.trio_caller import TrioCaller
from tests.support.simulation.bootstrap import make_machines
from tests.support.simulator.backends import SimBackend
from tests.support.simulator.local_reads import SimLocalFiles
from tests.support.simulator.world import SimMachine, SimulatedWorld

REVIVE_SECONDS = 1.0
"""Delay before the simulated supervisor restarts a daemon that exited."""


@dataclass(eq=False)
class SimNode:
    """A node's machine, configuration and running daemon."""

    machine: SimMachine
    node_file: NodeFile
    node: StorageNode | None = None
    n_starts: int = 0
    has_waiters: bool = False
    machine_name: str = ""
    watches_disks: trio.Event = field(default_factory=trio.Event)
    """Set by the first unmount. Until then, the watchers would only cost time."""

    @property
    def number(self) -> int:
        return self.node_file.node

    def unmount(self, *, with_control: bool = False) -> None:
        """Unmount all data disks and, with `with_control`, the node's directory, which stops the node."""
        for location in self.node_file.disks:
            self.machine.disk(location.directory).is_unmounted = True
        self.machine.disk(CONTROL).is_unmounted = with_control
        self.watches_disks.set()

    def mount(self) -> None:
        for disk in self.machine.disks.values():
            disk.is_unmounted = False


class SimCluster:
    def __init__(
        self, world: SimulatedWorld, nursery: trio.Nursery, n_nodes: int, layout: str = "", n_disks: int = 1
    ) -> None:
        """Create the nodes. `layout` has a letter for each node's machine name (`machines.py`)."""
        self.world, self._nursery = world, nursery
        self.nodes = [
            SimNode(machine, facts) for machine, facts in make_machines(world, n_nodes, layout, n_disks)
        ]
        for sim_node, name in zip(self.nodes, layout, strict=False):
            sim_node.machine_name = name
        self.n_exits = 0
        self._n_clients = 0

    def node(self, number: int) -> SimNode:
        return next(sim_node for sim_node in self.nodes if sim_node.number == number)

    def nodes_on(self, machine_name: str) -> list[SimNode]:
        return [sim_node for sim_node in self.nodes if sim_node.machine_name == machine_name]

    @property
    def running(self) -> list[StorageNode]:
        return [sim_node.node for sim_node in self.nodes if sim_node.node is not None]

    # --- Starting and stopping nodes

    def start(self, sim_node: SimNode) -> None:
        if not sim_node.has_waiters and sim_node in self.nodes:
            sim_node.has_waiters = True
            sim_node.n_starts += 1
            self._nursery.start_soon(self._supervise, sim_node, sim_node.n_starts)

    def kill(self, sim_node: SimNode, *, power: bool) -> None:
        sim_node.has_waiters, sim_node.node = False, None
        if power:
            sim_node.machine.power_off()
        else:
            sim_node.machine.kill()

    def scrap(self, sim_node: SimNode) -> None:
        """Kill the node and remove its machine permanently."""
        self.kill(sim_node, power=False)
        self.nodes.remove(sim_node)

    async def _supervise(self, sim_node: SimNode, start: int) -> None:
        """Run the node and restart it when it exits, until it is killed."""
        await sim_node.machine.ended()
        while sim_node.has_waiters and sim_node.n_starts == start:
            try:
                await sim_node.machine.live(lambda: self._run(sim_node))
            except BlockStoreError as error:
                # A daemon waits for its directory instead of exiting.
                self.n_exits += not sim_node.machine.disk(CONTROL).was_found_gone
                self.world.log(f"ends by itself: {type(error).__name__}: {error}", sim_node.machine.name)
                await trio.sleep(REVIVE_SECONDS)

    async def _run(self, sim_node: SimNode) -> None:
        life = sim_node.machine.life
        while any(disk.is_unmounted for disk in sim_node.machine.disks.values()):  # noqa: ASYNC110
            await trio.sleep(REVIVE_SECONDS)
        self.world.log("starts", sim_node.machine.name)

        def write(node_file: NodeFile) -> None:
            sim_node.node_file = node_file

        try:
            await replace_empty_disks(
                sim_node.node_file,
                lambda: SimBackend(sim_node.machine, sim_node.node_file),
                write,
                accept_external=lambda _: False,
            )
            async with open_node(
                sim_node.node_file, SimBackend(sim_node.machine, sim_node.node_file)
            ) as node:
                if sim_node.machine.is_on:
                    sim_node.node = node
                    self.world.log("serves", sim_node.machine.name)
                await sim_node.watches_disks.wait()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(watch_control_directory, node)
                    nursery.start_soon(DiskWatcher(node).run)
        finally:
            if sim_node.machine.life == life:
                sim_node.node = None

    # --- clients

    def new_client_machine(self) -> SimMachine:
        self._n_clients += 1
        return self.world.machine(f"client {self._n_clients}")

    def open_store(
        self, machine: SimMachine, first: SimNode | None = None, *, is_remote: bool = False
    ) -> Store:
        """Open the store as a client on `machine`. The client contacts `first` before the other nodes.

        A remote client never reads directly from the nodes' disks.
        """
        return Store(self._opened(machine, first, is_remote))

    @asynccontextmanager
    async def _opened(
        self, machine: SimMachine, first: SimNode | None, is_remote: bool
    ) -> AsyncGenerator[StoreResources]:
        nodes = sorted(self.nodes, key=lambda sim_node: sim_node is not first)
        seeds = [Address(sim_node.node_file.host, sim_node.node_file.port) for sim_node in nodes]
        peer = Peer("client", machine.name, "admin")
        async with machine.open_network() as network:
            caller = TrioCaller(network.as_peer(peer, machine.name), machine.clock)
            near_files = None if is_remote else self._local_files(machine.fork())
            cluster = ClusterSession(caller, seeds, machine.fork(), local_files=near_files)
            yield StoreResources(cluster, _inline, None, machine.clock.wall)

    def _local_files(self, rng: random.Random) -> SimLocalFiles | None:
        """Give half of the clients short-circuit read access to the disks of all powered nodes."""
        if rng.random() < 0.5:
            return None
        machines = [sim_node.machine for sim_node in self.nodes]
        return SimLocalFiles(
            lambda: [
                disk for machine in machines if not machine.has_lost_quorum for disk in machine.disks.values()
            ]
        )


async def _inline[T](work: Callable[[], T]) -> T:
    return work()
