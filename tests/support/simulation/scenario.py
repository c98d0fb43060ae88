"""Scripted test scenarios on a simulated cluster without random faults."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

import trio

from blockstore import aio
from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.ids import KiB
from blockstore.volume.serving.service import VolumeService
from tests.support.simulation import settings
from tests.support.simulation.cluster import SimCluster
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld

SETTLED_SECONDS = 60.0
QUICK: dict[str, int | float] = {
    "INLINE_BYTES_MAX": 256,
    "CHUNK_BYTES_MAX": 96 * KiB,
    "APPEND_BYTES_MAX": 64 * KiB,
    "SHARD_UNIT_BYTES": 4 * KiB,
    "LOST_AFTER_SECONDS": 3.0,
    "FOREIGN_SECONDS": 1.0,
}
VALUES = {f"{number}": bytes([number]) * 20 * KiB for number in range(12)}


class SimScenario:
    """An idle cluster with a bucket that holds `VALUES`."""

    def __init__(self, cluster: SimCluster, store: aio.Store, bucket: aio.Bucket) -> None:
        self.cluster, self.store, self.bucket = cluster, store, bucket
        self.watch = ClusterMonitor(cluster)

    async def settled(self) -> None:
        with trio.move_on_after(SETTLED_SECONDS):
            while self.watch.unsettled():  # noqa: ASYNC110 - looked at from outside
                await trio.sleep(0.5)
            return
        raise AssertionError(self.watch.unsettled())

    async def kill_nodes(self, rng: random.Random) -> None:
        """Kill and restart random nodes, one at a time, until cancelled."""
        while True:
            await trio.sleep(2 + rng.random() * 8)
            sim_node = rng.choice(self.cluster.nodes)
            self.cluster.kill(sim_node, power=rng.random() < 0.3)
            self.cluster.start(sim_node)
            await trio.sleep(4)

    async def has_all_values(self, bucket: aio.Bucket | None = None) -> bool:
        values = {name: await (bucket or self.bucket).get(name, timeout=20.0) for name in VALUES}
        return values == VALUES

    def service(self, name: str) -> VolumeService:
        """Return the owner that serves a volume."""
        nodes = [sim_node.node for sim_node in self.cluster.nodes if sim_node.node is not None]
        services = (node.host.find_service(volume) for node in nodes for volume in node.host.owned())
        return next(service for service in services if service and service.record.name == name)

    def n_fragments(self, number: int) -> int:
        node = self.cluster.node(number).node
        return 0 if node is None else sum(len(store._fragments) for store in node.disks.values())


def run(
    policy: str,
    n_nodes: int,
    script: Callable[[SimScenario], Awaitable[None]],
    more: dict[str, int | float] | None = None,
    machines: str = "",
    *,
    is_monitored: bool = False,
) -> None:
    """Run `script` on a new cluster. The settings in `more` override `QUICK`.

    `machines` has a letter for each node, which is the name of its machine. With `is_monitored`, the journal
    invariants are checked for every applied record.
    """

    async def main() -> None:
        world = SimulatedWorld(1)
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(world, nursery, n_nodes, machines)
            for sim_node in cluster.nodes:
                cluster.start(sim_node)

            async def program() -> None:
                async with cluster.open_store(world.machines["client 1"]) as store:
                    over_nodes = pin_stored_domain(policy, n_nodes)
                    bucket = await store.create_bucket("x", policy=over_nodes, timeout=20.0)
                    for name, value in VALUES.items():
                        await bucket.put(name, value, timeout=20.0)
                    await script(SimScenario(cluster, store, bucket))

            monitor = ClusterMonitor(cluster)
            with monitor.listening_to_owners() if is_monitored else nullcontext():
                await cluster.new_client_machine().live(program)
            assert not monitor.violations, monitor.violations[:3]
            nursery.cancel_scope.cancel()

    with settings.applied(QUICK | (more or {})):
        run_simulated(1, main)
