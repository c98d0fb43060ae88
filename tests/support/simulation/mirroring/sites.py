"""Two simulated clusters, and client processes that use both.

Each cluster has its own `SimulatedWorld`, so node, volume and chunk IDs overlap as they do between real
clusters. A process has one machine in each world. The machine in the other site's world stands for its end
of the link between the sites, which is slow and can be cut.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import product

import trio

from blockstore.client.session import VolumeSession
from blockstore.runtime.interfaces import Message
from tests.support.simulation.cluster import SimCluster
from tests.support.simulator.net import LinkFaults
from tests.support.simulator.world import SimMachine, SimulatedWorld

VOLUME = "data"
LINK = LinkFaults(delay_min=0.002, delay_max=0.02, repetition=0.02)

Operation = Callable[[VolumeSession, VolumeSession], Awaitable[object]]
"""Work on the sessions with the peer's volume and the local volume, in that order."""


class SimSite:
    """A cluster and its world."""

    peer: SimSite

    def __init__(self, name: str, seed: int, nursery: trio.Nursery, n_nodes: int) -> None:
        self.name, self.world = name, SimulatedWorld(seed)
        self.cluster = SimCluster(self.world, nursery, n_nodes, "abcde"[:n_nodes])
        self.processes: dict[SimMachine, SimProcess] = {}
        self.world.spy = self._on_request
        for sim_node in self.cluster.nodes:
            self.cluster.start(sim_node)

    def _on_request(self, sender: SimMachine, receiver: SimMachine, message: Message) -> None:
        if (process := self.processes.get(sender)) is not None:
            process.on_request(self, receiver)

    def restart_node(self, machine: SimMachine, *, power: bool) -> None:
        sim_node = self.cluster.node(machine.node)
        self.cluster.kill(sim_node, power=power)
        self.cluster.start(sim_node)


def connect(first: SimSite, second: SimSite) -> None:
    """Make two sites each other's peer."""
    first.peer, second.peer = second, first
    second.world.freezer = first.world.freezer  # Both worlds share one run queue.


class SimProcess:
    """A copier or a command that runs at one site. Each of its requests is a step."""

    def __init__(self, site: SimSite, kind: str) -> None:
        self.site, self._kind = site, kind
        self._near = site.cluster.new_client_machine()
        self._far = site.peer.cluster.new_client_machine()
        self._far.clock = self._near.clock
        self.n_steps = 0
        self.before_step: Callable[[SimSite, SimMachine], None] | None = None
        """Called with the receiving site and node before each request is sent."""
        for source, target in self._links():
            site.peer.world.set_link(source, target, LINK, None)

    def _links(self) -> list[tuple[SimMachine, SimMachine]]:
        outbound = list(product([self._far], [node.machine for node in self.site.peer.cluster.nodes]))
        return outbound + [(target, source) for source, target in outbound]

    def on_request(self, site: SimSite, receiver: SimMachine) -> None:
        self.n_steps += 1
        if self.before_step is not None:
            self.before_step(site, receiver)

    async def run(self, operation: Operation) -> bool:
        """Run `operation` with new sessions. Return False if the process was killed."""
        site, peer = self.site, self.site.peer
        is_complete = False

        async def program() -> None:
            nonlocal is_complete
            async with (
                site.cluster.open_store(self._near) as near,
                peer.cluster.open_store(self._far, is_remote=True) as far,
            ):
                await operation(far._session(VOLUME, self._kind), near._session(VOLUME, self._kind))
                is_complete = self._near.is_on

        site.processes[self._near] = peer.processes[self._far] = self
        try:
            await self._near.live(lambda: self._far.live(program))
        finally:
            for end, machine in ((site, self._near), (peer, self._far)):
                del end.processes[machine], end.world.machines[machine.name]
        return is_complete

    def kill(self) -> None:
        self._near.kill()
        self._far.kill()

    def freeze(self) -> None:
        self._near.freeze()
        self._far.freeze()

    def thaw(self) -> None:
        self._near.thaw()
        self._far.thaw()

    def cut(self) -> None:
        """Drop all messages between this process and the other site."""
        for source, target in self._links():
            self.site.peer.world.cut(source, target)

    def reconnect(self) -> None:
        for source, target in self._links():
            self.site.peer.world.reconnect(source, target)
