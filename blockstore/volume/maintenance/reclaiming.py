"""The driver that plans and runs one volume's passes when disks are short of space.

`chunks/victims.py` chooses the chunks, and the node's `SpaceCoordinator` decides when a pass runs. A pass
consists of ordinary seals, checkpoints, moves and drops, so a crash at any point needs no special recovery.
"""

from __future__ import annotations

import heapq
import logging
import math
import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Protocol

import trio

from blockstore.chunk.client import DataWriter
from blockstore.codec.messages import MOVE_LEASED, MOVE_PACED, MOVE_TO_RESERVE, Placement, SpaceState
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId, DiskId
from blockstore.placement.policy import Policy
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.chunks.entry import DATA, JOURNAL, OPEN, PACKED, RUN
from blockstore.volume.chunks.open_groups import groups_for_new_chunk
from blockstore.volume.chunks.victims import (
    GAIN_SHARE_MIN,
    FailedVictims,
    ReclaimPlan,
    ReclaimStep,
    Victim,
    ViewWait,
    assess,
    choose_shortlist,
    choose_target,
    plan_pass,
    plan_run_merge,
    plan_survey,
    plan_wait,
    plan_yield,
)
from blockstore.volume.journal.control_record import Deposed
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.journal.writer_driver import JournalDriver
from blockstore.volume.maintenance.packing_driver import ValuePacker
from blockstore.volume.maintenance.repair import RepairDriver
from blockstore.volume.maintenance.tasks import VolumeMaintenance

log = logging.getLogger("blockstore.volume")

SHORTLIST_CHUNKS, SHORTLIST_CHUNKS_PER_GROUP_MIN = 512, 8


class ReclaimingHost(Protocol):
    """The parts of a volume's service that its passes need."""

    repair: RepairDriver

    @property
    def is_awake(self) -> bool: ...

    def start_awake(self, task: Callable[[], Awaitable[None]]) -> None: ...

    async def seal_chunks(self, chunks: list[ChunkId]) -> None: ...


class WriterSource(Protocol):
    @property
    def moved_at(self) -> float: ...

    def new_targeted_writer(
        self, find_target: Callable[[], tuple[Placement, bool]], purpose: str
    ) -> DataWriter: ...


