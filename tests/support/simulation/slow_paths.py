"""Transfers with production limits over slow links and disks, and the bytes that they cost (invariant 21)."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import trio

from blockstore import aio
from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.config import INLINE_BYTES_MAX
from blockstore.ids import KiB, MiB
from blockstore.placement.policy import Policy
from tests.support.simulation.cluster import SimCluster
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.link_rates import MBIT
from tests.support.simulator.net import LinkFaults
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld

CLIENT = "client 1"
LARGE_COST_MAX, SMALL_COST_MAX = 1.05, 1.5
"""The bytes that may cross a link for each byte that is needed."""


@dataclass
class SlowCluster:
    """A cluster with an empty bucket and a remote client."""

    cluster: SimCluster
    store: aio.Store
    bucket: aio.Bucket

    @property
    def world(self) -> SimulatedWorld:
        return self.cluster.world

    @property
    def disks(self) -> list[SimDisk]:
        return [node.machine.disk(node.node_file.disks[0].directory) for node in self.cluster.nodes]

    def limit(self, *, client_mbit: float = 1e5, node_mbit: float = 1e5, round_trip: float = 0.000_4) -> None:
        self.world.links.rates = {node.machine.name: node_mbit * MBIT for node in self.cluster.nodes}
        self.world.links.rates[CLIENT] = client_mbit * MBIT
        self.world.rpc.faults = LinkFaults(round_trip / 2, round_trip / 2)

    async def measure(self, *transfers: Callable[[], Awaitable[object]]) -> tuple[int, float]:
        """Run the transfers concurrently. Return the bytes that all machines have sent, and the seconds."""
        sent = self.world.links.sent_bytes
        before, began = sent.total(), trio.current_time()
        async with trio.open_nursery() as nursery:
            for transfer in transfers:
                nursery.start_soon(transfer)
        return sent.total() - before, trio.current_time() - began

    async def check_value(self, name: str, value: bytes) -> None:
        is_equal = await self.bucket.get(name) == value
        assert is_equal, name


def run(
    script: Callable[[SlowCluster], Awaitable[None]],
    policy: str = "replicated(3)",
    n_nodes: int = 3,
    seed: int = 1,
) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(SimulatedWorld(seed), nursery, n_nodes)
            for node in cluster.nodes:
                cluster.start(node)
            machine = cluster.new_client_machine()

            async def program() -> None:
                async with cluster.open_store(machine, is_remote=True) as store:
                    await trio.sleep(3)
                    bucket = await store.create_bucket("x", policy=pin_stored_domain(policy, n_nodes))
                    await bucket.put("first", b"x")
                    await script(SlowCluster(cluster, store, bucket))

            await machine.live(program)
            nursery.cancel_scope.cancel()

    run_simulated(seed, main)


def run_seed(seed: int) -> None:
    """Write and read values over the paths that the seed chooses, and check the bytes per byte needed."""
    rng = random.Random(f"slow paths {seed}")
    policy, n_nodes = rng.choice((("replicated(3)", 3), ("replicated(2)", 3), ("ec(2,1)", 3), ("ec(3,2)", 5)))
    client_mbit, node_mbit = rng.choice(((10, 1e3), (100, 1e3), (1e3, 10), (100, 100), (10, 10), (1e3, 1e3)))
    disk_rate, round_trip = rng.choice((0, 0, 5e6, 25e6)), rng.choice((0.000_4, 0.04))
    size, count = rng.choice(
        ((32 * KiB, 128), (128 * KiB, 64), (512 * KiB, 32), (3 * MiB, 8), (17 * MiB, 1), (9 * MiB, 3))
    )
    values = {str(number): rng.randbytes(size) for number in range(count)}
    setup = f"{policy} {client_mbit=} {node_mbit=} {disk_rate=} {round_trip=} {size=} {count=}"
    is_small = size <= INLINE_BYTES_MAX
    scheme = Policy.parse(policy).journal_policy() if is_small else Policy.parse(policy)

    async def script(slow: SlowCluster) -> None:
        slow.limit(client_mbit=client_mbit, node_mbit=node_mbit, round_trip=round_trip)
        for disk in slow.disks:
            disk.bytes_per_second = disk_rate
        idle_bytes, idle_seconds = await slow.measure(partial(trio.sleep, 10))  # The nodes' probes.
        for transfer, copies in ((slow.bucket.put, (scheme.k + scheme.m) / scheme.k), (slow.check_value, 1)):
            n_bytes, seconds = await slow.measure(*(partial(transfer, *item) for item in values.items()))
            cost = (n_bytes - idle_bytes * seconds / idle_seconds) / (copies * size * count)
            assert 0.95 < cost <= (SMALL_COST_MAX if is_small else LARGE_COST_MAX), (
                f"{transfer.__name__} {cost:.2f}: {setup}"
            )

    with patch("blockstore.daemon.port_probe.IDLE_CHECKS", 0):  # The baseline needs the probes of busy nodes.
        run(script, policy, n_nodes, seed)
