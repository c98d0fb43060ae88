"""A simulated cluster of machines with several daemons each, and counts of its background traffic."""

from __future__ import annotations

import string
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

import pytest
import trio

from blockstore.api.bucket import Bucket
from blockstore.api.store import Store
from blockstore.codec.messages import Ping, Status
from blockstore.control.service import ControlPlane
from blockstore.ids import KiB, NodeId
from blockstore.runtime.interfaces import Message
from tests.support.simulation import settings
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.product_log import capture_product_log
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimMachine, SimulatedWorld

ALL_TO_ALL: dict[str, int | float] = {"ALL_TO_ALL_NODES_MAX": 1_000_000}

SENT_MAX = 55
"""Bus messages and pings per second of an idle node that is not a voter, regardless of the cluster's size.

With each heartbeat it also sends a Raft response, a probe, a reply to a probe and on average one ping.
"""
FAILOVER_FACTOR = 2.0
"""The increase in the second after the leader's failure, from heartbeats to voters, commits and events."""
LEADER_SENT_PER_NODE_MAX = 32
"""A lease, a summary and a Raft heartbeat per node and heartbeat, and the leader's own probes."""

WAIT_SECONDS_MAX = 60.0
WRITE_PAUSE_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Rates:
    """One node's bus messages and data port pings per second, and the bytes per second on the bus."""

    sent: float
    received: float
    sent_bytes: float
    received_bytes: float


class LargeCluster:
    def __init__(self, cluster: SimCluster, store: Store) -> None:
        self.cluster, self.store, self.world = cluster, store, cluster.world

    def control(self, number: int) -> ControlPlane:
        node = self.cluster.node(number).node
        assert node is not None
        return node.control

    @property
    def leader(self) -> ControlPlane:
        return next(node.control for node in self.cluster.running if node.control.is_leader)

    def learners(self) -> list[int]:
        voters = self.leader.voters
        return [node.control.me for node in self.cluster.running if node.control.me not in voters]

    def machine_with(self, node: int) -> list[SimNode]:
        """Return the daemons that share the node's machine."""
        views = self.leader.views
        return [self.cluster.node(number) for number in views.machines()[views.machine_of(NodeId(node))]]

    def cut(self, first: int, others: Collection[int]) -> None:
        """Cut the links between a node and the others in both directions."""
        for other in set(others) - {first}:
            ends = self.cluster.node(first).machine, self.cluster.node(other).machine
            self.world.cut(*ends)
            self.world.cut(*reversed(ends))

    async def until(self, condition: Callable[[], object], seconds: float = WAIT_SECONDS_MAX) -> None:
        with trio.fail_after(seconds):
            while not condition():  # noqa: ASYNC110 - observed from outside
                await trio.sleep(0.05)

    async def status_when(
        self, condition: Callable[[Status], object], seconds: float = WAIT_SECONDS_MAX
    ) -> Status:
        deadline = trio.current_time() + seconds
        while not condition(status := await self.store.status()):
            assert trio.current_time() < deadline, status.facts
            await trio.sleep(0.25)
        return status

    async def measure(self, seconds: float) -> dict[int, Rates]:
        """Count the traffic of every running node for the given time."""
        sent, received, sent_bytes, received_bytes = (Counter[int]() for _ in range(4))
        carry = self.world.carry_bus

        def count_bus(sender: NodeId, to: NodeId, message: bytes) -> bool:
            sent[sender] += 1
            received[to] += 1
            sent_bytes[sender] += len(message)
            received_bytes[to] += len(message)
            return carry(sender, to, message)

        def count_ping(sender: SimMachine, receiver: SimMachine, message: Message) -> None:
            if isinstance(message, Ping):
                sent[sender.node] += 1
                received[receiver.node] += 1

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.world, "carry_bus", count_bus)
            patch.setattr(self.world, "spy", count_ping)
            await trio.sleep(seconds)
        counters = sent, received, sent_bytes, received_bytes
        nodes = (node.control.me for node in self.cluster.running)
        return {node: Rates(*(counter[node] / seconds for counter in counters)) for node in nodes}


