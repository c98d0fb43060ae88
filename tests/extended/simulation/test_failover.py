"""The pause that a failed owner causes, and the stalls that cause no failover, in simulated time."""

from __future__ import annotations

import random
import statistics
from collections.abc import Awaitable, Callable

import pytest
import trio

from blockstore import config
from blockstore.api.bucket import Bucket
from blockstore.api.store import Store
from tests.support.seeds import seeds
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.plan import CLOCK_RATES
from tests.support.simulation.product_log import capture_product_log
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld

MEDIAN_SECONDS_MAX = 0.84
"""Real daemons take about 0.05 s longer and must stay under 0.9 s."""
STALL_SECONDS = 0.65
N_PHASES = 12


class FailoverScenario:
    """A cluster with drifting clocks in which every node owns one bucket."""

    def __init__(self, cluster: SimCluster, store: Store, buckets: list[Bucket], rng: random.Random) -> None:
        self.cluster, self.store, self.buckets, self.rng = cluster, store, buckets, rng

    async def pick_owner(self, *, is_leader: bool) -> tuple[SimNode, Bucket]:
        leader = (await self.store.status()).leader
        bucket = self.rng.choice([b for b in self.buckets if (b._view.owner == leader) == is_leader])
        return self.cluster.node(bucket._view.owner), bucket

    def epochs(self) -> set[tuple[int, int]]:
        """Return every pair of volume and epoch that some node knows."""
        replicas = (node.control.views for node in self.cluster.running)
        return {(record.volume, record.epoch) for views in replicas for record in views.volumes()}

    async def stall(self, node: SimNode, seconds: float) -> None:
        """Freeze the node while all buckets are written, and let the cluster settle."""
        async with trio.open_nursery() as nursery:
            node.machine.freeze()
            for bucket in self.buckets:
                nursery.start_soon(bucket.put, "key", b"during")
            await trio.sleep(seconds)
            node.machine.thaw()
        await trio.sleep(1.0)


def simulate[T](seed: int, n_nodes: int, work: Callable[[FailoverScenario], Awaitable[T]]) -> T:
    results: list[T] = []

    async def main() -> None:
        world, rng = SimulatedWorld(seed), random.Random(seed)
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(world, nursery, n_nodes)
            for node in cluster.nodes:
                node.machine.clock.rate = rng.choice(CLOCK_RATES)
                node.machine.clock.set_wall(rng.random())
                cluster.start(node)
            client = cluster.new_client_machine()

            async def program() -> None:
                async with cluster.open_store(client) as store:
                    await trio.sleep(2.5)
                    buckets = [await store.create_bucket(f"b{n}") for n in range(n_nodes)]
                    for bucket in buckets:
                        await bucket.put("key", b"before")
                    results.append(await work(FailoverScenario(cluster, store, buckets, rng)))

            await client.live(program)
            nursery.cancel_scope.cancel()

    with capture_product_log(None):
        run_simulated(seed, main)
    return results[0]


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_writes_resume_in_under_a_second(fault: str, is_leader: bool) -> None:
    async def measure(scenario: FailoverScenario, phase: float) -> float:
        owner, bucket = await scenario.pick_owner(is_leader=is_leader)
        await trio.sleep(0.3 + phase * 2 * config.HEARTBEAT_SECONDS)
        if fault == "kill":
            scenario.cluster.kill(owner, power=False)
        else:
            owner.machine.freeze()
        began = trio.current_time()
        await bucket.put("key", b"after")
        pause = trio.current_time() - began
        owner.machine.thaw()
        assert await bucket.get("key") == b"after"
        return pause

    pauses = [
        simulate(seed, 5 if n % 3 == 2 else 3, lambda scenario, n=n: measure(scenario, n / 9))
        for n, seed in enumerate(seeds(9))
    ]
    assert statistics.median(pauses) < MEDIAN_SECONDS_MAX, pauses
    assert max(pauses) < 0.95, pauses


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
@pytest.mark.parametrize("seed", seeds(3))
def test_short_stall_moves_no_volume(seed: int, is_leader: bool) -> None:
    async def work(scenario: FailoverScenario) -> None:
        epochs = scenario.epochs()
        period = 2 * config.HEARTBEAT_SECONDS  # only every second heartbeat reaches all nodes
        for n in range(N_PHASES):
            node, _ = await scenario.pick_owner(is_leader=is_leader)
            # Every sixth stall begins just before a heartbeat, which is the worst case.
            await trio.sleep((n * period / N_PHASES - 0.001 - node.machine.clock.wall()) % period)
            await scenario.stall(node, STALL_SECONDS)
            assert scenario.epochs() == epochs, f"phase {n}"
        node, _ = await scenario.pick_owner(is_leader=is_leader)
        await scenario.stall(node, 1.0)
        assert scenario.epochs() != epochs, "a longer stall is a failure"

    simulate(seed, 3 if seed % 3 else 5, work)
