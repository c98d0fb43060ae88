"""The driver that lets a node's idle volumes hibernate, inspects them and wakes those that have work.

An inspection looks for work without a control plane commit. It lists the disks that are due and scans the
chunk table. Volumes are inspected when the cluster changes in a way that can create work, and when one of
their alarms is due. Inspections and wakes are paced separately, so that health reports do not wait for
repairs. A request wakes its volume immediately (`serving/service.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import islice

import trio

from blockstore.codec.messages import RepairFacts, SpaceReport
from blockstore.control.health.report_limits import REPORTED_VOLUMES_MAX
from blockstore.errors import Busy
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.placement.balance import is_uneven
from blockstore.placement.fault_tolerance import DiskLocations
from blockstore.runtime.interfaces import IncomingCall
from blockstore.runtime.loop.slices import Sliced, run_sliced
from blockstore.runtime.task_failures import accepts_tasks
from blockstore.volume.chunks.fault_tolerance import ChunkHealth, FaultToleranceCache, ToleranceGroups
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.maintenance.repair import BALANCE_SECONDS, find_disk_loads
from blockstore.volume.serving.accounting.retention_driver import RetentionScanner
from blockstore.volume.serving.accounting.space_survey import LimitTally, SpaceSurvey
from blockstore.volume.serving.accounting.stats import find_backlogs, quota_percents
from blockstore.volume.serving.owners.activity import Phase
from blockstore.volume.serving.owners.hibernation import NEVER, Alarms, HibernationSummary, VolumeReport
from blockstore.volume.serving.owners.pacing import PacedQueue
from blockstore.volume.serving.service import VolumeService

HIBERNATE_AFTER_SECONDS = 20.0
"""Time without a request after which a volume without work hibernates."""
AWAKE_MANY = 16
FIRST_HIBERNATION_SECONDS = 1.0
"""Each awake volume polls. If more than `AWAKE_MANY` are, those that have woken only once wait only so long.