def run_large[T](
    n_machines: int,
    nodes_per_machine: int,
    script: Callable[[LargeCluster], Awaitable[T]],
    overrides: dict[str, int | float] | None = None,
    seed: int = 1,
) -> T:
    """Run `script` once all nodes of a new cluster see each other."""
    results: list[T] = []
    layout = string.ascii_letters[:n_machines] * nodes_per_machine
    n_nodes = n_machines * nodes_per_machine

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(SimulatedWorld(seed), nursery, n_nodes, layout)
            for node in cluster.nodes:
                cluster.start(node)
            client = cluster.new_client_machine()

            async def program() -> None:
                async with cluster.open_store(client) as store:
                    case = LargeCluster(cluster, store)
                    await case.until(
                        lambda: sum(len(node.control.live_nodes()) for node in cluster.running) == n_nodes**2
                    )
                    results.append(await script(case))

            await client.live(program)
            nursery.cancel_scope.cancel()

    with settings.applied(overrides or {}), capture_product_log(None):
        run_simulated(seed, main)
    return results[0]


def check_rates(case: LargeCluster, rates: dict[int, Rates], factor: float = 1.0) -> None:
    """Assert that only the voters' traffic depends on the size of the cluster, and only linearly."""
    learners, learner_max = case.learners(), factor * SENT_MAX
    assert max(rates[node].sent for node in learners) <= learner_max
    assert max(rates[node].received for node in learners) <= 1.5 * learner_max
    busiest = max(max(rate.sent, rate.received) for rate in rates.values())
    assert busiest <= factor * LEADER_SENT_PER_NODE_MAX * len(case.cluster.nodes) + learner_max


@dataclass(slots=True)
class MachineFailure:
    """What the clients saw while a machine failed."""

    n_acknowledged: int = 0
    longest_pause_seconds: float = 0.0
    longest_large_pause_seconds: float = 0.0
    """The same for large values, whose writers also wait for the failed members of their data chunks."""


async def fail_leader_machine(case: LargeCluster, n_buckets: int = 4) -> MachineFailure:
    """Cut the power of the leader's machine during writes, and check data, liveness and traffic."""
    store, outcome = case.store, MachineFailure()
    victims = case.machine_with(case.leader.me)
    dead = {victim.number for victim in victims}
    buckets = [await store.create_bucket(f"b{number}") for number in range(n_buckets)]
    while not dead.intersection(bucket._view.owner for bucket in buckets):
        buckets.append(await store.create_bucket(f"b{len(buckets)}"))
    buckets = buckets[-n_buckets:]
    written: list[tuple[Bucket, str, bytes]] = []
    is_done = False

    async def write(bucket: Bucket, n_bytes: int) -> None:
        while not is_done:
            key, began = f"key-{outcome.n_acknowledged}-{bucket._view.name}-{n_bytes}", trio.current_time()
            value = key.encode().ljust(n_bytes)
            await bucket.put(key, value)
            written.append((bucket, key, value))
            outcome.n_acknowledged += 1
            pause = trio.current_time() - began
            if n_bytes == KiB:
                outcome.longest_pause_seconds = max(outcome.longest_pause_seconds, pause)
            else:
                outcome.longest_large_pause_seconds = max(outcome.longest_large_pause_seconds, pause)
            await trio.sleep(WRITE_PAUSE_SECONDS)

    async def watch_survivors() -> None:
        survivors = {node.number for node in case.cluster.nodes} - dead
        while not is_done:
            for node in case.cluster.running:
                assert node.control.live_nodes() >= survivors, f"node {node.control.me} misses a healthy node"
            await trio.sleep(0.05)

    async with trio.open_nursery() as nursery:
        for bucket in buckets:
            nursery.start_soon(write, bucket, KiB)
        nursery.start_soon(write, buckets[-1], 200 * KiB)
        nursery.start_soon(watch_survivors)
        check_rates(case, await case.measure(2.0))
        for victim in victims:
            case.cluster.kill(victim, power=True)
        check_rates(case, await case.measure(1.0), FAILOVER_FACTOR)
        n_before = len(written)
        check_rates(case, await case.measure(2.0))
        assert {bucket._view.name for bucket, _, _ in written[n_before:]} == {b._view.name for b in buckets}
        is_done = True
    assert all(node.control.live_nodes().isdisjoint(dead) for node in case.cluster.running)
    for bucket, key, value in written:
        assert await bucket.get(key) == value
    status = await store.status()
    assert {node.node for node in status.nodes if not node.live} == dead
    assert not {"data-lost", "link-cut", "no-owner"}.intersection(fact.code for fact in status.facts)
    return outcome
