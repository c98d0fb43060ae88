"""Which nodes the leader evicts because they cannot serve, and when it readmits them.

An evicted node remains a member and a voter. It loses its volumes (`assignment.py`), does not lead, and gets
new chunks only if they cannot be placed elsewhere. Safety never depends on these decisions, because volumes
move only after the node's lease has expired. docs/design/eviction.md explains the rules. This module performs
no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from blockstore.codec.files.control_record import EvictionRecord, Transaction
from blockstore.control.health.impairments import CAUSES, evicted_nodes, first_cause
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, disk_key, eviction_key
from blockstore.ids import NodeId, RequestId

WITNESSES_MIN = 2

CONFIRM_SECONDS = 3.0
"""How long a node must be impaired. After a general outage, all reports clear within this time."""

PROBATION_SECONDS, PROBATION_SECONDS_MAX = 10.0, 640.0
"""How long an evicted node must pass its probes. The time doubles with each repeated eviction."""

FORGET_SECONDS = 3_600.0
"""A readmitted node that stays healthy for this long has its evictions forgotten."""


class ProbeVerdict:
    """What the probes of the live nodes show at one point in time.

    With three or more machines, a machine counts as one witness, and never for its own nodes.
    """

    def __init__(self, views: Views, live: Collection[NodeId], reports: Mapping[NodeId, NodeReport]) -> None:
        self._views, self.live = views, frozenset(live)
        self._complaints: dict[NodeId, dict[NodeId, str]] = {}
        for reporter, report in reports.items():
            for node, cause in report.impaired:
                if reporter in live and node in live and node != reporter and cause in CAUSES:
                    self._complaints.setdefault(node, {})[reporter] = cause
        self._evicted = self.live.intersection(evicted_nodes(views))
        self._witnesses = self.live - self._evicted.intersection(self._complaints)
        self._counts_machines = bool(self._complaints) and len(views.machines()) > WITNESSES_MIN
        self.impaired: dict[NodeId, str] = {}
        """The nodes that most witnesses, and at least `WITNESSES_MIN`, find unable to serve."""
        self.doubted: set[NodeId] = set()
        """The nodes against which there is too much evidence to readmit them."""
        for node in sorted(self._complaints):
            complaints = self.complaints(node)
            n_against, n_witnesses = self._count(complaints, node), self._count(self._witnesses, node)
            if n_against >= WITNESSES_MIN and 2 * n_against > n_witnesses:
                self.impaired[node] = first_cause(complaints.values())
            if n_against >= WITNESSES_MIN or 2 * n_against >= n_witnesses:
                self.doubted.add(node)

    def complaints(self, node: NodeId) -> dict[NodeId, str]:
        """Map the witnesses whose probes of the node fail to the causes."""
        complaints = self._complaints.get(node, {})
        return {
            reporter: complaints[reporter] for reporter in sorted(self._witnesses.intersection(complaints))
        }

    def _count(self, witnesses: Iterable[NodeId], node: NodeId) -> int:
        """Count the witnesses that are independent of `node` and of each other."""
        if not self._counts_machines:
            return len(set(witnesses) - {node})
        return len(set(map(self._views.machine_of, witnesses)) - {self._views.machine_of(node)})

    def is_minority(self, nodes: Collection[NodeId]) -> bool:
        """Return True if these are a minority of the live nodes, or on a minority of their machines."""
        if 2 * len(nodes) < len(self.live):
            return True
        machine_of = self._views.machine_of
        return 2 * len(set(map(machine_of, nodes))) < len(set(map(machine_of, self.live)))

    @property
    def evictable(self) -> Mapping[NodeId, str]:
        """The impaired nodes, or none if so many nodes look impaired that the cause is probably common."""
        return self.impaired if self.is_minority(self.impaired.keys() | self._evicted & self.doubted) else {}


def probation_seconds(record: EvictionRecord) -> float:
    """Return how long the node must pass its probes before it is readmitted."""
    return min(PROBATION_SECONDS * (1 << min(record.count - 1, 16)), PROBATION_SECONDS_MAX)


class EvictionPlanner:
    """The decisions of one leader. The next leader starts all waiting periods again."""

    def __init__(self) -> None:
        self._impaired_since: dict[NodeId, float] = {}
        self._healthy_since: dict[NodeId, float] = {}

    def plan(self, views: Views, verdict: ProbeVerdict, now: float, wall: float) -> list[EvictionRecord]:
        """Return the records to change. One without a count is deleted. Call this several times a second."""
        records = {record.node: record for record in views.evictions()}
        healthy = verdict.live.intersection(records) - verdict.doubted
        self._impaired_since = {node: self._impaired_since.get(node, now) for node in verdict.evictable}
        self._healthy_since = {node: self._healthy_since.get(node, now) for node in healthy}
        evicted = verdict.live.intersection(evicted_nodes(views))
        due = [node for node, since in self._impaired_since.items() if now - since >= CONFIRM_SECONDS]
        has_room = verdict.is_minority(evicted.union(due))
        changes: list[EvictionRecord] = []
        for node in due:
            record, cause = records.get(node, EvictionRecord(node)), verdict.impaired[node]
            if not record.cause and has_room:
                changes.append(EvictionRecord(node, cause, wall, record.count + 1))
            elif record.cause and first_cause((record.cause, cause)) != record.cause:
                changes.append(replace(record, cause=cause))
        for node, record in records.items():
            healthy_seconds = now - self._healthy_since.get(node, now)
            if views.node(node) is None or (not record.cause and healthy_seconds >= FORGET_SECONDS):
                changes = [*(change for change in changes if change.node != node), EvictionRecord(node)]
            elif record.cause and healthy_seconds >= (
                probation_seconds(record) if has_room else PROBATION_SECONDS
            ):
                changes.append(replace(record, cause=""))
        return changes


def eviction_transaction(views: Views, changes: Iterable[EvictionRecord], request: RequestId) -> Transaction:
    """Build the transaction that applies the result of `EvictionPlanner.plan`.

    The disks of a readmitted node count as returned, so owners list them and find the seals and deletions
    that they missed.
    """
    draft = TransactionBuilder(views)
    for record in changes:
        if not record.cause and record.node in evicted_nodes(views):
            for disk in views.disks_of(record.node):
                draft.put(disk_key(disk.disk), replace(disk, attachments=disk.attachments + 1))
        if record.count:
            draft.put(eviction_key(record.node), record)
        else:
            draft.rely_on(eviction_key(record.node))
            draft.delete(eviction_key(record.node))
    return draft.finish(request)
