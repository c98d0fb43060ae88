"""The messages that replace all-to-all heartbeats in a large cluster.

A node sends its heartbeats only to the leader, which answers each with a summary of the cluster. While the
leader does not answer, the node sends them to all voters, and these answer instead. The next leader is one of
them, so it has heard the cluster before it is elected. Probes check the other links (`probes.py`). A node
that receives a probe from a peer that the leader does not hear reports it as a witness.

Leases do not depend on any of this. docs/design/heartbeats.md describes the protocol. This module performs no
I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from blockstore import config
from blockstore.codec.messages import ClusterSummary, DiskProblems, LinkProbe, Sighting
from blockstore.control.health.safety import NodeReport
from blockstore.control.relay.liveness import RelayedLiveSet
from blockstore.control.relay.reports import RelayedReports, problems_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId, NodeId

ALL_TO_ALL_NODES_MAX = 12
"""Clusters up to this size send heartbeats from all nodes to all nodes."""


CONTACTS_KEPT = 2
"""The peers that a node without a leader keeps probing, so that they remain its witnesses."""

SUMMARY_SECONDS = config.HEARTBEAT_SECONDS / 3
"""How long one encoded summary answers all heartbeats."""


def is_relayed(views: Views) -> bool:
    """Return True if the cluster is large enough to relay heartbeats."""
    return len(views.nodes()) > ALL_TO_ALL_NODES_MAX


def _node_ids(views: Views) -> tuple[NodeId, ...]:
    return tuple(record.node for record in views.nodes())


def _nodes_by_disk(views: Views) -> dict[DiskId, NodeId]:
    return {record.disk: record.node for record in views.disks()}


class HeartbeatRelay:
    """One node's part in relaying: whom it sends to, what it witnesses, and what it tells others."""

    def __init__(self, me: NodeId, live: RelayedLiveSet, cluster: str) -> None:
        self._me, self._live, self._cluster = me, live, cluster
        self.reports = RelayedReports()
        self._probed_by: dict[NodeId, tuple[float, DiskProblems]] = {}
        self._contacts: list[NodeId] = []  # the most recent one last
        self._members: tuple[NodeId, ...] = ()
        self._peers: list[NodeId] = []
        self._n_beats = 0

    # --- sending

    def recipients(self, leader: NodeId, voters: Collection[NodeId], now: float) -> list[NodeId]:
        """Return the nodes that receive this heartbeat."""
        nodes = {leader, *voters} if not leader or self._live.is_stranded(now) else {leader}
        return sorted(nodes - {self._me, NodeId(0)})

    def sightings(self, now: float) -> tuple[Sighting, ...]:
        """Return the peers that this node has just heard although the leader does not hear them."""
        self._probed_by = {
            node: probe
            for node, probe in self._probed_by.items()
            if now - probe[0] <= config.NODE_LEASE_SECONDS
        }
        return tuple(
            Sighting(node, now - received_at, problems)
            for node, (received_at, problems) in self._probed_by.items()
            if self._live.needs_witness(node)
        )

    def probe_targets(self, views: Views, voters: Collection[NodeId], now: float) -> list[NodeId]:
        """Return the nodes to probe with this heartbeat.

        Voters probe each other with every second heartbeat, because the quorum depends on their links.
        """
        live, members = self._live, views.cached(_node_ids, ("node/",))
        if members is not self._members:
            self._members, self._peers = members, [node for node in members if node != self._me]
        self._n_beats += 1
        watched = set(voters) if self._me in voters and self._n_beats % 2 else set[NodeId]()
        if live.is_stranded(now):
            watched.update(self._contacts)
            self.suspect(live.last_leader, now)
        return live.prober.next_targets(
            self._peers, watched - {self._me}, lambda node: live.is_up(node, now), live.running_time(now)
        )

    def suspect(self, node: NodeId, now: float) -> None:
        """Check the link to the node out of turn."""
        if node and node != self._me:
            self._live.prober.suspect(node, self._live.running_time(now))

    def summarize(
        self,
        views: Views,
        incarnation: int,
        reports: Mapping[NodeId, NodeReport],
        release_of: Callable[[NodeId], str],
        repair_bytes_per_second: float,
        now: float,
        wall: float,
        *,
        is_complete: bool,
    ) -> ClusterSummary:
        """Build this node's summary. `reports` are the current ones, including this node's own."""
        live, nodes = self._live, views.cached(_node_ids, ("node/",))
        relayed = (
            report
            for node, report in self.reports.problems.items()
            if node not in reports and live.is_up(node, now)
        )
        page = None if is_complete else round(wall / config.HEARTBEAT_SECONDS)
        return ClusterSummary(
            incarnation,
            live.is_leader,
            *live.summarize(nodes, now),
            problems_of([*reports.values(), *relayed]),
            self.reports.next_briefs(nodes, reports, release_of, page),
            is_complete,
            repair_bytes_per_second,
            self._cluster,
        )

    # --- what this node knows second-hand

    def second_hand(self, now: float) -> frozenset[NodeId]:
        """Return the live nodes whose own heartbeats do not arrive here."""
        return self._live.live(now) - self._live.reporting(now)

    def problem_reports(self, reporting: Collection[NodeId], now: float) -> list[NodeReport]:
        """Return the relayed disk problems of the live nodes that are not in `reporting`."""
        return [
            report
            for node, report in self.reports.problems.items()
            if node not in reporting and self._live.is_live(node, now)
        ]

    def used_bytes(self, now: float) -> dict[DiskId, int]:
        """Return the relayed usage of the disks of live nodes.

        The leader uses none of it, because it removes a drained node once that node's disks are empty.
        """
        if self._live.is_leader or not self.reports.briefs:
            return {}
        live, briefs = self._live.live(now), self.reports.briefs.values()
        return dict(usage for brief in briefs if brief.node in live for usage in brief.used_bytes)

    # --- receiving

    def on_sightings(self, sightings: tuple[Sighting, ...], now: float) -> None:
        """Record the nodes that the sender of a heartbeat has witnessed."""
        for sighting in sightings:
            self._live.on_sighting(sighting.node, sighting.silent_seconds, now)
            if sighting.silent_seconds <= 2 * config.HEARTBEAT_SECONDS:  # Other witnesses repeat older news.
                self.reports.on_sighting(sighting.node, sighting.problems)

    def on_probe(self, sender: NodeId, probe: LinkProbe, now: float, wall: float) -> None:
        """Record a probe or a reply."""
        self._on_contact(sender, now, wall)
        self._probed_by[sender] = now, probe.problems
        if self._live.is_leader:
            self.reports.on_sighting(sender, probe.problems)
        if probe.is_reply:
            self._live.prober.on_reply(sender)

    def on_summary(
        self, views: Views, sender: NodeId, summary: ClusterSummary, leader: NodeId, now: float, wall: float
    ) -> bool:
        """Record a summary, and return True if it came from the best source that is available."""
        self._on_contact(sender, now, wall)
        self._live.prober.on_reply(sender)
        is_leader = summary.is_leader and leader in (0, sender)
        if not self._live.on_summary(sender, summary, now, is_leader=is_leader):
            return False
        self.reports.on_summary(summary, views.cached(_nodes_by_disk, ("disk/",)))
        return True

    def _on_contact(self, sender: NodeId, now: float, wall: float) -> None:
        self._live.on_contact(sender, now, wall)
        self._contacts = [*(node for node in self._contacts if node != sender), sender][-CONTACTS_KEPT:]