A program that creates or visits thousands of volumes then leaves no crowd behind, and a volume that is used
again keeps its journal open as usual.
"""
HIBERNATION_CHECK_SECONDS = 1.0
"""Interval between checks for idle volumes, due alarms and changes in the cluster."""
INSPECTION_SECONDS = 1.0
"""Time after which the next inspection starts even if the previous one has not finished."""
INSPECTION_PAUSE_SECONDS = 0.005
"""Minimum pause between inspections. After a longer inspection, the pause is as long as it took."""
WAKES_MAX = 32
"""Limit for volumes that were woken for background work and have not finished it."""
WAKE_SECONDS = 10.0
"""Time after which a woken volume no longer counts toward `WAKES_MAX`."""
WAKE_PAUSE_SECONDS = 0.1
"""Pause between wakes, each of which may open a journal chunk."""


class HibernationManager:
    """The phases of the volumes that a node has taken over, and their reports for heartbeats."""

    def __init__(self, world: OwnerServices) -> None:
        self._services = world
        self._volumes: dict[VolumeId, VolumeService] = {}
        self._active: dict[VolumeId, VolumeService] = {}  # Awake or settling.
        self._summary = HibernationSummary(self._chunk_health)
        self._caches = {False: FaultToleranceCache(), True: FaultToleranceCache()}
        self._inspections = PacedQueue(1, INSPECTION_SECONDS)
        self._wakes = PacedQueue(WAKES_MAX, WAKE_SECONDS)
        self._outdated: set[VolumeId] = set()  # The cluster changed while they were settling.
        self._alarms, self._snapshot_alarms = Alarms(), Alarms()  # Monotonic and wall-clock times.
        self._related: set[VolumeId] = set()  # Hibernating clones and volumes with anchors.
        self._bases: set[VolumeId] = set()  # The latter.
        self._inspections_changed, self._wakes_changed = trio.Event(), trio.Event()
        self._cluster: object = None
        self._clones_revision = self._limits_revision = -1
        self._live = frozenset[NodeId]()
        self._wall = float("-inf")
        self._balance_at = float("-inf")
        self._utilizations: dict[DiskId, float] = {}  # At the last check of the balance.
        self._survey, self._is_surveying = SpaceSurvey(), False
        self._limit_tally = LimitTally()
        self.retention = RetentionScanner(self._services)
        self._nursery: trio.Nursery | None = None

    @property
    def n_hibernating(self) -> int:
        return len(self._summary)

    def is_idle(self, volume: VolumeId) -> bool:
        """Return True if the volume is hibernating and is not waiting to be woken."""
        return volume in self._summary and volume not in self._wakes

    # --- phases

    def on_phase(self, service: VolumeService, phase: Phase) -> None:
        """Record that a volume has been taken over or has changed its phase."""
        volume = service.record.volume
        self._volumes[volume] = service
        self._survey.on_phase(
            service.state,
            is_bucket=service.record.kind == "bucket",
            is_hibernating=phase is Phase.HIBERNATING,
        )
        self.retention.on_phase(service.record, service.state, is_hibernating=phase is Phase.HIBERNATING)
        if phase is Phase.HIBERNATING:
            self._on_hibernating(volume, service)
        else:
            self._forget_hibernation(volume)
            self._active[volume] = service
        if phase is Phase.AWAKE:
            self._outdated.discard(volume)
            self._inspections.remove(volume)
            if volume in self._wakes:
                self._wakes.remove(volume)
        self._inspections_changed.set()

    def _on_hibernating(self, volume: VolumeId, service: VolumeService) -> None:
        """Cache the volume's reports, set its alarms, and queue a wake if it has work."""
        self._active.pop(volume, None)
        self._inspections.finish(volume)
        self._wakes.finish(volume)
        report = _report_of(service)
        self._summary.add(volume, report)
        self._alarms.set(volume, service.repair.next_inspection_at())
        self._live &= self._services.control.live_nodes()  # A node can leave and return between two checks.
        if service.state.anchors or self._services.control.views.clone(volume) is not None:
            self._related.add(volume)
        if service.state.anchors:
            self._bases.add(volume)
        if volume in self._outdated:
            self._outdated.remove(volume)
            self._inspections.add(volume)
        if service.has_work():
            self._wakes.add(volume, is_urgent=report.under_protected[0] > 0)
        else:
            self._snapshot_alarms.set(volume, service.due_at)
        self._wakes_changed.set()

    def _forget_hibernation(self, volume: VolumeId) -> None:
        self._summary.remove(volume)
        self._alarms.set(volume, NEVER)
        self._snapshot_alarms.set(volume, NEVER)
        self._related.discard(volume)
        self._bases.discard(volume)

    def remove(self, volume: VolumeId) -> None:
        """Forget a volume whose owner has stopped."""
        self._volumes.pop(volume, None)
        self._survey.remove(volume)
        self.retention.remove(volume)
        self._active.pop(volume, None)
        self._forget_hibernation(volume)
        self._outdated.discard(volume)
        self._inspections.remove(volume)
        self._wakes.remove(volume)

    def inspect_soon(self, volume: VolumeId, *, is_urgent: bool = False) -> None:
        """Queue an inspection unless the volume is awake, in which case its own tasks find the work."""
        if volume in self._summary:
            self._inspections.add(volume, is_urgent=is_urgent)
            self._inspections_changed.set()
        elif volume in self._active and self._active[volume].activity.phase is Phase.SETTLING:
            self._outdated.add(volume)

    # --- tasks

    async def run(self) -> None:
        """Watch for idle volumes and for work, until canceled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._run_inspections)
            nursery.start_soon(self._run_wakes)
            nursery.start_soon(self.retention.run)
            while True:
                self._queue_inspections()
                self.retention.poll()
                await trio.sleep(HIBERNATION_CHECK_SECONDS)

    def _queue_inspections(self) -> None:
        """Queue the volumes that may start to hibernate, and the hibernating ones that may have work."""
        clock, state = self._services.clock, self._services.control.views.state
        if not self._volumes:
            return
        if self._has_cluster_changed():
            for volume in self._volumes:
                self.inspect_soon(volume)
        if (revision := max(map(state.folder_modified, ("clone/", "deleted/")))) != self._clones_revision:
            affected = self._find_affected_by_clones()
            self._clones_revision = revision
            self._summary.reclassify(affected & self._related)
            for volume in sorted(affected):
                self.inspect_soon(volume)
        if (revision := state.folder_modified("limit/")) != self._limits_revision:
            self._limits_revision = revision
            for volume, service in self._volumes.items():
                if service.state.undo is not None and self._services.must_shrink(volume):
                    self.inspect_soon(volume, is_urgent=True)
        for volume in self._alarms.take_due(clock.now()):
            self.inspect_soon(volume)
        for volume in self._snapshot_alarms.take_due(clock.wall()):
            self.inspect_soon(volume, is_urgent=True)
        for volume, service in self._active.items():
            if volume not in self._inspections and self._may_settle(service):
                self._inspections.add(volume, is_urgent=True)
                self._inspections_changed.set()

    def _find_affected_by_clones(self) -> set[VolumeId]:
        """Return the bases, and the clones whose own record or whose base has changed."""
        views = self._services.control.views
        changed, deleted = (
            views.changed_volumes(self._clones_revision, each) for each in ("clone/", "deleted/")
        )
        if changed is None or deleted is None:
            return self._related | self._active.keys()
        active_bases = (volume for volume, service in self._active.items() if service.state.anchors)
        return self._bases.union(active_bases, changed, *map(views.clones_of, deleted))

    def _may_settle(self, service: VolumeService) -> bool:
        """Return True if the volume is awake, has had no recent request and has no work."""
        idle_seconds = self._services.clock.now() - service.used_at
        is_early = len(self._active) > AWAKE_MANY and service.activity.n_wakes <= 1
        wait_seconds = FIRST_HIBERNATION_SECONDS if is_early else HIBERNATE_AFTER_SECONDS
        is_unused = service.activity.phase is Phase.AWAKE and idle_seconds >= wait_seconds
        return is_unused and not service.has_work()

    def _has_cluster_changed(self) -> bool:
        """Return True if any volume may have new work since the last call.

        A node that falls silent creates none, because its fragments are awaited until its disks are lost.
        """
        world, control = self._services, self._services.control
        views, now, wall = control.views, world.clock.now(), world.clock.wall()
        live = control.live_nodes()
        cluster = (
            tuple(map(views.state.folder_modified, ("disk/", "node/", "policy/"))),
            tuple(control.n_damaged(disk.disk) for disk in views.disks()),
            control.discoveries(),
            world.full_disks(),
            world.unhealthy_disks(),
        )
        is_clock_set_back = wall < self._wall
        has_changed = cluster != self._cluster or not live <= self._live or is_clock_set_back
        self._cluster, self._live, self._wall = cluster, live, wall
        if now >= self._balance_at and not self._inspections and not self._wakes:
            self._balance_at = now + BALANCE_SECONDS
            has_changed = has_changed or self._is_unbalanced()
        return has_changed

    def _is_unbalanced(self) -> bool:
        """Return True if a volume may have a fragment to move to an emptier disk.

        Once no volume has found one, uneven disks cause no inspections until their usage changes.
        """
        loads = find_disk_loads(self._services)
        shares = {disk: round(load.utilization, 2) for disk, load in loads.items()}
        has_changed, self._utilizations = shares != self._utilizations, shares
        may_move = any(report.can_rebalance for report in self._summary.reports.values())
        return may_move or (has_changed and is_uneven(loads.values()))

    async def _run_inspections(self) -> None:
        """Settle the queued volumes one at a time."""
        clock = self._services.clock
        while True:
            self._inspections_changed = trio.Event()
            began = clock.now()
            volume = self._inspections.take(began)
            if volume is None:
                await self._inspections_changed.wait()
                continue
            pause = await self._inspect(volume)
            self._inspections.finish(volume)
            await trio.sleep(max(pause, min(clock.now() - began, INSPECTION_SECONDS)))

    async def _inspect(self, volume: VolumeId) -> float:
        """Settle a volume if it is still idle, and return the minimum pause before the next one."""
        service = self._volumes[volume]
        activity, pause = service.activity, INSPECTION_PAUSE_SECONDS
        if volume in self._summary or self._may_settle(service):
            activity.settle()
            self._settle_crowd()
            with trio.move_on_after(INSPECTION_SECONDS):
                while activity.phase is Phase.SETTLING and self._volumes.get(volume) is service:
                    self._inspections_changed = trio.Event()
                    await self._inspections_changed.wait()
            if activity.phase is Phase.AWAKE:  # The inspection may have written to the journal.
                pause = WAKE_PAUSE_SECONDS
        return pause

    def _settle_crowd(self) -> None:
        """Settle one more queued volume for every `AWAKE_MANY` active ones.

        Awake volumes slow the loop, and so the inspections. One at a time, they would fall ever further
        behind a program that creates volumes, until the node no longer responded.
        """
        queued = (item for item in self._active.items() if item[0] in self._inspections)
        for volume, service in list(islice(queued, len(self._active) // AWAKE_MANY)):
            if service.activity.phase is Phase.AWAKE:
                self._inspections.remove(volume)
                if self._may_settle(service):
                    service.activity.settle()

    async def _run_wakes(self) -> None:
        """Wake the volumes that have work, at a limited rate."""
        clock = self._services.clock
        while True:
            self._wakes_changed = trio.Event()
            volume = self._wakes.take(clock.now())
            if volume is None:
                with trio.move_on_after(max(0.0, self._wakes.retry_at() - clock.now())):
                    await self._wakes_changed.wait()
                continue
            if self._volumes[volume].has_work():  # A local variable would keep a stopped owner alive.
                self._volumes[volume].activity.wake()
                await trio.sleep(WAKE_PAUSE_SECONDS)
            else:
                self._wakes.finish(volume)
                if volume in self._summary:
                    self._snapshot_alarms.set(volume, self._volumes[volume].due_at)
                await trio.lowlevel.checkpoint()

    # --- reports

    def _reports(self) -> Iterator[tuple[VolumeId, VolumeReport]]:
        """Yield the reports of the active volumes, and the cached ones that are not empty."""
        for volume, service in self._active.items():
            yield volume, _report_of(service)
        yield from self._summary.reports.items()

    def under_protected(self) -> tuple[tuple[VolumeId, int, int], ...]:
        """Return each volume with under-protected chunks, their number, and the worst one's margin."""
        reports = self._reports()
        return tuple(
            (volume, *report.under_protected) for volume, report in reports if report.under_protected[0]
        )

    def repairs(self) -> tuple[RepairFacts, ...]:
        """Return the repair statistics of the volumes that have fragments to rebuild or move.

        One further entry for volume 0 says that some volume can move a fragment to an emptier disk.
        """
        reports = [report for _, report in self._reports()]
        repairs = tuple(report.repairs for report in reports if report.repairs is not None)
        if any(report.can_rebalance for report in reports):
            return (*repairs, RepairFacts(VolumeId(0), 0, 0, 0, 0, can_rebalance=True))
        return repairs

    def missed(self) -> tuple[tuple[VolumeId, tuple[float, ...]], ...]:
        """Return the volumes that recently missed scheduled snapshots, with the missed times."""
        return tuple((volume, report.missed) for volume, report in self._reports() if report.missed)

    def inconsistent(self) -> tuple[tuple[VolumeId, int], ...]:
        """Return the volumes with chunks whose wrong fragment is unknown, and the number of those."""
        return tuple(
            (volume, report.n_inconsistent) for volume, report in self._reports() if report.n_inconsistent
        )

    def near_quota(self) -> tuple[tuple[VolumeId, int, int], ...]:
        """Return the volumes that are near their quota, with the used percentage of bytes and objects."""
        reports = self._reports()
        return tuple((volume, *report.near_quota) for volume, report in reports if any(report.near_quota))

    def stalled_feeds(self) -> tuple[tuple[VolumeId, str, bool], ...]:
        """Return the subscriptions that do not advance, and whether they have overflowed."""
        wall = self._services.clock.wall()
        return tuple(
            (volume, name, is_overflowed)
            for volume, report in self._reports()
            for name, stalled_at, is_overflowed in report.backlogs
            if is_overflowed or wall >= stalled_at
        )

    def measure_retention(self, call: IncomingCall, count_takeovers: Callable[[], int]) -> None:
        """Respond to `FetchRetention` in the background."""
        if accepts_tasks(self._nursery):
            self.retention.take(call, self._nursery, count_takeovers)
        else:
            call.fail(Busy("this node is starting or stopping"))

    def report_space(
        self, file_system_bytes: tuple[tuple[DiskId, int], ...], without_inodes: tuple[DiskId, ...]
    ) -> SpaceReport:
        """Return the latest estimate of what the volumes keep on each disk."""
        survey = self.update_survey()
        services = self._services
        basics = survey.totals(), survey.n_measured, file_system_bytes, services.space.is_slowed
        limits = self._limit_tally.update(services.control.views, survey)
        flatten_waits = tuple(islice(services.flatten_queue.missing_bytes.items(), REPORTED_VOLUMES_MAX))
        return SpaceReport(*basics, self.retention.advice, without_inodes, flatten_waits, limits)

    def update_survey(self) -> SpaceSurvey:
        """Update and return the survey. Work beyond one slice continues in the background."""
        nursery = self._nursery  # Without children, it has been closed.
        if not self._is_surveying and nursery is not None and nursery.child_tasks:
            work = self._survey.update(self._services.clock.wall())
            with suppress(StopIteration):
                next(work)
                self._is_surveying = True
                nursery.start_soon(self._finish_survey, work)
        return self._survey

    async def _finish_survey(self, work: Sliced[None]) -> None:
        await run_sliced(work)
        self._is_surveying = False

    def verifying(self) -> tuple[VolumeId, ...]:
        """Return the volumes whose first inventory has not ended. None of them is hibernating."""
        return tuple(volume for volume, service in self._active.items() if service.repair.is_verifying)

    def tolerances(
        self, where: DiskLocations, damaged: Mapping[DiskId, int], *, with_unheard: bool = False
    ) -> ToleranceGroups:
        """Return the known fault tolerances of all volumes. Two groups may have the same tolerance.

        With `with_unheard`, `where` must also count the nodes that only other nodes can reach as available.
        """
        verified = (volume for volume, service in self._active.items() if not service.repair.is_verifying)
        active = ((volume, self._chunk_health(volume, damaged)) for volume in verified)
        groups = self._caches[with_unheard].group_volumes(where, active)
        return groups + self._summary.tolerances(where, damaged, with_unheard=with_unheard)

    def _chunk_health(self, volume: VolumeId, damaged: Mapping[DiskId, int]) -> ChunkHealth:
        """Return the inputs for computing a volume's fault tolerance."""
        views = self._services.control.views
        clone = views.clone(volume)
        bases = () if clone is None else (base.volume for base in clone.bases)
        deleted = frozenset(base for base in bases if views.volume(base) is None)
        return self._volumes[volume].repair.chunk_health(damaged, deleted)


def _report_of(service: VolumeService) -> VolumeReport:
    repair = service.repair
    return VolumeReport(
        repair.core.under_protected,
        repair.core.stats(),
        service.schedule.missed,
        repair.can_rebalance,
        quota_percents(service.state),
        repair.core.count_inconsistent(),
        find_backlogs(service.state),
    )
