"""A simulated cluster whose nodes have several disks, which are unmounted, swapped, drained and given up."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from blockstore import Status, aio
from blockstore.daemon.disks.disk_set import may_start_without_disks
from blockstore.daemon.disks.removal import RemoveDiskService
from blockstore.daemon.disks.watch import DiskWatcher
from blockstore.daemon.node import StartFlags, StorageNode, open_node
from blockstore.daemon.setup.node_directory import DiskLocation, NodeFile
from blockstore.errors import NotFound
from blockstore.ids import DiskId, KiB
from tests.support.simulation import settings
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.product_log import capture_product_log
from tests.support.simulation.workload import EXPECTED_ERRORS
from tests.support.simulator.backends import SimBackend
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld

WAIT_SECONDS_MAX = 180.0
N_KEYS = 12
SMALL_CHUNKS: dict[str, int | float] = {
    "CHUNK_BYTES_MAX": 256 * KiB,
    "APPEND_BYTES_MAX": 64 * KiB,
    "SHARD_UNIT_BYTES": 4 * KiB,
    "JOURNAL_BATCH_BYTES_MAX": 8 * KiB,
    "INLINE_BYTES_MAX": 2 * KiB,
}


class _Directories:
    """A node's `node.json`. The cluster's `on_write` may cut the power before or after each write."""

    def __init__(self, cluster: DiskCluster, sim_node: SimNode) -> None:
        self._cluster, self._sim_node = cluster, sim_node

    def write(self, node_file: NodeFile) -> None:
        step = "mark" if len(node_file.disks) == len(self._sim_node.node_file.disks) else "drop"
        self._cluster.on_write(self._sim_node, f"before {step}")
        if self._sim_node.machine.is_on:
            self._sim_node.node_file = node_file
            self._cluster.on_write(self._sim_node, f"after {step}")

    def disk_path(self, location: DiskLocation) -> str:
        return f"/{location.directory}"

    def remove_leftovers(self, location: DiskLocation) -> None:
        pass  # A simulated disk has neither directories nor a lock file.


class DiskCluster(SimCluster):
    """Nodes that run the daemon's disk services."""

    def __init__(self, world: SimulatedWorld, nursery: trio.Nursery, n_disks: int, n_nodes: int = 3) -> None:
        super().__init__(world, nursery, n_nodes, n_disks=n_disks)
        self.on_write: Callable[[SimNode, str], None] = lambda _, __: None
        self.locations = {
            location.disk: (sim_node, location.directory)
            for sim_node in self.nodes
            for location in sim_node.node_file.disks
        }
        self.devices = {
            disk: node.machine.disk(directory) for disk, (node, directory) in self.locations.items()
        }
        self.mount_points: list[SimDisk] = []
        """The directories that unmounted disks have exposed. They must stay empty."""

    async def _run(self, sim_node: SimNode) -> None:
        life, node_file = sim_node.machine.life, sim_node.node_file
        new_backend = partial(SimBackend, sim_node.machine, node_file)
        try:
            flags = StartFlags(allows_missing_disks=await may_start_without_disks(node_file, new_backend))
            async with (
                open_node(node_file, new_backend(), start_flags=flags) as node,
                trio.open_nursery() as nursery,
            ):
                removals = RemoveDiskService(node, _Directories(self, sim_node))
                node.on_remove_disk = removals.take
                nursery.start_soon(removals.run)
                nursery.start_soon(DiskWatcher(node).run)
                if sim_node.machine.is_on:
                    sim_node.node = node
        finally:
            if sim_node.machine.life == life:
                sim_node.node = None

    def node_of(self, disk: int) -> SimNode:
        return self.locations[DiskId(disk)][0]

    def daemon_of(self, disk: int) -> StorageNode:
        node = self.node_of(disk).node
        assert node is not None
        return node

    def unmount(self, disk: int) -> SimDisk:
        """Fail the disk's open files, and return the empty directory that appears at its path."""
        (sim_node, directory), device = self.locations[DiskId(disk)], self.devices[DiskId(disk)]
        sim_node.machine.disks[f"unmounted {disk}"] = sim_node.machine.disks.pop(directory)
        device.is_unplugged = True
        self.mount_points.append(sim_node.machine.disk(directory))
        return self.mount_points[-1]

    def mount(self, disk: int) -> None:
        sim_node, directory = self.locations[DiskId(disk)]
        sim_node.machine.disks[directory] = sim_node.machine.disks.pop(f"unmounted {disk}")
        self.devices[DiskId(disk)].is_unplugged = False

    def restart(self, sim_node: SimNode, *, power: bool = True) -> None:
        self.kill(sim_node, power=power)
        self.start(sim_node)

    def copies(self) -> Counter[int]:
        """Count the chunks by the number of nodes that have an undamaged fragment in service."""
        holders = Counter(
            chunk
            for node in self.running
            for chunk in {
                fragment.chunk
                for store in node.disks.values()
                for fragment in store.inventory.by_chunk.values()
                if not fragment.damaged
            }
        )
        return Counter(holders.values())


