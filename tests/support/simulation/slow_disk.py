"""Injects a long-lasting slow disk and checks that status reports exactly that disk until it recovers."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import trio

from blockstore import aio
from blockstore.control.health.assessment import assess_health
from blockstore.control.state.group_table import parity_of
from blockstore.daemon.node import StorageNode
from blockstore.daemon.setup.node_directory import CONTROL
from blockstore.errors import BlockStoreError
from blockstore.ids import DiskId
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulator.disk import SimDisk

CODE = "disk-slow"
SEEDS_WITH_ONE = (0, 3, 7, 10, 17, 19)
"""Seeds with these remainders modulo 20 have a slow disk."""
BEGIN_SECONDS_MAX = 10.0
ACCESS_SECONDS = (0.7, 1.0, 1.5)

NAMED_SECONDS = 30.0
"""Detection time after the other faults end. A restarted node needs eight seconds of disk activity."""
LASTING_SECONDS_MAX = 30.0
"""A longer slowdown could block a node removal. Detection is not checked if this limit ends it."""
FORGOTTEN_SECONDS = 60.0
"""A disk must be fast for ten seconds to be cleared, or twice as long after a relapse."""
HICCUP_SECONDS = 5.5
"""A stall up to this long does not make a disk slow."""
GAP_SECONDS = 2.5
CHECKS_PER_QUERY = 5


class SlowDiskInjector:
    def __init__(self, cluster: SimCluster, seed: int, accuse: Callable[[str], None]) -> None:
        self.n_named = 0
        self._all_is_over = trio.Event()
        self._cluster, self._accuse = cluster, accuse
        self._rng = random.Random(f"slow disk {seed}")
        self.has_waiters = seed % 20 in SEEDS_WITH_ONE
        self._node: SimNode | None = None
        self._directory = ""
        self._slowed: list[SimDisk] = []

    async def begin(self) -> None:
        await trio.sleep(self._rng.uniform(0, BEGIN_SECONDS_MAX))
        if self._all_is_over.is_set():
            return
        self._node = sim_node = self._rng.choice(self._cluster.nodes)
        self._directory = self._rng.choice(sim_node.node_file.disks).directory
        seconds, with_control = self._rng.choice(ACCESS_SECONDS), self._rng.random() < 0.5
        self._slowed = [sim_node.machine.disk(self._directory)]
        if with_control:
            self._slowed.append(sim_node.machine.disk(CONTROL))
        for disk in self._slowed:
            disk.more_seconds = seconds
        paths = " and ".join(disk.path for disk in self._slowed)
        self._cluster.world.log(f"FAULT {paths}: each access takes {seconds} s more", sim_node.machine.name)
        with trio.move_on_after(LASTING_SECONDS_MAX):
            await self._all_is_over.wait()
            return
        self._heal(sim_node)

    async def end(self, store: aio.Store) -> None:
        """Check detection, heal the disk and check that the warning clears. Call after all other faults."""
        self._all_is_over.set()
        sim_node = self._node
        if sim_node is None:
            return
        if sim_node in self._cluster.nodes and self._slowed:
            if await self._wait_for_report(store, lambda slow: slow == {self._disk(sim_node)}, NAMED_SECONDS):
                self.n_named += 1
            else:
                self._accuse(
                    f"disk {self._disk(sim_node)} was slow for {NAMED_SECONDS:.0f} s, and is not named"
                )
        self._heal(sim_node)
        if not await self._wait_for_report(store, lambda slow: not slow, FORGOTTEN_SECONDS):
            self._accuse(f"a disk is called slow {FORGOTTEN_SECONDS:.0f} s after all are quick")

    def _heal(self, sim_node: SimNode) -> None:
        for disk in self._slowed:
            disk.more_seconds = 0.0
        self._slowed.clear()
        self._cluster.world.log("has quick disks again", sim_node.machine.name)

    def _disk(self, sim_node: SimNode) -> DiskId:
        """Return the disk's current ID, which changes if it is replaced."""
        return next(
            location.disk for location in sim_node.node_file.disks if location.directory == self._directory
        )

    async def _wait_for_report(
        self, store: aio.Store, is_right: Callable[[set[int]], bool], seconds: float
    ) -> bool:
        with trio.move_on_after(seconds):
            while True:
                try:
                    status = await store.status(timeout=2.0)
                except BlockStoreError:
                    continue
                if is_right({int(fact.subject) for fact in status.facts if fact.code == CODE}):
                    return True
                await trio.sleep(0.5)
        return False


class SlowDiskMonitor:
    """Checks that only disks that were slow for a long time are reported as slow."""

    def __init__(self, cluster: SimCluster, accuse: Callable[[str], None]) -> None:
        self._cluster, self._accuse = cluster, accuse
        self._slow_periods: dict[DiskId, tuple[float, float]] = {}
        """Start and end of each disk's latest slow period."""
        self._slow_at: dict[DiskId, float] = {}
        """When each disk was last slow for longer than `HICCUP_SECONDS`."""
        self._n_queries = 0
        self._accused: set[DiskId] = set()

    def observe_epoch(self) -> None:
        """Record which disks are slow now. Call this frequently."""
        now = self._cluster.world.clock.now()
        for sim_node in self._cluster.nodes:
            for location in sim_node.node_file.disks:
                disk = sim_node.machine.disk(location.directory)
                if disk.more_seconds or disk.is_stalled:
                    began, last = self._slow_periods.get(location.disk, (now, now))
                    began = began if now - last < GAP_SECONDS else now
                    self._slow_periods[location.disk] = began, now
                    if now - began > HICCUP_SECONDS:
                        self._slow_at[location.disk] = now

    def poll(self, running: Sequence[tuple[SimNode, StorageNode]]) -> None:
        """Record the disks' state and periodically check the next node's report."""
        self.observe_epoch()
        self._n_queries += 1
        if not running or self._n_queries % CHECKS_PER_QUERY:
            return
        sim_node, node = running[self._n_queries // CHECKS_PER_QUERY % len(running)]
        if not sim_node.machine.is_frozen and node.control.has_started:
            self._check_report(sim_node.machine.name, node)

    def _check_report(self, who: str, node: StorageNode) -> None:
        """Check the slow disks that this node would report now."""
        control, now = node.control, self._cluster.world.clock.now()
        for fact in assess_health(control.views, control.observed(), parity_of).facts:
            if fact.code == CODE:
                disk = DiskId(int(fact.subject))
                is_false = now - self._slow_at.get(disk, float("-inf")) > FORGOTTEN_SECONDS
                if is_false and disk not in self._accused:
                    self._accused.add(disk)
                    self._accuse(f"{who} calls disk {disk} slow, which is as quick as ever")
