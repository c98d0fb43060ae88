"""A node is killed and returns among many idle buckets and two busy ones, on disks with 8 ms accesses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from unittest import mock

import trio

from blockstore import aio
from blockstore.control.balancing import OWNERS_STABLE_SECONDS
from blockstore.control.service import ControlPlane
from blockstore.ids import VolumeId
from tests.support.simulation import settings
from tests.support.simulation.cluster import SimCluster
from tests.support.simulation.product_log import capture_product_log
from tests.support.simulator import disk_content
from tests.support.simulator.disk_content import put
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld

ACCESS_SECONDS = 0.008
PUT_INTERVAL_SECONDS = 0.2
PAUSE_SECONDS_MAX = 1.5
FIRST_READ_SECONDS_MAX = 0.05
IDLE_SECONDS = 2.0
"""Replaces the time until hibernation. Simulating awake volumes for longer only costs CPU time."""
N_SAMPLES = 20
_ZERO_PAGE = bytes(disk_content.PAGE_BYTES)


@dataclass
class PhaseResult:
    """What happened between a fault and the end of the cluster's reaction to it."""

    seconds: float = 0.0
    longest_put_seconds: float = 0.0
    n_commits: int = 0
    n_moved: int = 0
    n_unmoved_commits: int = 0  # changes to the records of idle volumes that kept their owner
    spread: list[int] = field(default_factory=list)


@dataclass
class ManyVolumesResult:
    killed: PhaseResult
    returned: PhaseResult
    orphan_read_seconds: float  # a read of the dead node's last idle volume, from the time of the kill
    first_read_seconds: float  # the slowest first read of a hibernating volume


