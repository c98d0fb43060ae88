"""The I/O driver for repair and rebalancing, which selects disks, sends requests and journals moves.

`disk_inventory.py` lists the disks, and `repair.py` finds and prioritizes the faults. The target node
rebuilds each fragment (`node/repair.py`).
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace

import trio

from blockstore.codec.files.control_record import JournalChunk
from blockstore.codec.files.journal_record import PlacedRecord
from blockstore.codec.messages import (
    ChunkReports,
    RepairFragment,
)
from blockstore.control.health.impairments import evicted_disks
from blockstore.control.state.disk_loads import build_disk_loads
from blockstore.control.state.group_table import topology_of
from blockstore.errors import BlockStoreError, DeadlineExceeded, NoSpace
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from blockstore.placement.balance import DiskLoad, local_replica_disks
from blockstore.placement.groups import Group, domain_of
from blockstore.placement.policy import Domain, Policy
from blockstore.placement.replacement import choose_replacement
from blockstore.placement.spread import MachineSpread, spreads_over_machines
from blockstore.placement.topology import Topology, TopologyDisk
from blockstore.runtime.cycles import weak_callback
from blockstore.runtime.deadlines import Attempt, Deadline, SoftDeadline
from blockstore.runtime.interfaces import Address
from blockstore.runtime.loop.slices import run_sliced
from blockstore.volume.chunks.class_rules import ClassRules
from blockstore.volume.chunks.fault_tolerance import ChunkHealth
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.rebalance import Move, RebalanceRound, plan_round
from blockstore.volume.chunks.repair import DiskStates, RepairPlanner, RepairTask, rank_targets
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.journal.writer_driver import (
    DEGRADED_SECONDS_MAX,
    avoidable_slow_disks,
    has_complete_group,
)
from blockstore.volume.maintenance.disk_inventory import DiskExaminer
from blockstore.volume.maintenance.owner_affinity import find_preferred_owner

log = logging.getLogger("blockstore.volume")

SCAN_SECONDS = 1.0
BALANCE_SECONDS = 30.0
"""Interval between checks of disk usage."""
FOLLOW_UP_SECONDS = 5.0
"""The interval while a fragment can move. A round moves only the volume's share of the excess, although the
other volumes may have nothing to move."""
TASKS_PER_DISK = 2
"""Concurrent repairs per target disk and volume, so that one reads while the other writes."""
TASKS_MAX = 32
TASKS_SKIPPED_MAX = 64
"""Limit for blocked tasks that one scheduling pass skips.