class VolumeReclaimer:
    def __init__(
        self,
        context: OwnerContext,
        journal: JournalDriver,
        maintenance: VolumeMaintenance,
        writers: WriterSource,
        host: ReclaimingHost,
        new_paced_packer: Callable[[], ValuePacker],
    ) -> None:
        self.running: ReclaimPlan | None = None
        self.is_given_up = False
        self.target: tuple[Placement, bool] | None = None
        """The placement of the packer's chunks, and whether they use the reserve."""
        self.packer: ValuePacker | None = None
        self._run_writer: DataWriter | None = None
        self.run_target: tuple[Placement, bool] | None = None
        self._context, self._journal, self._maintenance, self._host = context, journal, maintenance, host
        self._services, self._table = context.services, context.state.chunks
        self._writers, self._new_paced_packer = writers, new_paced_packer
        self._paced_packer: ValuePacker | None = None
        self._packer_lock = trio.Lock()  # The pass of a clone's base uses the packer too.
        self._view_wait = ViewWait()
        self._shortlist: list[ChunkId] = []
        self._ranked_for: object = None
        self._ranked_at = self._began = -math.inf
        self._failed = FailedVictims()
        self._is_moving = self._was_deferred = False
        self._progress = 0.0

    # --- planning

    async def make_plans(
        self, short: frozenset[DiskId], states: Mapping[DiskId, SpaceState]
    ) -> list[ReclaimPlan]:
        """Return the best pass for each placement with a short disk."""
        if self.is_given_up or self._failed.is_paused(self._services.clock.now()):
            return []
        self._maintenance.anchors.forget_outdated()
        try:
            await self._rank_if_due(short)
            by_source = self.find_victims(self._shortlist) if self._shortlist else {}
        except Deposed:
            return []
        plans = self._plan(by_source, states)
        if self._was_deferred:  # Writes must not wait for a series of passes that free nothing by themselves.
            direct = {
                source: [each for each in victims if not each.is_deferred]
                for source, victims in by_source.items()
            }
            plans |= self._plan(direct, states)
        for plan in self._plan_run_merges(short, states):
            plans[plan.source] = min(plan, plans.get(plan.source, plan), key=lambda each: each.cost)
        is_awaiting_view = self._is_awaiting_view()
        if (is_surveying := self._maintenance.may_hide_garbage) or is_awaiting_view:
            plan_step = plan_survey if is_surveying else plan_wait
            for source in self._table.in_use:
                if source not in plans and not short.isdisjoint(source.disks):
                    plans[source] = plan_step(next(self._table.walk()), source)
        if (undo := self._maintenance.undo) is not None and (undo.has_garbage or undo.may_yield):
            for source in (source for source in self._table.in_use if not short.isdisjoint(source.disks)):
                plan = plan_yield(next(self._table.walk()), source, has_garbage=undo.has_garbage)
                if source not in plans or plan.cost < plans[source].cost:
                    plans[source] = plan
        return list(plans.values())

    def _is_awaiting_view(self) -> bool:
        state = self._context.state
        opened_by = state.map.superseded_bytes - int(GAIN_SHARE_MIN * CHUNK_BYTES_MAX)
        return self._view_wait.observe(state.views.find_oldest_renewal(opened_by), self._services.clock.now())

    def _plan(
        self, by_source: Mapping[Placement, list[Victim]], states: Mapping[DiskId, SpaceState]
    ) -> dict[Placement, ReclaimPlan]:
        return {
            source: plan
            for source, victims in by_source.items()
            if (target := self._choose_target(source, self._context.policy))
            and (plan := plan_pass(victims, source, target, states))
        }

    def _plan_run_merges(
        self, short: frozenset[DiskId], states: Mapping[DiskId, SpaceState]
    ) -> list[ReclaimPlan]:
        index, policy = self._maintenance.index, self._context.policy.journal_policy()
        if (merged_bytes := index.find_merged_bytes()) is None:
            return []
        by_source = index.find_run_chunks()
        n_bytes = sum(sizes.total() for sizes in by_source.values())
        return [
            plan
            for source, sizes in by_source.items()
            if not short.isdisjoint(source.disks)
            and (target := self._choose_target(source, policy))
            and (plan := plan_run_merge(sizes, n_bytes, merged_bytes, source, target, states))
        ]

    async def _rank_if_due(self, short: frozenset[DiskId]) -> None:
        """Put the best victims of each placement on the shortlist."""
        now, is_awake = self._services.clock.now(), self._host.is_awake
        basis, age = (short, self._context.state.sequence, is_awake), now - self._ranked_at
        is_outdated = is_awake or basis != self._ranked_for or age > TIMERS.ranking_max
        if not is_outdated or age < TIMERS.ranking_per_chunk * (len(self._table) - SHORTLIST_CHUNKS):
            return
        self._ranked_for, self._ranked_at = basis, now
        self._failed.expire(now)
        best = {each: list[Victim]() for each in self._table.in_use if not short.isdisjoint(each.disks)}
        n_max = max(SHORTLIST_CHUNKS_PER_GROUP_MIN, SHORTLIST_CHUNKS // max(1, len(best)))

        def rank(chunks: list[ChunkId]) -> None:
            for source, victims in self.find_victims(chunks).items():
                if source in best:
                    best[source] = choose_shortlist(best[source] + victims, n_max)

        await run_sliced(for_each_slice(self._table.walk() if best else (), rank))
        self._shortlist = [victim.chunk for victim in heapq.merge(*best.values())]

    def find_victims(
        self, chunks: list[ChunkId], *, with_anchored: bool = True
    ) -> dict[Placement, list[Victim]]:
        """Return those of the chunks that can be reclaimed now or once they are unpinned, by placement."""
        context, victims = self._context, dict[Placement, list[Victim]]()
        is_settled = context.core.settled_predicate(self._services.clock.now())
        journal = context.control_record.journal_chunks()
        padding = {} if self.packer is None else self.packer.padding_bytes
        skipped = self._failed.skipped_until
        last_chunk, last_offset = context.core.applied_to or (None, 0)
        reviewed = context.state.clone_bytes if with_anchored else {}
        for chunk in chunks:
            entry = self._table.find(chunk)
            if entry is None or chunk in skipped:
                continue
            is_anchored = entry.opened <= self._table.retained_through
            if is_anchored and chunk not in reviewed:
                continue
            if entry.purpose == DATA and not (entry.is_fully_claimed or is_settled(chunk, entry.session)):
                continue
            is_pinned = entry.length == OPEN or chunk in journal
            gain = self._maintenance.spans.find_gain(chunk)
            if victim := assess(
                chunk,
                entry,
                context.policy,
                padding.get(chunk, 0),
                is_pinned=is_pinned,
                merge_gain_bytes=gain,
                clone_bytes=reviewed[chunk] if is_anchored else 0,
                record_bytes=last_offset if chunk == last_chunk else 0,
            ):
                victims.setdefault(entry.placement, []).append(victim)
        return victims

    def _choose_target(self, source: Placement, policy: Policy) -> Placement | None:
        services = self._services
        of_class = {
            disk.disk for disk in services.control.views.disks() if disk.disk_class == policy.disk_class
        }
        usable = (services.live_disks() & of_class) - services.full_disks().difference(source.disks)
        groups = groups_for_new_chunk(services.control.views, policy, usable)
        return choose_target(source, policy, groups, usable, services.unhealthy_disks())

    def request_rebalancing(self, disks: frozenset[DiskId]) -> tuple[frozenset[DiskId], float]:
        repair = self._host.repair
        movable = disks & repair.find_movable_disks()
        if not movable.isdisjoint(self._services.full_disks()):
            repair.balance_soon()
            self._host.start_awake(trio.lowlevel.checkpoint)
        return movable, repair.rebuilt_at

    # --- passes

    def start(self, plan: ReclaimPlan, *, needs_reserve: bool) -> None:
        self.running, self._began, self._progress = plan, self._services.clock.now(), 0.0
        self._host.start_awake(lambda: self._run(plan, needs_reserve=needs_reserve))

    def find_progress(self) -> tuple[float, float] | None:
        if self.running is None:
            return None
        moved_at = max(self._began, self.moved_at)
        if not self._is_moving or self.packer is None:
            return self._progress, moved_at
        live_bytes = self.running.written_bytes * self.running.target.k
        return min(1.0, self.packer.pass_bytes / live_bytes), moved_at

    def give_up(self) -> None:
        self.is_given_up = True

    async def _run(self, plan: ReclaimPlan, *, needs_reserve: bool) -> None:
        try:
            if plan.step is ReclaimStep.UNPIN:
                await self.unpin(plan.chunks)
            elif plan.step is ReclaimStep.MOVE:
                await self._move(plan, needs_reserve=needs_reserve)
            elif plan.step is ReclaimStep.SURVEY:
                await self._maintenance.find_garbage()
                self._ranked_at = -math.inf
            elif plan.step is ReclaimStep.YIELD and self._maintenance.undo is not None:
                await self._maintenance.undo.free_space()
                self._ranked_at = -math.inf
            elif plan.step is ReclaimStep.WAIT:
                await trio.sleep(TIMERS.replan)
            elif plan.step is ReclaimStep.MERGE:
                await self._merge_runs(plan, needs_reserve=needs_reserve)
            if plan.step in (ReclaimStep.MOVE, ReclaimStep.DELETE):
                self._was_deferred = plan.is_deferred
            await self._maintenance.release_dead_chunks()
        except BlockStoreError as error:
            log.warning("reclaiming_failed volume=%d why=%s", self._context.record.volume, error)
        finally:
            self.running, self.is_given_up, self._is_moving = None, False, False
            self._services.space.plan_soon()
        if plan.step not in (ReclaimStep.SURVEY, ReclaimStep.MERGE, ReclaimStep.WAIT, ReclaimStep.YIELD):
            self._failed.on_pass_ended(plan, self._services.clock.now(), self.find_victims(list(plan.chunks)))

    def _new_packer(self) -> ValuePacker:
        this = weakref.proxy(self)  # Reference counting must free a stopped owner.
        writer, merge = (
            self._writers.new_targeted_writer(lambda: this.target, PACKED),
            self._maintenance.spans.merge_moving,
        )
        return ValuePacker(
            self._context, writer, lambda: not this.is_given_up, is_urgent=True, before_move=merge
        )

    def _aim_packer(self, target: Placement, *, needs_reserve: bool) -> ValuePacker:
        if self.packer is None:
            self.packer = self._new_packer()
            self._maintenance.packers.append(self.packer)
        if self.target != (target, needs_reserve):
            self.target = target, needs_reserve
            self._maintenance.seal_packed(self.packer)
        return self.packer

    def _is_anchored(self, chunk: ChunkId) -> bool:
        return (entry := self._table.find(chunk)) is not None and entry.opened <= self._table.retained_through

    async def _move(self, plan: ReclaimPlan, *, needs_reserve: bool) -> None:
        if anchored := list(filter(self._is_anchored, plan.chunks)):
            await self._maintenance.anchors.evacuate(
                anchored, MOVE_TO_RESERVE if needs_reserve else MOVE_LEASED
            )
        chunks = frozenset(chunk for chunk in plan.chunks if not self._is_anchored(chunk))
        async with self._packer_lock:
            packer = self._aim_packer(plan.target, needs_reserve=needs_reserve)
            if packer.has_live_bytes(chunks):
                self._is_moving = len(chunks) == len(plan.chunks)
                await packer.empty(chunks, self._shortlist)
        is_emptied = len(chunks) == len(plan.chunks) and not packer.has_live_bytes(chunks)
        self._is_moving, self._progress = False, float(is_emptied)

    async def move_foreign(self, chunks: Sequence[ChunkId], moving: int) -> None:
        """Move a clone's values out of chunks of its base. A lease covers only the disks that they are on."""
        if moving == MOVE_PACED:
            self._paced_packer = self._paced_packer or self._new_paced_packer()
            await self._paced_packer.empty(frozenset(chunks))
        elif target := self._choose_target(self._table.foreign[chunks[0]], self._context.policy):
            async with self._packer_lock:
                await self._aim_packer(target, needs_reserve=moving == MOVE_TO_RESERVE).empty(
                    frozenset(chunks)
                )

    @property
    def moved_at(self) -> float:
        """When the journal, a writer, a scan or a move last advanced."""
        packers = (packer.moved_at for packer in (self.packer, self._paced_packer) if packer is not None)
        return max(self._journal.moved_at, self._writers.moved_at, self._maintenance.advanced_at, *packers)

    async def _merge_runs(self, plan: ReclaimPlan, *, needs_reserve: bool) -> None:
        this = weakref.proxy(self)
        self.run_target = plan.target, needs_reserve
        self._run_writer = self._run_writer or self._writers.new_targeted_writer(lambda: this.run_target, RUN)
        await self._context.commit(self._context.control_record.note())  # A checkpoint needs an open journal.
        await self._maintenance.index.merge(self._run_writer, self._maintenance.checkpoint)

    async def unpin(self, chunks: tuple[ChunkId, ...]) -> None:
        """Seal the chunks that are open, and let a checkpoint release those of the journal."""
        purposes = {
            chunk: entry.purpose for chunk in chunks if (entry := self._table.find(chunk)) is not None
        }
        if PACKED in purposes.values():
            for packer in self._maintenance.packers:
                self._maintenance.seal_packed(packer)
        if granted := [chunk for chunk, purpose in purposes.items() if purpose == DATA]:
            await self._host.seal_chunks(granted)
        if JOURNAL in purposes.values():
            for chunk in chunks:
                self._journal.abandon_chunk(chunk)
            # A checkpoint releases only the chunks before the last applied record, so this adds one first.
            await self._maintenance.checkpoint_urgently()