class DiskScenario:
    """A client that knows what its bucket must contain."""

    def __init__(self, cluster: DiskCluster, store: aio.Store, bucket: aio.Bucket, seed: int) -> None:
        self.cluster, self.store, self.bucket, self.rng = cluster, store, bucket, random.Random(seed)
        self.expected: dict[str, bytes | None] = {}

    async def write(self, n_writes: int) -> None:
        """Put or delete random keys, and repeat each change until it is acknowledged."""
        for _ in range(n_writes):
            key, size = f"key-{self.rng.randrange(N_KEYS)}", self.rng.choice((0, 100, 100, 30_000, 90_000))
            value = self.rng.randbytes(size) if size else None
            with suppress(NotFound):
                await retry(
                    partial(self.bucket.put, key, value) if value else partial(self.bucket.delete, key)
                )
            self.expected[key] = value

    @asynccontextmanager
    async def under_load(self) -> AsyncGenerator[None]:
        is_over = trio.Event()

        async def load() -> None:
            while not is_over.is_set():
                await self.write(1)
                await trio.sleep(0.2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(load)
            yield
            is_over.set()

    async def wait_for_status(self, holds: Callable[[Status], bool]) -> Status:
        deadline = trio.current_time() + WAIT_SECONDS_MAX
        while not holds(status := await retry(self.store.status)):
            assert trio.current_time() < deadline, status
            await trio.sleep(0.5)
        return status

    async def wait_for_fact(self, code: str) -> Status:
        return await self.wait_for_status(lambda status: code in {fact.code for fact in status.facts})

    async def wait_for_state(self, disk: int, state: str) -> None:
        plan = partial(self.store.plan_disk_removal, self.cluster.node_of(disk).number, disk)
        with trio.fail_after(WAIT_SECONDS_MAX):
            while (await retry(plan)).state != state:  # noqa: ASYNC110
                await trio.sleep(0.5)

    async def verify(self, n_copies: int = 3) -> None:
        """Wait until the cluster is healthy, and check the data, its copies and the bare mount points."""
        await self.wait_for_status(lambda status: not status.severity and self._has_copies(n_copies))
        for key, value in self.expected.items():
            try:
                assert await self.bucket.get(key) == value, key
            except NotFound:
                assert value is None, key
        assert not any(path.names() or path.names("fragments") for path in self.cluster.mount_points)
        assert self.cluster.n_exits == 0

    def _has_copies(self, n_copies: int) -> bool:
        return set(self.cluster.copies()) == {n_copies}


async def retry[T](call: Callable[[], Awaitable[T]]) -> T:
    with trio.fail_after(WAIT_SECONDS_MAX):
        while True:
            with suppress(*EXPECTED_ERRORS):
                return await call()
            await trio.sleep(0.2)


def run_disk_scenario(
    scenario: Callable[[DiskScenario], Awaitable[None]],
    *,
    seed: int = 1,
    n_nodes: int = 3,
    n_disks: int = 2,
    policy: str = "replicated(3)",
    overrides: dict[str, int | float] | None = None,
) -> None:
    """Run a scenario on a cluster whose bucket already holds some data."""

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            cluster = DiskCluster(SimulatedWorld(seed), nursery, n_disks, n_nodes)
            for sim_node in cluster.nodes:
                cluster.start(sim_node)
            machine = cluster.new_client_machine()

            async def program() -> None:
                async with cluster.open_store(machine) as store:
                    await trio.sleep(3)
                    bucket = await store.create_bucket("photos", policy=policy)
                    client = DiskScenario(cluster, store, bucket, seed)
                    await client.write(40)
                    await scenario(client)

            await machine.live(program)
            nursery.cancel_scope.cancel()

    with settings.applied(SMALL_CHUNKS | (overrides or {})), capture_product_log(None):
        run_simulated(seed, main)


def run_random_disk_changes(seed: int) -> None:
    """Drain, unmount and give up random disks under load, while random nodes crash."""

    async def crash_nodes(client: DiskScenario, rng: random.Random) -> None:
        while True:
            await trio.sleep(rng.uniform(0.5, 8.0))
            client.cluster.restart(rng.choice(client.cluster.nodes), power=rng.random() < 0.5)

    async def change_disk(client: DiskScenario, rng: random.Random, sim_node: SimNode) -> None:
        cluster, disk = client.cluster, rng.choice(sim_node.node_file.disks).disk
        remove = partial(client.store.remove_disk, sim_node.number, disk)
        change = rng.choice(("drain", "cancel", "away", "dead", "dies in drain"))
        if change in ("drain", "cancel", "dies in drain"):
            await retry(remove)
            await trio.sleep(rng.uniform(0.0, 2.0))
        if change == "cancel":
            with suppress(NotFound):
                await retry(partial(client.store.keep_disk, sim_node.number, disk))
            return
        if change != "drain":
            cluster.unmount(disk)
        if change == "away":
            await trio.sleep(rng.uniform(0.0, 10.0))
            cluster.mount(disk)
            if sim_node.node is not None and disk in sim_node.node.disks:
                cluster.restart(sim_node)  # A disk that was never detached stays suspect until then.
            return
        if change == "dead":
            await client.wait_for_state(disk, "missing")
            await retry(remove)
        await client.wait_for_state(disk, "removed")

    async def scenario(client: DiskScenario) -> None:
        rng = random.Random(f"disks {seed}")
        for sim_node in rng.sample(client.cluster.nodes, 3):
            async with client.under_load(), trio.open_nursery() as nursery:
                nursery.start_soon(crash_nodes, client, rng)
                await change_disk(client, rng, sim_node)
                nursery.cancel_scope.cancel()
            await client.verify()

    lost_after = random.Random(seed).choice((3.0, 600.0))
    run_disk_scenario(scenario, seed=seed, overrides={"LOST_AFTER_SECONDS": lost_after})