After a disk loss, most wait for the same target.
"""
REPAIR_SECONDS = 120.0
"""How long a repair may report no progress. A repeated request resumes the work."""
RESEND_SECONDS = 10.0
PAUSE_SECONDS = 5.0
"""How long a disk gets no repairs after it has rejected or failed one."""
URGENT_BALANCE_SECONDS = 2.0
"""The pause between rounds of rebalancing that relieve a full disk."""


def find_disk_loads(services: OwnerServices) -> dict[DiskId, DiskLoad]:
    """Return the usage of the disks that take part in rebalancing, as their nodes last reported it."""
    control = services.control
    return build_disk_loads(
        control.views, control.used_bytes(), control.full_disks(), services.unhealthy_disks()
    )


class RepairDriver:
    def __init__(
        self,
        context: OwnerContext,
        checkpointer: Checkpointer,
        leave_journal: Callable[[ChunkId], None],
        leave_to: Callable[[NodeId], Awaitable[None]],
        rng: random.Random,
    ) -> None:
        """Create the driver.

        `leave_journal` moves the journal to a new chunk if it is in the specified one. `leave_to` hands the
        volume over to another node.
        """
        self._volume, self._table = context.state.volume, context.state.chunks
        self.core = RepairPlanner(self._volume, self._table)
        self._services, self._control_record, self._owner = (
            context.services,
            context.control_record,
            context.core,
        )
        self._policy, self._garbage, self._commit = context.policy, context.garbage, context.commit
        self._checkpointer, self._rng = checkpointer, rng
        self._examiner = DiskExaminer(
            context, self.core, checkpointer, weak_callback(self._record), leave_journal
        )
        self._paused: dict[DiskId, float] = {}
        """The time until which each disk gets no repairs."""
        self._refused_at = float("-inf")  # When a target last reported NoSpace.
        self._busy: Counter[DiskId] = Counter()
        self._ended = trio.Event()
        """Set when a task finishes."""
        self._round: RebalanceRound | None = None
        self._planned_disks = frozenset[DiskId]()
        """The disks that earlier rounds of rebalancing have considered."""
        self._balance_at = float("-inf")
        self._movable, self._movable_until = frozenset[DiskId](), float("-inf")
        self._movable_topology: object = None
        self.rebuilt_at = float("-inf")
        """When a repair or a move last succeeded."""
        self._complete_at = self._services.clock.now() + DEGRADED_SECONDS_MAX
        """When to seal open chunks that lack a fragment only because a disk is slow."""
        self._hand_over_to = leave_to
        self._better_owner: NodeId | None = None
        """The preferred owner according to the last check."""
        self._is_in_pass = False
        self.is_verifying = bool(self._examiner.unverified)
        """True until the first inventory has ended. The volume's redundancy is unknown until then."""

    async def take_first_inventory(self) -> None:
        """List the responsive disks that hold the volume's fragments, unless that has been done.

        `run` and `inspect` must not be running.
        """
        if self.is_verifying:
            await self._examine_unverified()
            await self._scan()
            self.is_verifying = False

    async def queue_strays(self) -> None:
        """Queue the deletion of the listed strays that nothing refers to. Other passes may be running."""
        await run_sliced(self._examiner.drop_retained_strays())

    def queue_if_stray(self, disk: DiskId, chunks: list[ChunkId]) -> None:
        """Do the same for fragments that another listing has found."""
        self._examiner.queue_if_stray(disk, chunks)

    async def seal_chunks(self, chunks: list[ChunkId]) -> None:
        """Seal clients' open chunks without cutting off the values that they have yet to commit."""
        await self._examiner.seal_chunks(chunks, self._disk_states())

    def discard_lost_writes(self) -> bool:
        """Have the next pass release the fragments that hold lost writes. Return False if there are none."""
        return self._examiner.unconfirmed_seals.discard()

    async def _examine_unverified(self) -> None:
        if self._examiner.unverified:
            async with trio.open_nursery() as nursery:
                for worker in self._examiner.plan_unverified_listings():
                    nursery.start_soon(worker)

    async def _scan(self) -> DiskStates:
        """Update the planner's statistics and tasks, and return the disk states that they are based on."""
        seen = self._disk_states()
        await run_sliced(self.core.prepare_scan(seen))
        self.core.scan(seen)
        return seen

    async def run(self) -> None:
        """Examine disks, scan for faults, and start repairs and rebalancing until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._is_in_pass = False
                await self._wait_for_scan(nursery)
                self._is_in_pass = True
                try:
                    await self._update_control_record()
                    await self._examiner.unconfirmed_seals.release(self._examiner.examine_again)
                    await self._examine_unverified()
                    await self._examiner.examine_due()
                    await self._examiner.locate_foreign(self._disk_states().trusted)
                except BlockStoreError as error:
                    log.info("disk_examination_failed volume=%d why=%s", self._volume, error)
                await run_sliced(self._examiner.drop_retained_strays())
                seen = await self._scan()
                await self._examiner.seal_open_chunks(seen)
                if self._services.clock.now() >= self._complete_at:
                    self._complete_at = self._services.clock.now() + DEGRADED_SECONDS_MAX
                self._begin_tasks(nursery, seen)
                await self._balance(nursery, seen)

    async def _wait_for_scan(self, nursery: trio.Nursery) -> None:
        """Wait for the next scan, and start new tasks whenever one finishes."""
        with trio.move_on_after(SCAN_SECONDS):
            while True:
                await self._ended.wait()
                self._ended = trio.Event()
                seen = self._disk_states()
                self._begin_tasks(nursery, seen)
                self._begin_moves(nursery, seen)

    # --- hibernation

    async def inspect(self) -> None:
        """Examine all due disks, scan and plan without starting any task. `run` must not be running."""
        try:
            await self._update_control_record()
            await self._examiner.unconfirmed_seals.release(self._examiner.examine_again)
            await self._examiner.examine_all_due()
            await self._examiner.locate_foreign(self._disk_states().trusted)
        except BlockStoreError as error:
            log.info("disk_examination_failed volume=%d why=%s", self._volume, error)
        await run_sliced(self._examiner.drop_retained_strays())
        await self._scan()
        if self._must_repair_first():
            self._round = None
        elif not (self._has_moves() or self._better_owner):
            self._balance_at = float("-inf")
            await self._plan_balance()

    def has_work(self) -> bool:
        """Return True unless `run` can be canceled, and would do nothing until the cluster changes."""
        if self._is_in_pass or self._busy.total() or self._has_moves() or self._better_owner:
            return True
        return bool(self.core.chunks_to_seal) or self._has_feasible_task()

    def next_inspection_at(self) -> float:
        """Return when `inspect` is due even if the cluster does not change."""
        due_at = self._examiner.next_due_at(self._disk_states().active)
        return min(due_at, self._services.clock.now() + FOLLOW_UP_SECONDS) if self.can_rebalance else due_at

    def _has_feasible_task(self) -> bool:
        """Return True if a responsive disk could take one of the first waiting repairs."""
        if not self.core.tasks:
            return False
        seen = self._disk_states()
        disks = {disk.disk: disk for disk in topology_of(self._services.control.views).disks}
        free_bytes = self._free_bytes_by_disk(seen)
        return any(
            self._table.find(task.chunk) is None
            or (self._in_place_disk(task, seen, free_bytes) or self._choose(task, seen, disks, free_bytes))
            in seen.live
            for task in self.core.tasks[:TASKS_SKIPPED_MAX]
        )

    # --- reports

    def explain(self, chunks: Collection[ChunkId]) -> ChunkReports:
        """Report the redundancy of `chunks`, or of the most endangered chunks if none are specified."""
        return self.core.explain(chunks, self._disk_states())

    def chunk_health(self, damaged: Mapping[DiskId, int], deleted: frozenset[VolumeId]) -> ChunkHealth:
        """Return the inputs for computing the volume's fault tolerance."""
        examiner = self._examiner
        return ChunkHealth(
            self._table, examiner.doubtful(damaged), deleted, examiner.runs_of(deleted), examiner.unverified
        )

    def _disk_states(self) -> DiskStates:
        """Classify the cluster's disks for the repair planner."""
        states = self._disk_states_under(self._policy)
        rules = ClassRules.of(self._policy, topology_of(self._services.control.views))
        if rules is None:
            return states
        metadata = self._disk_states_under(self._policy.journal_policy()) if self._policy.disk_class else None
        return replace(states, classes=rules, metadata=metadata)

    def _topology(self, disk_class: str) -> Topology:
        return topology_of(self._services.control.views).of_class(disk_class)

    def _disk_states_under(self, policy: Policy) -> DiskStates:
        """Classify the disks, with the groups and failure domains of the policy's class."""
        control, now = self._services.control, self._services.clock.now()
        disks, full = control.views.disks(), control.full_disks()
        is_due = now >= self._complete_at
        live = frozenset(disk.disk for disk in disks if control.is_live(disk.node) and not disk.missing)
        domains = self._domains(policy)
        # Under a policy for machines, the even spread applies to the chunks that are too wide for it.
        domain = "node" if domains and self._policy.domain == "machine" else self._policy.domain
        return DiskStates(
            frozenset(
                disk.disk
                for disk in disks
                if disk.state == "active" or (disk.state == "lost" and disk.disk in live)
            ),
            frozenset(disk.disk for disk in disks if disk.state == "leaving"),
            live,
            has_complete_group(self._services, policy, slow_too=is_due),
            frozenset(disk.disk for disk in disks if disk.state == "paused"),
            domains,
            avoidable_slow_disks(self._services, policy),
            self._spread(domain, full | ({disk.disk for disk in disks} - live), policy.disk_class),
        )

    def _spread(self, domain: Domain, excluded: Collection[DiskId], disk_class: str) -> MachineSpread | None:
        """Return the spread over machines without the excluded disks, or None if the domain needs none."""
        topology = self._topology(disk_class)
        if not spreads_over_machines(self._policy.with_domain(domain), topology):
            return None
        return MachineSpread.of(topology, excluded)

    def _domains(self, policy: Policy) -> Mapping[DiskId, str]:
        """Return the failure domains of the disks that are not lost, if there are enough for the policy."""
        disks = self._topology(policy.disk_class).disks
        names = {disk.disk: domain_of(disk, self._policy.domain) for disk in disks if disk.state != "lost"}
        n_writable = len({names[disk.disk] for disk in disks if disk.takes_data})
        return names if policy.n <= n_writable < len(names) else {}

    # --- rebuilding fragments

    def _begin_tasks(self, nursery: trio.Nursery, seen: DiskStates) -> None:
        """Choose disks for the waiting repairs and start them, up to the concurrency limit."""
        if not self.core.tasks:
            return
        disks = {disk.disk: disk for disk in topology_of(self._services.control.views).disks}
        free_bytes = self._free_bytes_by_disk(seen)
        n_skipped = 0
        for task in self.core.waiting():
            if self._busy.total() >= TASKS_MAX or n_skipped == TASKS_SKIPPED_MAX:
                return
            if self._table.find(task.chunk) is None:
                continue  # The chunk was dropped after the scan.
            disk = self._in_place_disk(task, seen, free_bytes) or self._choose(task, seen, disks, free_bytes)
            if disk is None or not self._begin(nursery, task, disk, seen):
                n_skipped += 1

    def _begin(self, nursery: trio.Nursery, task: RepairTask, disk: DiskId, seen: DiskStates) -> bool:
        """Start the task on the disk and return True, or return False if the disk cannot take it now."""
        if disk not in seen.live or self._busy[disk] >= TASKS_PER_DISK or self._is_barred(task, disk):
            return False
        self.core.on_started(task, disk)
        self._busy[disk] += 1
        nursery.start_soon(self._run_task, task, disk, self.core.sources(task.chunk, seen))
        return True

    def _is_barred(self, task: RepairTask, disk: DiskId) -> bool:
        return (
            self._paused.get(disk, 0.0) > self._services.clock.now()
            or self._garbage.is_waiting(disk, task.chunk)  # An old copy there is about to be deleted.
            or self._control_record.retains(disk, task.chunk)
        )

    def _is_worth_awaiting(self, task: RepairTask, disk: DiskId) -> bool:
        """Return True unless the task should rather go to a disk that is short of space."""
        return not (self._is_barred(task, disk) or (task.is_urgent and self._busy[disk] >= TASKS_PER_DISK))

    def _in_place_disk(
        self, task: RepairTask, seen: DiskStates, free_bytes: Mapping[DiskId, int]
    ) -> DiskId | None:
        """Return the fragment's current disk if it can be rebuilt in place, otherwise None.

        A disk that is gone, leaving, full or failing does not qualify. An unresponsive disk is awaited.
        """
        disk = task.disk
        if disk in seen.live and self._control_record.retains(disk, task.chunk):
            return None
        return (
            disk
            if not task.is_move and disk in seen.active and (disk in free_bytes or disk not in seen.live)
            else None
        )

    def _choose(
        self,
        task: RepairTask,
        seen: DiskStates,
        disks: Mapping[DiskId, TopologyDisk],
        free_bytes: Mapping[DiskId, int],
    ) -> DiskId | None:
        """Return a replacement disk for the fragment, or None if there is none."""
        candidates = rank_targets(
            self.core.target_classes(task, seen),
            free_bytes,
            self._services.space.pressure.find_tight(),
            lambda disk: self._is_worth_awaiting(task, disk),
            lambda: self._free_bytes_by_disk(seen, poor_too=True),
        )
        draws = (self._draw(task, disks, targets, disk_class) for disk_class, targets in candidates)
        chosen = next(filter(None, draws), None)
        if chosen is None:
            self.core.stuck.add((task.chunk, task.shard_index))
        else:
            self.core.stuck.discard((task.chunk, task.shard_index))
        return chosen

    def _draw(
        self,
        task: RepairTask,
        disks: Mapping[DiskId, TopologyDisk],
        free_bytes: Mapping[DiskId, int],
        disk_class: str,
    ) -> DiskId | None:
        """Choose a replacement disk that satisfies the placement policy, or return None.

        The fragment waits for a machine that keeps its chunk even, unless that machine is full.
        """
        free_bytes = {disk: free for disk, free in free_bytes.items() if disks[disk].disk_class == disk_class}
        domain, occupied = self._domain_of(task, disk_class), self.core.occupied_disks(task)
        if (spread := self._spread(domain, self._services.control.full_disks(), disk_class)) is not None:
            free_bytes = spread.eligible(occupied, free_bytes)
        return choose_replacement(occupied, domain, self._groups_of(task), disks, free_bytes, self._rng)

    def _domain_of(self, task: RepairTask, disk_class: str) -> Domain:
        """Return the policy's domain, or nodes for a chunk of an earlier policy that is too wide for it."""
        entry, domain = self._table.find(task.chunk), self._policy.domain
        assert entry is not None
        n_fragments = len(entry.placement.disks)
        if domain in ("machine", "zone") and n_fragments > self._policy.n:
            topology = self._topology(disk_class)
            return domain if n_fragments <= len(topology.domains(domain)) else "node"
        return domain

    def _policy_of(self, task: RepairTask) -> Policy:
        """Return the policy that governs the placement of the task's chunk."""
        entry = self._table.find(task.chunk)
        assert entry is not None
        is_data = entry.placement.k > 1 or (self._policy.is_replicated and not entry.is_metadata)
        return self._policy if is_data else self._policy.journal_policy()

    def _groups_of(self, task: RepairTask) -> Sequence[Group]:
        table = self._services.control.views.policy(self._policy_of(task).text)
        return () if table is None else table.groups

    # --- rebalancing

    async def _balance(self, nursery: trio.Nursery, seen: DiskStates) -> None:
        """Move fragments to emptier disks unless repairs come first.

        The next round is planned only after the old copies have been deleted. If another node is a better
        owner, the volume is handed over instead.
        """
        if self._must_repair_first():
            self._round = None
            return
        if not self._has_moves():
            await self._plan_balance()
        self._begin_moves(nursery, seen)

    def _must_repair_first(self) -> bool:
        """Return True if repairs are due, unless they wait for space that only rebalancing can free."""
        if not self.core.n_to_repair:
            return False
        if self._services.clock.now() - self._refused_at < 2 * PAUSE_SECONDS:
            return False  # A target can lack the space for a fragment without being full.
        return not (self._services.control.full_disks() and self.core.tasks) or self._has_feasible_task()

    @property
    def can_rebalance(self) -> bool:
        """Whether the last round found a fragment that can move to an emptier disk."""
        return self._round is not None and self._round.is_possible

    def _has_moves(self) -> bool:
        return self._round is not None and bool(self._round.moves)

    def _begin_moves(self, nursery: trio.Nursery, seen: DiskStates) -> None:
        """Start the planned moves up to the concurrency limit, and drop those that no longer help."""
        planned = self._round
        if planned is None or not planned.moves or self._must_repair_first():
            return
        disks = {disk.disk: disk for disk in topology_of(self._services.control.views).disks}
        loads, waiting = find_disk_loads(self._services), list[Move]()
        for move in planned.moves[:TASKS_SKIPPED_MAX]:
            task = move.task
            if self._busy.total() >= TASKS_MAX or self.core.is_in_flight(task.chunk):
                waiting.append(move)
            elif targets := planned.find_targets(move, disks, loads):
                occupied, groups = self.core.occupied_disks(task), self._groups_of(task)
                disk = choose_replacement(occupied, "disk", groups, disks, targets, self._rng)
                if disk is not None and self._begin(nursery, task, disk, seen):
                    planned.on_started(move, disk)
                else:
                    waiting.append(move)
        planned.moves = planned.moves[TASKS_SKIPPED_MAX:] + waiting

    async def _plan_balance(self) -> None:
        """Plan the next round of moves if it is due or a disk was added, or fail back to a better owner."""
        services, now = self._services, self._services.clock.now()
        loads = find_disk_loads(services)
        is_due = now >= self._balance_at or not self._planned_disks.issuperset(loads)
        if not is_due or self._busy.total() or self._examiner.has_retained_strays:
            return
        self._balance_at, self._round = now + BALANCE_SECONDS, None
        self._planned_disks = self._planned_disks.union(loads)
        if self.core.n_to_repair:
            self._better_owner = None
        elif await self._check_failback(local_replica_disks(loads, loads)):
            return
        self._round = self._plan_round(loads)
        if self.can_rebalance:
            self._balance_at = min(self._balance_at, now + FOLLOW_UP_SECONDS)
        if self._round.moves:
            text = (
                f"Rebalancing volume {self._volume} onto emptier disks (fragments to move: "
                f"{len(self._round.moves)})."
            )
            services.control.event("rebalance", text)

    def _plan_round(self, loads: Mapping[DiskId, DiskLoad]) -> RebalanceRound:
        disks = {disk.disk: disk for disk in topology_of(self._services.control.views).disks}
        local_disks = local_replica_disks(self._services.local_disks(), loads)
        return plan_round(self._table, disks, loads, local_disks, self._rng, self._owner.state.changed)

    def find_movable_disks(self) -> frozenset[DiskId]:
        """Return the disks from which a round could move fragments, as of the last second or topology."""
        now, topology = self._services.clock.now(), topology_of(self._services.control.views)
        if now >= self._movable_until or topology is not self._movable_topology:
            self._movable = self._plan_round(find_disk_loads(self._services)).sources
            self._movable_until, self._movable_topology = now + 1, topology
        return self._movable

    def balance_soon(self) -> None:
        self._balance_at = min(self._balance_at, self._services.clock.now() + URGENT_BALANCE_SECONDS)

    async def _check_failback(self, eligible_disks: Collection[DiskId]) -> bool:
        """Return True if another node should own the volume, and hand it over on the second such check.

        Requiring two consecutive checks avoids failing back to a node that keeps crashing.
        """
        preferred = None
        if self._policy.k == 1:
            node_of_disk, me = self._services.control.views.node_of_disk, self._services.me
            owners = self._services.control.eligible_owners()
            eligible_disks = {disk for disk in eligible_disks if node_of_disk(disk) in owners}
            preferred = find_preferred_owner(
                self._table.small_value_bytes(), eligible_disks, node_of_disk, me
            )
        if preferred is not None and preferred == self._better_owner:
            await self._hand_over_to(preferred)
        self._better_owner = preferred
        return preferred is not None

    def _free_bytes_by_disk(self, seen: DiskStates, *, poor_too: bool = False) -> Mapping[DiskId, int]:
        """Return the free bytes of each disk that can accept fragments."""
        control = self._services.control
        used = control.used_bytes()
        refusing = control.full_disks() | evicted_disks(control.views)
        if not poor_too:
            refusing |= self._services.unhealthy_disks()
        return {
            disk.disk: disk.capacity - used.get(disk.disk, 0)
            for disk in control.views.disks()
            if disk.disk in seen.active and disk.disk in seen.live and disk.disk not in refusing
        }

    async def _run_task(self, task: RepairTask, disk: DiskId, sources: tuple[DiskId, ...]) -> None:
        """Have `disk` rebuild a fragment, and journal the new placement if the fragment moved."""
        services, began = self._services, self._services.clock.now()
        is_whole = False
        try:
            spec_and_length = self.core.spec(task)
            address = services.nodes.address_of_disk(disk)
            if spec_and_length is None or address is None:
                return
            spec, length = spec_and_length
            is_inconsistent = (task.chunk, task.shard_index) in self.core.differing
            message = RepairFragment(
                disk, task.chunk, self._owner.epoch, spec, length, sources, task.is_urgent, is_inconsistent
            )
            await self._request_until_done(address, message, SoftDeadline(began, REPAIR_SECONDS))
            if disk != task.disk:
                await self._record(((task.chunk, task.shard_index, disk),))
            if task.disk and (disk != task.disk or services.control.n_damaged(disk)):
                self._examiner.examine_again(task.disk)
            if self._table.find(task.chunk) is None:  # The drop did not cover the new fragment.
                self._garbage.add(task.chunk, (disk,))
            is_whole = True
            self.rebuilt_at = services.clock.now()
            self.core.on_repaired(length, services.clock.now() - began)
        except BlockStoreError as error:
            self._paused[disk] = services.clock.now() + PAUSE_SECONDS
            if isinstance(error, NoSpace):
                self._refused_at = services.clock.now()
                self.core.on_refused(self._refused_at)
            log.info("not_repaired volume=%d chunk=%s disk=%d why=%s", self._volume, task.chunk, disk, error)
        finally:
            self._busy[disk] -= 1
            self.core.on_ended(task, is_repaired=is_whole)
            self._ended.set()

    async def _request_until_done(
        self, address: Address, message: RepairFragment, deadline: Deadline
    ) -> None:
        """Resend the request until it is answered. The node treats duplicates as the same repair."""
        services = self._services
        while True:
            attempt = Attempt(services.clock.now(), deadline, RESEND_SECONDS)
            try:
                response = await services.caller.call(address, message, (), attempt)
            except DeadlineExceeded:
                if services.clock.now() >= float(deadline):
                    raise
            else:
                response.payload.release()
                return

    async def _record(self, moved: tuple[tuple[ChunkId, int, DiskId], ...]) -> None:
        """Record new fragment locations in the journal and, for journal chunks, in the control plane."""
        await self._commit(PlacedRecord(moved))
        await self._update_control_record()
        self._checkpointer.on_placed()

    async def _update_control_record(self) -> None:
        """Update the control plane's placements of journal chunks, which an earlier owner may have missed."""
        journal = self._control_record.current().journal
        if any(self._placed(journal_chunk) != journal_chunk for journal_chunk in journal):
            await self._control_record.change(journal=lambda journal: tuple(map(self._placed, journal)))

    def _placed(self, journal_chunk: JournalChunk) -> JournalChunk:
        """Return the journal chunk with its disks from the chunk table. Open chunks never move."""
        entry = self._table.find(journal_chunk.chunk)
        if entry is None or journal_chunk.length < 0:
            return journal_chunk
        return JournalChunk(journal_chunk.chunk, entry.placement.disks, journal_chunk.length)
