"""The leader's task that raises default storage policies, as `state/default_policies.py` decides.

Each volume changes in a transaction of its own, which has the effect of `set-policy`. The task stores no
progress: the next round, on any leader, finds the volumes that remain.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from blockstore import config
from blockstore.codec.files.control_record import POLICY_DEFAULT
from blockstore.control.health.summary import format_volume_names
from blockstore.control.replica import Replica
from blockstore.control.state.default_policies import (
    PolicyRaise,
    find_below_default,
    plan_raises,
    raise_default_policy,
)
from blockstore.control.state.group_table import topology_of
from blockstore.errors import NotLeader, TransactionConflict
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.runtime.interfaces import Clock

POLICY_ROUND_SECONDS = 5.0
"""Two successive rounds must agree on a raise, so that nodes that join together cause one conversion."""


class DiskReports(Protocol):
    """What the heartbeats say about disks and nodes."""

    def used_bytes(self) -> dict[DiskId, int]: ...

    def full_disks(self) -> frozenset[DiskId]: ...

    def suspect_disks(self) -> frozenset[DiskId]: ...

    def eligible_owners(self) -> frozenset[NodeId]: ...


class PolicyRaiser:
    def __init__(
        self, replica: Replica, clock: Clock, reports: DiskReports, event: Callable[[str, str], None]
    ) -> None:
        self._replica, self._clock, self._reports, self._event = replica, clock, reports, event

    async def run(self) -> None:
        """Raise default policies whenever the cluster allows it, until canceled."""
        replica, previous = self._replica, list[PolicyRaise]()
        while True:
            if not find_below_default(replica.views, POLICY_DEFAULT):
                previous = []
                await replica.changed(replica.revision, ("node/", "disk/", "name/"))
            await self._clock.sleep_until(self._clock.now() + POLICY_ROUND_SECONDS)
            planned = self._plan()
            if planned == previous:
                with suppress(NotLeader):  # The loss of leadership is about to cancel this task.
                    await self._commit(planned)
            previous = planned

    def _plan(self) -> list[PolicyRaise]:
        views, reports = self._replica.views, self._reports
        healthy = reports.eligible_owners()
        avoided = {disk.disk for disk in views.disks() if disk.node not in healthy or disk.missing}
        return plan_raises(
            views, reports.used_bytes(), avoided | reports.full_disks() | reports.suspect_disks()
        )

    async def _commit(self, planned: list[PolicyRaise]) -> None:
        """Raise the volumes one at a time, for as long as the disks stay the same."""
        replica, views = self._replica, self._replica.views
        topology, volumes = topology_of(views), find_below_default(views, POLICY_DEFAULT)
        for step in planned:
            raised = list[VolumeId]()
            for volume in (record.volume for record in volumes if record.policy == step.old):
                if topology_of(views) != topology:
                    break
                transaction = raise_default_policy(views, volume, step, replica.next_request())
                if transaction is not None:
                    with suppress(TransactionConflict):  # The next round decides again.
                        await replica.commit_here(transaction, self._clock.now() + config.OPERATION_SECONDS)
                        raised.append(volume)
            if raised:
                self._event(
                    "policy-raised",
                    f"The default storage policy of {format_volume_names(views, raised)} was raised from "
                    f"{step.old} to {step.new}. Existing data is migrated in the background.",
                )
