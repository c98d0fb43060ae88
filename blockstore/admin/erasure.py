"""The client's side of erasing deleted data (docs/design/erasure.md).

The owner erases the volume that has the name. Deleted volumes have no owner, and each node deletes their
fragments by itself, so the client only verifies that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from blockstore.admin.node_requests import call_node, fetch_node_address
from blockstore.backoff import backoff_delay
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.feature_level import LEVEL_WITH_ERASURE
from blockstore.codec.messages import (
    AuditEvent,
    AuditTrail,
    EraseVolume,
    ErasurePlan,
    FetchRole,
    InspectDisk,
    PlanErasure,
    RecordErasure,
    Remainder,
)
from blockstore.codec.wire.role_messages import MIGRATION_LINEAGE_MIN
from blockstore.errors import BlockStoreError, ErasureIncomplete, InvalidRequest, NotFound, Unavailable
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.models.disk_verification import INSPECTION_SECONDS, DiskVerification
from blockstore.public import public
from blockstore.runtime.deadlines import Attempt

POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.005, 0.25
VOLUMES_PER_INSPECTION = 1_000
NAMING_CODES = ("object-deleted", "retention-bypassed", "legal-hold-released")
"""The audit events whose subject is the name of an object or a file."""

OnProgress = Callable[[str, int, int], None]


@public("blockstore")
@dataclass(frozen=True)
class Erasure:
    """The result of `Store.erase`.

    Attributes:
        name: The volume's name.
        rewritten_bytes: The live data that was moved away from deleted data.
        obstacles: What still holds deleted data in the store. Empty unless the erasure failed.
        external: The mirrors, backup repositories and logs that may hold the data or its names, and that no
            erasure reaches.
        events: The events in the audit trail that name objects of the volume.
    """

    name: str
    rewritten_bytes: int
    obstacles: tuple[Remainder, ...]
    external: tuple[Remainder, ...]
    events: tuple[AuditEvent, ...]


class ErasureRun:
    """One call of `Store.erase`."""

    def __init__(
        self, cluster: ClusterSession, name: str, on_progress: OnProgress, timeout: TimeLimit
    ) -> None:
        self._cluster, self._caller, self._name = cluster, cluster.caller, name
        self._on_progress, self._timeout = on_progress, timeout
        self._obstacles: list[Remainder] = []
        self._external: list[Remainder] = []
        self._rewritten_bytes = 0

    def _deadline(self) -> float:
        return self._caller.now() + seconds(self._timeout)

    async def _fetch_plan(self) -> ErasurePlan:
        return await self._cluster.control(PlanErasure(self._name), self._deadline())

    async def erase(self) -> None:
        """Erase all volumes that have had the name, and record the outcome in the audit trail."""
        if not await self._cluster.supports_level(LEVEL_WITH_ERASURE, self._timeout):
            raise InvalidRequest("Deleted data can be erased only once all nodes run release 0.7.0 or later.")
        plan = await self._fetch_plan()
        self._external += plan.external
        if plan.volume:
            try:
                await self._erase_current(OwnerSession(self._cluster, self._name, plan.kind, plan.volume))
            except NotFound:
                if (await self._fetch_plan()).volume == plan.volume:
                    raise
        await self._verify_deleted()
        outcome = RecordErasure(self._name, not self._obstacles, self._cluster.next_request())
        await self._cluster.control(outcome, self._deadline())

    async def _erase_current(self, session: OwnerSession) -> None:
        """Follow the owner's work. After a failover, the boundary lets the next owner continue it."""
        if (await session.request(FetchRole(), self._timeout)).lineage >= MIGRATION_LINEAGE_MIN:
            text = "The volume took part in a migration, and the other store has its own copy."
            self._external.append(Remainder("migration", "", text))
        call, boundary, earlier_bytes, done_bytes = self._cluster.rng.getrandbits(63), None, 0, 0
        for n_polls in count():
            progress = await session.request(EraseVolume(call, boundary), self._timeout)
            if progress.done_bytes < done_bytes:  # A new owner counts from zero.
                earlier_bytes += done_bytes
            boundary, done_bytes = progress.boundary or boundary, progress.done_bytes
            self._rewritten_bytes = earlier_bytes + done_bytes
            self._on_progress(progress.stage, self._rewritten_bytes, earlier_bytes + progress.total_bytes)
            if progress.obstacles is not None:
                self._obstacles += progress.obstacles
                return
            patience = seconds(self._timeout) + INSPECTION_SECONDS * (
                progress.stage in ("verifying", "waiting")
            )
            if progress.idle_seconds > patience:
                raise Unavailable(
                    f"The erasure of {self._name!r} has made no progress for {progress.idle_seconds:.0f} s."
                )
            await self._caller.sleep(backoff_delay(n_polls // 4, POLL_SECONDS_MIN, POLL_SECONDS_MAX))

    async def _verify_deleted(self) -> None:
        """Wait until no disk has a fragment of the deleted volumes that no clone needs."""
        verification = DiskVerification(self._caller.now())
        for n_rounds in count():
            plan = await self._fetch_plan()
            for disk, node, is_online in plan.disks if plan.deleted else ():
                self._on_progress("verifying", self._rewritten_bytes, self._rewritten_bytes)
                if not is_online:
                    verification.add_failure(disk, node)
                    continue
                try:
                    verification.add(disk, node, *await self._inspect(disk, node, plan.deleted))
                except BlockStoreError as error:
                    verification.add_failure(disk, node, str(error))
            if (obstacles := verification.finish_round(self._caller.now())) is not None:
                self._obstacles += (*plan.obstacles, *obstacles)
                return
            await self._caller.sleep(backoff_delay(n_rounds, POLL_SECONDS_MIN, POLL_SECONDS_MAX))

    async def _inspect(
        self, disk: DiskId, node: NodeId, volumes: tuple[VolumeId, ...]
    ) -> tuple[int, set[str]]:
        """Return the number of the volumes' fragments on the disk, and its unreadable files."""
        cluster = self._cluster
        address = await fetch_node_address(cluster, node, self._deadline())
        n_fragments, unreadable = 0, set[str]()
        for first in range(0, len(volumes), VOLUMES_PER_INSPECTION):
            after = None
            while True:
                query = InspectDisk(disk, volumes[first : first + VOLUMES_PER_INSPECTION], after)
                attempt = Attempt(self._caller.now(), hold_seconds=INSPECTION_SECONDS)
                contents = await call_node(cluster, address, query, attempt)
                n_fragments += len(contents.chunks)
                unreadable.update(contents.unreadable)
                if not contents.more:
                    break
                after = contents.chunks[-1]
        return n_fragments, unreadable

    def conclude(self, trail: AuditTrail) -> Erasure:
        """Return the result, given the volume's audit trail, or raise `ErasureIncomplete`."""
        external = list(self._external)
        if any(code in NAMING_CODES for code, _ in trail.dropped_before):
            text = (
                "The audit trail has dropped events with names, which the control plane's log may still hold."
            )
            external.append(Remainder("log", "", text))
        events = tuple(event for event in trail.events if event.code in NAMING_CODES)
        obstacles = tuple(dict.fromkeys(self._obstacles))
        result = Erasure(self._name, self._rewritten_bytes, obstacles, tuple(external), events)
        if obstacles:
            others = f" There are {len(obstacles) - 1:,} more obstacles." if len(obstacles) > 1 else ""
            error = ErasureIncomplete(f"Deleted data of {self._name!r} remains. {obstacles[0].text}{others}")
            error.result = result
            raise error
        return result
