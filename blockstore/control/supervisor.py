"""Background tasks of the control plane leader: failover, voter changes, group tables and disk states.

The tasks run only while this node leads and has applied everything that earlier leaders committed. Before
that it grants no lease and moves no volume (`liveness.py`, point 3). Pure functions make each decision from
the current state, and it is committed as one transaction or membership change. After a conflict, the next
round decides again.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio

from blockstore import config
from blockstore.codec.files.control_record import POLICY_DEFAULT, Transaction
from blockstore.codec.messages import SpaceReport
from blockstore.config import OPERATION_SECONDS
from blockstore.control.assignment import FailoverPlanner, OwnerChange
from blockstore.control.earlier_leases import find_expiry
from blockstore.control.health.eviction import EvictionPlanner, ProbeVerdict, eviction_transaction
from blockstore.control.health.impairments import CAUSES, evicted_nodes
from blockstore.control.health.summary import format_volume_names
from blockstore.control.idleness import IdleState
from blockstore.control.liveness import LeaseGranter, LiveSet, next_failover_at, seconds_to_next_beat
from blockstore.control.replica import Replica
from blockstore.control.state.default_policies import (
    PolicyRaise,
    find_below_default,
    plan_raises,
    raise_default_policy,
)
from blockstore.control.state.group_table import table_transaction, tables_due, topology_of
from blockstore.control.state.limits import update_limits
from blockstore.control.state.membership_audit import with_drain_event
from blockstore.control.state.voters import (
    VoterCandidate,
    VoterConfiguration,
    is_needed_for_quorum,
    next_membership,
)
from blockstore.control.transactions.decommission import (
    RETIRING,
    MemberAges,
    departure_transaction,
    next_departure,
    remove_node,
)
from blockstore.errors import BlockStoreError, NotLeader, TransactionConflict
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.runtime.interfaces import Clock
from blockstore.runtime.task_failures import RetryLog, TaskGuard

log = logging.getLogger("blockstore.control")

DISKS_SECONDS = 1.0

MOVE_EVENTS_MAX = 8
"""A transaction with more moves is reported in one event, so that a failover does not fill the event log."""


POLICY_ROUND_SECONDS = 5.0
"""Two successive rounds must agree on a raise, so that nodes that join together cause one conversion."""


class DiskReports(Protocol):
    """What the heartbeats say about disks and nodes."""

    def used_bytes(self) -> dict[DiskId, int]: ...

    def live_bytes(self) -> dict[DiskId, int]: ...

    def full_disks(self) -> frozenset[DiskId]: ...

    def suspect_disks(self) -> frozenset[DiskId]: ...

    def eligible_owners(self) -> frozenset[NodeId]: ...


class PolicyRaiser:
    """The leader's task that raises default storage policies, as `state/default_policies.py` decides.

    Each volume changes in a transaction of its own, which has the effect of `set-policy`. The task stores no
    progress: the next round, on any leader, finds the volumes that remain.
    """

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
            views, reports.live_bytes(), avoided | reports.full_disks() | reports.suspect_disks()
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


class Evictor:
    """Keeps the eviction records current during one term of leadership."""

    def __init__(self, replica: Replica, clock: Clock, event: Callable[[str, str], None]) -> None:
        self._replica, self._clock, self._event = replica, clock, event
        self._planner = EvictionPlanner()

    async def update(self, verdict: ProbeVerdict) -> None:
        """Commit the changes that are due. After a failure, the next call decides again."""
        replica, views, now = self._replica, self._replica.views, self._clock.now()
        changes = self._planner.plan(views, verdict, now, self._clock.wall())
        if not changes:
            return
        before = evicted_nodes(views)
        try:
            transaction = eviction_transaction(views, changes, replica.next_request())
            await replica.commit_here(transaction, now + OPERATION_SECONDS)
        except BlockStoreError as error:
            log.info("eviction_update_failed why=%s", error)
            return
        for record in changes:
            if record.cause and record.node not in before:
                self._event("node-evicted", f"Node {record.node} was evicted because {CAUSES[record.cause]}.")
            elif not record.cause and record.node in before:
                self._event("node-readmitted", f"Node {record.node} passes its probes and can serve again.")


class ClusterReports(DiskReports, Protocol):
    """The information that the supervisor needs from heartbeat reports."""

    idle: IdleState

    def missed_seconds(self, node: NodeId) -> float:
        """Return how long no node has heard from `node`.

        If only the leader is cut off, the data is intact.
        """
        ...

    def eligible_owners(self) -> frozenset[NodeId]:
        """Return the live nodes that should own volumes."""
        ...

    def weigh_probes(self) -> ProbeVerdict:
        """Return which nodes their peers find unable to serve."""
        ...

    def requested_volumes(self) -> frozenset[VolumeId]:
        """Return the volumes with a silent owner that clients are waiting for."""
        ...

    def space_reports(self) -> list[SpaceReport]:
        """Return what the live owners report about the space of their volumes."""
        ...

    def is_endangered(self) -> bool:
        """Return True if one more failure may lose data."""
        ...


class Supervisor:
    def __init__(
        self,
        replica: Replica,
        clock: Clock,
        live: LiveSet,
        event: Callable[[str, str], None],
        facts: ClusterReports,
    ) -> None:
        self._reports = facts
        self.granter = LeaseGranter()
        self._failover = FailoverPlanner(self.granter)
        self._replica, self._clock, self._live, self._event = replica, clock, live, event
        self._seen_live: frozenset[NodeId] = frozenset()
        self._member_ages = MemberAges()
        self._failures = RetryLog(log, clock)

    def observe_members(self) -> None:
        """Note new members. Every node calls this with each heartbeat."""
        self._member_ages.observe(self._replica.last_known_views.nodes(), self._clock.now())

    def on_elected(self) -> None:
        """Tell the lease granter that this node has become the leader."""
        self.observe_members()
        expire_by = find_expiry(self._replica.raft.earlier_leases_ended_by)
        self.granter.on_elected(self._clock.now(), expire_by)

    def on_deposed(self) -> None:
        """Tell the lease granter that this node is no longer the leader."""
        self.granter.on_deposed()

    def grant(self, node: NodeId, now: float) -> float | None:
        """Grant a lease in response to a heartbeat. Return its seconds, or None if it cannot be granted."""
        return self.granter.grant(node, now, self._replica.raft.lease_until)

    async def run(self) -> None:
        """Run the leader's tasks until they are cancelled by the loss of leadership."""
        self._event("leader", f"Node {self._replica.me} is now the control plane leader.")
        guard = TaskGuard(self._clock, self._event, self._replica.me)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(guard.run, "failover", self._assign)
            nursery.start_soon(guard.run, "voter selection", self._maintain_voters)
            nursery.start_soon(guard.run, "placement groups", self._maintain_tables)
            nursery.start_soon(guard.run, "disk states", self._maintain_disks)
            raiser = PolicyRaiser(self._replica, self._clock, self._reports, self._event)
            nursery.start_soon(guard.run, "default policies", raiser.run)
            nursery.start_soon(guard.run, "limits", self._enforce_limits)

    def _deadline(self) -> float:
        """Return the deadline for an operation that starts now."""
        return self._clock.now() + config.OPERATION_SECONDS

    async def _pause(self) -> None:
        """Sleep until the next heartbeat, when the node wakes up anyway."""
        await self._clock.sleep_until(self._clock.now() + seconds_to_next_beat(self._clock.wall()))

    async def _pause_shortly(self) -> None:
        """Sleep for about half a heartbeat interval, or until a silent node's lease expires."""
        if await self._reports.idle.wait():
            return
        now, nodes = self._clock.now(), (record.node for record in self._replica.views.nodes())
        failover_at = next_failover_at(nodes, self._live, self.granter, now)
        left, half = seconds_to_next_beat(self._clock.wall()), config.HEARTBEAT_SECONDS / 2
        await self._clock.sleep_until(min(failover_at, now + (left - half if left > 1.5 * half else left)))

    # --- owners

    async def _assign(self) -> None:
        """Evict nodes, and plan and commit changes of volume owners, until cancelled."""
        views, evictor = self._replica.views, Evictor(self._replica, self._clock, self._event)
        while True:
            await evictor.update(self._reports.weigh_probes())
            now = self._clock.now()
            live = self._live.live(now)
            self._report_liveness_changes(live)
            eligible, requested = self._reports.eligible_owners(), self._reports.requested_volumes()
            planned = self._failover.begin(
                views, live, self._replica.next_request(), now, eligible, requested
            )
            if planned is None:
                await self._pause_shortly()
            else:
                await self._move(*planned)

    async def _move(self, moves: tuple[OwnerChange, ...], transaction: Transaction) -> None:
        """Commit the moves, and wait until they have been applied or rejected."""
        if await self._settle(transaction):
            self._report_moves(moves)
        self._failover.end(moves)

    def _report_moves(self, moves: tuple[OwnerChange, ...]) -> None:
        """Record an event for each move or, if there are many, for each previous owner."""
        if len(moves) > MOVE_EVENTS_MAX:
            for node, n_volumes in Counter(move.old_owner for move in moves).items():
                volumes = f"{n_volumes} volume{'' if n_volumes == 1 else 's'}"
                self._event("owner", f"Ownership of {volumes} moved from node {node} to other nodes.")
            return
        for move in moves:
            self._event(
                "owner",
                f"Ownership of volume {move.volume} moved from node {move.old_owner} to node "
                f"{move.new_owner} in epoch {move.epoch}.",
            )

    async def _settle(self, transaction: Transaction) -> bool:
        """Retry a transaction until its outcome is certain, and return True if it was applied.

        Losing leadership cancels this call and clears all bars on leases.
        """
        while True:
            try:
                await self._replica.commit_here(transaction, self._deadline())
            except TransactionConflict:
                return False
            except NotLeader:
                await trio.sleep_forever()  # the loss of leadership is about to cancel this task
            except BlockStoreError as error:
                self._failures.add("owner_change_retry", error, logging.WARNING)
                await self._pause()
            else:
                return True

    def _report_liveness_changes(self, live: frozenset[NodeId]) -> None:
        """Record an event for each node that came up or went down since the last call."""
        if not self._seen_live:
            self._seen_live = live
        for node in sorted(live - self._seen_live):
            self._event("node-up", f"Node {node} is up.")
        for node in sorted(self._seen_live - live):
            self._event("node-down", f"Node {node} is unreachable.")
        self._seen_live = live

    # --- voters

    async def _maintain_voters(self) -> None:
        """Adjust the Raft voters and learners, one change at a time, until cancelled."""
        raft = self._replica.raft
        while True:
            target = next_membership(
                VoterConfiguration(raft.voters, raft.learners),
                self._candidates(),
                self._replica.me,
            )
            if target is not None:
                try:
                    await raft.change_members(target.voters, target.learners, self._deadline())
                except BlockStoreError as error:
                    self._failures.add("membership_change_failed", error)
                else:
                    voters = ", ".join(str(node) for node in sorted(target.voters))
                    self._event(
                        "members",
                        f"The control plane membership changed. Voters: {voters}. Number of learners: "
                        f"{len(target.learners)}.",
                    )
                    continue
            if target is not None or not await self._reports.idle.wait():
                await self._pause()

    def _candidates(self) -> list[VoterCandidate]:
        """Return every node with its liveness and log lag, as input for voter selection."""
        now, raft = self._clock.now(), self._replica.raft
        return [
            VoterCandidate(
                record,
                self._live.is_live(record.node, now),
                self._live.silent_seconds(record.node, now),
                max(0, raft.applied_index - raft.match_index(record.node)),
            )
            for record in self._replica.views.nodes()
        ]

    def _is_needed(self, node: NodeId) -> bool:
        members = frozenset(member.node for member in self._replica.views.nodes())
        live = members & (self._live.live(self._clock.now()) | {self._replica.me})
        return is_needed_for_quorum(node, self._replica.raft.voters, live)

    # --- tables

    async def _maintain_tables(self) -> None:
        """Update the placement group tables whenever disks or nodes change."""
        replica = self._replica
        while True:
            revision, has_failed = replica.revision, False
            for text in tables_due(replica.views):
                try:
                    # The disks may have changed during the previous commit, so that the policy does not fit.
                    transaction = table_transaction(replica.views, text, replica.next_request())
                    await replica.commit_here(transaction, self._deadline())
                except BlockStoreError as error:
                    self._failures.add(f"placement_update_failed policy={text}", error)
                    has_failed = True
                else:
                    self._event(
                        "groups",
                        f"The placement groups of storage policy {text} were updated for the current disks.",
                    )
            if has_failed:  # Building a table is expensive.
                await self._clock.sleep_until(self._clock.now() + DISKS_SECONDS)
            elif tables_due(replica.views):
                await self._pause()
            else:
                await replica.changed(revision, ("disk/", "node/"))  # a node's zone may change

    # --- limits

    async def _enforce_limits(self) -> None:
        """Record which limits are reached, after every heartbeat, until cancelled."""
        replica, views = self._replica, self._replica.views
        while True:
            if not views.limits():
                await replica.changed(replica.revision, "limit/")
            if not await self._reports.idle.wait():
                await self._pause()
            planned = update_limits(views, self._reports.space_reports(), replica.next_request)
            if planned is not None:
                try:
                    await replica.commit_here(planned, self._deadline())
                except BlockStoreError as error:
                    self._failures.add("limit_update_failed", error)

    # --- lost, returned and drained disks

    async def _maintain_disks(self) -> None:
        """Periodically mark disks as lost or returned, and remove retired nodes."""
        replica = self._replica
        while True:
            await self._clock.sleep_until(self._clock.now() + DISKS_SECONDS)
            views = replica.views
            if replica.me not in (eligible := self._reports.eligible_owners()):
                replica.raft.resign(replica.raft.voters - eligible)  # commits may wait for its disk or port
            elif (own := views.node(replica.me)) and own.state == RETIRING and self._is_needed(own.node):
                replica.raft.resign([node.node for node in views.nodes() if node.state == RETIRING])
            departure = next_departure(
                views,
                self._reports.missed_seconds,
                self._reports.used_bytes(),
                urgent=self._reports.is_endangered(),
                member_seconds=lambda node: self._member_ages.seconds(node, self._clock.now()),
            )
            if departure is None:
                continue
            try:
                if departure.lost or departure.returned:
                    planned = departure_transaction(views, departure, replica.next_request())
                    await replica.commit_here(planned, self._deadline())
                # One at a time, because the next removal must not count on this node's vote.
                retired = [node for node in departure.retired if not self._is_needed(node.node)][:1]
                for node in retired:
                    removal = remove_node(views, node=node.node, request=replica.next_request())
                    if removal is not None:
                        removal = with_drain_event(views, removal, node, replica.me, self._clock.wall())
                        await replica.commit_here(removal, self._deadline())
            except BlockStoreError as error:
                self._failures.add("disk_state_update_failed", error)
                continue
            for disk in departure.lost:
                text = (
                    f"Disk {disk.disk} of node {disk.node} is treated as lost. Its data is rebuilt "
                    "wherever other disks can take it."
                )
                self._event("disk-lost", text)
            for disk in departure.returned:
                self._event("disk-found", f"Disk {disk.disk} of node {disk.node} is back.")
            for node in retired:
                self._event("node-removed", f"Node {node.node} was drained and removed from the cluster.")