class _Scenario:
    def __init__(self, cluster: SimCluster, store: aio.Store, n_volumes: int) -> None:
        self._cluster, self._store, self._n_volumes = cluster, store, n_volumes
        self._buckets: list[aio.Bucket] = []
        self._busy: list[aio.Bucket] = []
        self._orphan_read_seconds = 0.0

    async def run(self, kill_leader: bool) -> ManyVolumesResult:
        await self._create()
        for sim_node in self._cluster.nodes:
            for disk in sim_node.machine.disks.values():
                disk.more_seconds = ACCESS_SECONDS
        leader = self._cluster.running[0].control.leader
        victim = next(node for node in self._cluster.nodes if (node.number == leader) == kill_leader)
        control = next(node.control for node in self._cluster.running if node.control.me != victim.number)
        *_, orphan, busy_orphan = (b for b in self._buckets if b._view.owner == victim.number)
        self._busy = [busy_orphan, next(b for b in self._buckets if b._view.owner != victim.number)]

        def kill(nursery: trio.Nursery) -> None:
            self._cluster.kill(victim, power=False)
            nursery.start_soon(self._read_orphan, orphan)

        killed = await self._measure(control, kill, lambda: len(control.views.owner_counts()) == 2)
        returned = await self._measure(
            control, lambda _: self._cluster.start(victim), lambda: self._is_even(control)
        )
        await trio.sleep(3 * IDLE_SECONDS)
        return ManyVolumesResult(killed, returned, self._orphan_read_seconds, await self._read_samples())

    async def _create(self) -> None:
        await trio.sleep(3)  # Until the nodes have heard each other, they would not all receive volumes.
        for number in range(self._n_volumes):
            self._buckets.append(await self._store.create_bucket(f"b{number}", policy="replicated(3)"))
            await self._buckets[-1].put("key", b"%d" % number)
        await trio.sleep(3 * IDLE_SECONDS)

    def _is_even(self, control: ControlPlane) -> bool:
        counts = control.views.owner_counts()
        return len(counts) == 3 and max(counts.values()) - min(counts.values()) <= 1

    async def _measure(
        self, control: ControlPlane, fault: Callable[[trio.Nursery], None], has_moved: Callable[[], bool]
    ) -> PhaseResult:
        """Inject a fault under load, and wait until the volumes have moved and all of them are served."""
        result, views, changes = PhaseResult(), control.views, Counter[VolumeId]()
        is_over = trio.Event()
        async with trio.open_nursery() as writers, trio.open_nursery() as nursery:
            for bucket in self._busy:
                await bucket.put("busy", b"")
                writers.start_soon(self._write, bucket, result, is_over)
            await trio.sleep(1)
            owners = {record.volume: record.owner for record in views.volumes()}
            revision, start = control.revision, trio.current_time()
            nursery.start_soon(_count_changes, control, changes)
            fault(writers)
            with trio.fail_after(2 * OWNERS_STABLE_SECONDS + self._n_volumes / 5):
                while not has_moved() or control.observed().safety(views).unknown:  # noqa: ASYNC110
                    await trio.sleep(1)
            result.seconds = trio.current_time() - start
            await trio.sleep(5)  # Late reactions to the fault also count.
            is_over.set()
            nursery.cancel_scope.cancel()
        moved = {record.volume for record in views.volumes() if record.owner != owners[record.volume]}
        expected = moved | {bucket._view.volume for bucket in self._busy}
        result.n_commits, result.n_moved = control.revision - revision, len(moved)
        result.n_unmoved_commits = sum(n for volume, n in changes.items() if volume not in expected)
        result.spread = [len(views.volumes_of(node.node)) for node in views.nodes()]
        return result

    async def _write(self, bucket: aio.Bucket, result: PhaseResult, is_over: trio.Event) -> None:
        while not is_over.is_set():
            start = trio.current_time()
            await bucket.put("busy", b"value")
            result.longest_put_seconds = max(result.longest_put_seconds, trio.current_time() - start)
            await trio.sleep(PUT_INTERVAL_SECONDS)

    async def _read_orphan(self, bucket: aio.Bucket) -> None:
        start = trio.current_time()
        assert await bucket.get("key") == bucket.name[1:].encode()
        self._orphan_read_seconds = trio.current_time() - start

    async def _read_samples(self) -> float:
        longest = 0.0
        for sample in self._buckets[1 :: max(1, self._n_volumes // N_SAMPLES) | 1]:
            bucket = await self._store.bucket(sample.name)
            start = trio.current_time()
            assert await bucket.get("key") == bucket.name[1:].encode()
            longest = max(longest, trio.current_time() - start)
        return longest


async def _count_changes(control: ControlPlane, changes: Counter[VolumeId]) -> None:
    """Count the changes of each volume record. Changes that one node applies together count once."""
    revision = control.revision
    while True:
        await control.changed(revision, "volume/")
        changed = control.views.changed_volumes(revision)
        assert changed is not None
        changes.update(changed)
        revision = control.revision


def _put_sparsely(pages: dict[int, bytearray], offset: int, data: bytes) -> None:
    """Write to a simulated file without storing pages of zeros, which would take most of the memory."""
    n_pages = len(pages)
    put(pages, offset, data)
    for page in [page for page in islice(pages, n_pages, None) if pages[page] == _ZERO_PAGE]:
        del pages[page]


def run_many_volumes(n_volumes: int, *, kill_leader: bool, seed: int = 1) -> ManyVolumesResult:
    """Run the scenario on three nodes."""
    results: list[ManyVolumesResult] = []

    async def main() -> None:
        world = SimulatedWorld(seed)
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(world, nursery, 3)
            for sim_node in cluster.nodes:
                for disk in sim_node.machine.disks.values():
                    disk.never_fills = True
                cluster.start(sim_node)
            machine = cluster.new_client_machine()

            async def program() -> None:
                async with cluster.open_store(machine) as store:
                    results.append(await _Scenario(cluster, store, n_volumes).run(kill_leader))

            await machine.live(program)
            nursery.cancel_scope.cancel()

    with (
        settings.applied({"HIBERNATE_AFTER_SECONDS": IDLE_SECONDS}),
        capture_product_log(None),
        mock.patch.object(disk_content, "put", _put_sparsely),
    ):
        run_simulated(seed, main)
    return results[0]


def check_bounds(result: ManyVolumesResult, n_volumes: int) -> None:
    """Assert the bounds on pauses, commits and the spread of owners."""
    for phase in (result.killed, result.returned):
        assert phase.longest_put_seconds < PAUSE_SECONDS_MAX, result
        assert phase.n_unmoved_commits == 0, result
        assert phase.n_moved <= n_volumes // 3 + 1, result
    assert result.orphan_read_seconds < PAUSE_SECONDS_MAX, result
    assert result.first_read_seconds < FIRST_READ_SECONDS_MAX, result
    assert max(result.returned.spread) - min(result.returned.spread) <= 1, result
