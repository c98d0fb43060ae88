"""Power failures of the whole cluster, with damage to one disk and a staggered boot (invariant 15).

The damage is aimed at the open journal chunks. The damaged node often boots before the other members of one
such chunk, so that a takeover hears only its word. The workload's checkers judge the outcome.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Literal, get_args

import trio

from blockstore import config
from blockstore.codec.files.fragment_file import RECORD_BYTES, SlotState
from blockstore.ids import ChunkId, DiskId
from blockstore.volume.chunks.table import OPEN
from tests.support.simulation import settings
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.fragment_files import FragmentFile, read_fragment_files
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.node_restore import turned_on
from tests.support.simulator.disk import Backup, SimDisk

Damage = Literal["zeroed log", "zeroed data", "older file", "older disk", "truncated", "flipped", "missing"]
DAMAGES: tuple[Damage, ...] = (*get_args(Damage), "flipped", "missing")
"""The two kinds that a node notices when it starts are drawn twice as often as the others."""
LATENT_DAMAGES: tuple[Damage, ...] = ("zeroed data", "truncated")
"""Damage that a node may not notice until the data is read."""
LOG_DAMAGES: tuple[Damage, ...] = ("zeroed log", "flipped")
"""Damage that is latent in a sealed fragment, whose records are not read at a start."""

PRODUCTION_GRACE: dict[str, int | float] = {
    "LOST_AFTER_SECONDS": config.LOST_AFTER_SECONDS,
    "LOST_AFTER_SECONDS_URGENT": config.LOST_AFTER_SECONDS_URGENT,
}
"""No disk is declared lost while its node boots, because that is an exception to the invariant."""
LATE_SECONDS = (6.0, 12.0)
"""Usually long enough for a bare majority to elect a leader and for takeovers to give up waiting."""
WAIT_SECONDS_MAX = 30.0


class OutageInjector:
    def __init__(
        self,
        cluster: SimCluster,
        rng: random.Random,
        may_lose_disk: Callable[[SimNode], Awaitable[bool]],
        watch: ClusterMonitor,
        victim: SimNode | None,
    ) -> None:
        """Create the injector.

        `may_lose_disk` waits for redundancy and tells whether other disks have all of a node's data.
        `victim` is a node whose disk may already have unnoticed damage, so that no other may be damaged.
        """
        self.victim = victim
        self.n_damaged = self.n_staggered = 0
        """Counts of outages with damage, and of those in which the damaged member booted first."""
        self._cluster, self._rng = cluster, rng
        self._may_lose_disk, self._watch = may_lose_disk, watch

    async def run(self) -> None:
        """Inject one outage. All nodes have been started when this returns."""
        rng = self._rng
        if not await self._wait_until(self._has_no_restored_disk):  # Such a disk counts as damaged.
            return
        target = self.victim or rng.choice([*self._journal_members(), *self._cluster.nodes[:1]])
        disk = target.machine.disk(target.node_file.disks[0].directory)
        backup = disk.backup()
        await trio.sleep(rng.uniform(0.3, 2.0))
        may_damage = await self._may_lose_disk(target)
        journals = self._open_journals(target.node_file.disks[0].disk)
        with settings.applied(PRODUCTION_GRACE):
            self._cut_power()
            if may_damage:
                self._damage(target, disk, backup, list(journals))
            await trio.sleep(rng.uniform(0.1, 1.0))
            late = self._choose_late(target, list(journals.values()))
            self.n_staggered += may_damage and bool(late) and target not in late
            await self._boot(late)
            if rng.random() < 0.3:  # Interrupt the takeovers.
                await trio.sleep(rng.uniform(0.5, 3.0))
                self._cut_power()
                await self._boot(rng.sample(self._cluster.nodes, rng.randrange(3)))
            await self._wait_until(self._has_booted)

    async def _wait_until(self, is_done: Callable[[], bool]) -> bool:
        """Return True as soon as the condition holds, or False after `WAIT_SECONDS_MAX`."""
        with trio.move_on_after(WAIT_SECONDS_MAX):
            while not is_done():  # noqa: ASYNC110 - polled in simulated time
                await trio.sleep(0.1)
        return is_done()

    def _has_no_restored_disk(self) -> bool:
        return not any(
            disk.inventory.is_copy for node in self._cluster.running for disk in node.disks.values()
        )

    def _has_booted(self) -> bool:
        """Return True if a leader hears all nodes."""
        running = self._cluster.running
        numbers = {sim_node.number for sim_node in self._cluster.nodes}
        return any(node.control.is_leader and numbers.issubset(node.control.live_nodes()) for node in running)

    def _open_chunks(self) -> dict[ChunkId, list[SimNode]]:
        """Return the members of each volume's open journal chunk."""
        cluster = self._cluster
        views = max((node.control for node in cluster.running), key=lambda control: control.revision).views
        node_of_disk = {location.disk: node for node in cluster.nodes for location in node.node_file.disks}
        return {
            entry.chunk: [node_of_disk[disk] for disk in entry.disks if disk in node_of_disk]
            for volume in views.volumes()
            for entry in volume.journal
            if entry.length == OPEN
        }

    def _journal_members(self) -> list[SimNode]:
        return [member for members in self._open_chunks().values() for member in members]

    def _open_journals(self, disk: DiskId) -> dict[ChunkId, list[SimNode]]:
        """Return the members of the open journal chunks that have a replica on the disk."""
        return {
            chunk: members
            for chunk, members in self._open_chunks().items()
            if any(member.node_file.disks[0].disk == disk for member in members)
        }

    def _cut_power(self) -> None:
        self._watch.see_safety()
        self._cluster.world.log("FAULT power fails everywhere")
        for sim_node in self._cluster.nodes:
            self._cluster.kill(sim_node, power=True)

    def _choose_late(self, target: SimNode, journals: list[list[SimNode]]) -> list[SimNode]:
        draw = self._rng.random()
        if draw < 0.6 and journals:
            return [member for member in self._rng.choice(journals) if member is not target]
        return self._rng.sample(self._cluster.nodes, self._rng.randrange(4)) if draw < 0.8 else []

    async def _boot(self, late: list[SimNode]) -> None:
        for sim_node in self._cluster.nodes:
            if sim_node not in late:
                self._cluster.start(sim_node)
        for index, sim_node in enumerate(late):
            await trio.sleep(self._rng.uniform(0.0, 2.0) if index else self._rng.uniform(*LATE_SECONDS))
            self._cluster.start(sim_node)

    def _damage(self, target: SimNode, disk: SimDisk, backup: Backup, journals: list[ChunkId]) -> None:
        """Damage the files of the open journal chunks, or those of all fragments."""
        damage, disk_id = self._rng.choice(DAMAGES), target.node_file.disks[0].disk
        with turned_on(disk):
            files = read_fragment_files(disk, disk_id)
        is_everywhere = damage == "older disk" or self._rng.random() < 0.25
        chosen = [file for chunk, file in files.items() if is_everywhere or chunk in journals]
        if not chosen:
            return
        if damage == "older disk":
            disk.restore(backup)
        else:
            for file in chosen:
                self._damage_file(file, damage, backup)
        for file in chosen:
            self._watch.claims.on_damaged(disk_id, file.header.chunk)
        names = ", ".join(f"{file.name} ({file.header.chunk})" for file in chosen)
        self._cluster.world.log(f"FAULT {damage}: {names}", target.machine.name)
        self.n_damaged += 1
        hits_sealed_log = damage in LOG_DAMAGES and any(
            file.header.state is SlotState.SEALED for file in chosen
        )
        if damage in LATENT_DAMAGES or hits_sealed_log:
            self.victim = target

    def _damage_file(self, file: FragmentFile, damage: Damage, backup: Backup) -> None:
        rng = self._rng
        if damage == "zeroed log":
            file.zero_log_end(rng.choice((1, 8)))
        elif damage == "zeroed data":
            file.zero_data_end(rng.choice((1, 8)))
        elif damage == "older file":
            file.disk.restore_file(file.name, backup)
        elif damage == "truncated":
            file.disk.truncate(file.name, rng.randrange(rng.choice(file.read_ends())))
        elif damage == "flipped":
            file.flip_last_record(rng.randrange(8 * RECORD_BYTES))
        else:
            file.disk.lose_file(file.name)
