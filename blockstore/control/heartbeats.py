"""The exchange of heartbeats, summaries and link probes, and the peers' reports that they carry.

A heartbeat also requests a lease from the leader. In a small cluster every node receives the heartbeats of
all others. In a large one the leader relays a summary, as `relay/exchange.py` decides. `ControlPlane` calls
`beat` periodically and passes in the messages that arrive on the bus.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import msgspec

from blockstore.codec.frame import BusWire
from blockstore.codec.messages import ClusterSummary, Heartbeat, LeaseGranted, LinkProbe
from blockstore.config import HEARTBEAT_SECONDS
from blockstore.control.announcer import NodeAnnouncer
from blockstore.control.health.eviction import ProbeVerdict
from blockstore.control.health.links import Connectivity, LinkWatch
from blockstore.control.health.observation import MachineInfo
from blockstore.control.health.repair_speed import RepairSpeed
from blockstore.control.health.report_limits import limit_report
from blockstore.control.health.safety import NodeReport, members_digest
from blockstore.control.idleness import IdleState
from blockstore.control.liveness import BroadcastThrottle, LeaseHolder, RepeatThrottle
from blockstore.control.peer_clocks import PeerClocks
from blockstore.control.relay.exchange import SUMMARY_SECONDS, HeartbeatRelay, is_relayed
from blockstore.control.relay.liveness import RelayedLiveSet
from blockstore.control.relay.reports import problems_of
from blockstore.control.replica import Replica
from blockstore.control.requested_volumes import RequestedVolumes
from blockstore.control.state.views import Views
from blockstore.control.supervisor import Supervisor
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Bus, Clock

LATE_SECONDS = 2 * HEARTBEAT_SECONDS
"""The silence of a node that ends the leader's idleness, well before that node's lease expires."""


def _started_nodes(views: Views) -> frozenset[NodeId]:
    return frozenset(node.node for node in views.nodes() if node.incarnation)


class HeartbeatExchange:
    """Sends this node's heartbeats and records those of its peers."""

    def __init__(
        self,
        replica: Replica,
        clock: Clock,
        bus: Bus,
        live: RelayedLiveSet,
        announcer: NodeAnnouncer,
        supervisor: Supervisor,
        idle: IdleState,
        *,
        release: str,
        cluster: str,
        build_report: Callable[[], NodeReport],
    ) -> None:
        self._me, self._release, self._cluster = replica.me, release, cluster
        self._replica, self._clock, self._bus, self._live = replica, clock, bus, live
        self._announcer, self._supervisor, self._build_full_report = announcer, supervisor, build_report
        self.reports: dict[NodeId, NodeReport] = {}
        """The last report of each peer, including peers that have since fallen silent."""
        self.machines = {self._me: MachineInfo(release, 0.0)}
        self.relay = HeartbeatRelay(self._me, live, cluster)
        self.holder = LeaseHolder()
        self.repair_speed = RepairSpeed()
        self.link_watch = LinkWatch()
        self.requested = RequestedVolumes()
        self._peer_clocks = PeerClocks(self._me)
        self._wire = BusWire()
        self.on_idle_beat: Callable[[], None] = lambda: None
        """Called instead of `build_report`, for the measurements that tolerate no gaps."""
        self._idle = idle
        self._news: object = None
        self._contents: dict[NodeId, Heartbeat] = {}  # the last heartbeat of each peer, without its times
        self._audience = BroadcastThrottle()
        self._space_throttle = RepeatThrottle()
        self._own_report: NodeReport | None = None
        self._last_built = NodeReport()
        self._summaries: dict[bool, tuple[float, bytes]] = {}  # the partial and the complete one, encoded

    @property
    def _is_relayed(self) -> bool:
        return is_relayed(self._replica.last_known_views)

    def on_leadership(self, leads: bool) -> None:
        """Record that this node gained or lost leadership, which outdates its summaries."""
        self._live.is_leader = leads
        self._summaries.clear()

    def read_clocks(self) -> dict[NodeId, float]:
        """Return the Unix time by the clock of each node whose last heartbeat is recent."""
        return self._peer_clocks.read_clocks(self._clock.now(), self._clock.wall())

    def estimate_time(self) -> float | None:
        """Return a Unix time that one slow clock cannot make too early, or None if few clocks are known."""
        members = self._replica.last_known_views.nodes()
        return self._peer_clocks.estimate_time(members, self._clock.now(), self._clock.wall())

    # --- reports

    def heard(self) -> list[NodeReport]:
        """Return the latest report of each live peer or, if that is relayed, its disk problems."""
        now = self._clock.now()
        reporting = self._live.reporting(now)
        reports = [self.reports[node] for node in reporting & self.reports.keys() - {self._me}]
        return reports + self.relay.problem_reports(reporting, now)

    def all_reports(self) -> list[NodeReport]:
        """Return the reports of this node and its live peers as of the last heartbeat.

        The local report is cached, because every volume calls this many times per second.
        """
        return [self._cached_report(), *self.heard()]

    def finished_reports(self) -> list[NodeReport]:
        """Return `all_reports` without building one, for callers that contribute to this node's report."""
        return [self._last_built, *self.heard()]

    def _cached_report(self) -> NodeReport:
        if self._own_report is None:
            self._own_report = self.build_report()
        return self._own_report

    def build_report(self) -> NodeReport:
        """Build a current report of this node, cut to the size of a heartbeat."""
        self._last_built = limit_report(self._build_full_report())
        return self._last_built

    def invalidate_own_report(self) -> None:
        """Discard the cached local report, so that a disk failure is visible before the next heartbeat."""
        self._own_report = None
        self._idle.wake()

    def links(self) -> Connectivity:
        """Return which nodes are up and which of them cannot reach each other."""
        now, nodes = self._clock.now(), self._replica.views.cached(_started_nodes, ("node/",))
        witnessed = self._live.up_elsewhere(now) if self._is_relayed else None
        reports = self._peer_reports(now)
        return Connectivity(
            self._me, nodes, self._live.live(self._clock.now()), reports, self._members_digest, witnessed
        )

    def _peer_reports(self, now: float) -> dict[NodeId, NodeReport]:
        """Return the reports of the peers whose own heartbeats arrive."""
        return {node: self.reports[node] for node in self._live.reporting(now) if node in self.reports}

    def weigh_probes(self) -> ProbeVerdict:
        """Combine the probe results of this node and of the peers whose heartbeats arrive."""
        now = self._clock.now()
        reports = self._peer_reports(now) | {self._me: self._last_built}
        return ProbeVerdict(self._replica.views, self._live.live(now), reports)

    def _members_digest(self) -> int:
        return members_digest(self._replica.views)

    # --- receiving

    def on_heartbeat(self, sender: NodeId, beat: Heartbeat) -> None:
        """Record a peer's liveness and report, and renew its lease if this node can grant one."""
        now = self._clock.now()
        record = self._replica.views.node(sender)
        if record is None or beat.node != sender or beat.incarnation < record.incarnation:
            return
        if not self._live.on_heartbeat(sender, beat.incarnation, now, self._clock.wall()):
            return
        content = msgspec.structs.replace(beat, asked=0.0, wall=0.0)
        if content != self._contents.get(sender):
            self._contents[sender] = content
            self._store_report(sender, beat)
        self.requested.on_report(sender, beat.requested, now)
        self.machines[sender] = MachineInfo(
            beat.release, beat.wall - self._clock.wall() if beat.wall else None
        )
        self._peer_clocks.on_heartbeat(sender, beat.wall, now)
        seconds = self._supervisor.grant(sender, now)
        if seconds is not None:
            granted = LeaseGranted(
                beat.asked, seconds, self._replica.raft.term, self._replica.revision, self._cluster
            )
            self._bus.send(sender, self._wire.encode_bus(granted))
        self.relay.on_sightings(beat.sightings, now)
        self._send_summary(sender, is_complete=beat.wants_all_briefs)

    def _store_report(self, sender: NodeId, beat: Heartbeat) -> None:
        previous = self.reports.get(sender)
        self.reports[sender] = NodeReport(
            beat.used_bytes,
            beat.suspect,
            beat.owned,
            beat.under_protected,
            beat.damaged,
            beat.full,
            beat.repairs,
            beat.survivals,
            beat.silent,
            beat.members,
            beat.missed,
            beat.unheard,
            beat.survivals_with_unheard,
            beat.slow,
            beat.put_back,
            beat.unreachable,
            beat.verifying,
            damaged_volumes=beat.damaged_volumes,
            lost_volumes=beat.lost_volumes,
            near_quota=beat.near_quota,
            stalled_feeds=beat.stalled_feeds,
            waiting_volumes=beat.waiting_volumes,
            impaired=beat.impaired,
            discoveries=beat.discoveries,
            set_aside=beat.set_aside,
            inconsistent=beat.inconsistent,
            connection_limit=beat.connection_limit,
            short=beat.short,
            space=beat.space or (previous.space if previous else None),
        )
        if self.reports[sender] != previous:
            self._idle.n_quiet_beats = 0

    def _is_current_run(self, sender: NodeId, incarnation: int) -> bool:
        record = self._replica.last_known_views.node(sender)
        return record is not None and incarnation >= record.incarnation

    def on_summary(self, sender: NodeId, summary: ClusterSummary) -> None:
        """Adopt what a relaying node knows about the cluster."""
        views, now, wall = self._replica.last_known_views, self._clock.now(), self._clock.wall()
        if self._is_current_run(sender, summary.incarnation) and self.relay.on_summary(
            views, sender, summary, self._replica.leader, now, wall
        ):
            self.repair_speed.adopt(summary.repair_bytes_per_second)
            self._peer_clocks.on_summary(summary.wall, now)

    def on_probe(self, sender: NodeId, probe: LinkProbe) -> None:
        """Answer a probe. A node that is still starting does not count as live, and does not reply."""
        if not probe.incarnation:
            self._send_summary(sender, is_complete=False)
        elif self._is_current_run(sender, probe.incarnation):
            self.relay.on_probe(sender, probe, self._clock.now(), self._clock.wall())
            if self._announcer.incarnation and not probe.is_reply:
                self._bus.send(sender, self._encode_probe(is_reply=True))

    # --- sending

    def beat(self) -> bool:
        """Send a heartbeat and the probes. Unless the node is idle, update its report and return True."""
        if not self._idle.should_check(self._find_situation()):
            self._send_heartbeat()
            self._send_probes()
            self.repair_speed.update(0, self._clock.now())
            self.on_idle_beat()
            return False
        self.link_watch.update(self.links(), self._clock.now(), self._clock.wall())
        if self._announcer.incarnation:
            self._refresh_report()
            self._send_heartbeat()
        else:
            self.invalidate_own_report()
        self._send_probes()
        repairs = (repair.bytes_per_second for facts in self.all_reports() for repair in facts.repairs)
        is_whole_cluster = self._replica.raft.is_leader or not self._is_relayed
        self.repair_speed.update(sum(repairs) if is_whole_cluster else 0, self._clock.now())
        return True

    def _find_situation(self) -> object:
        """Return the cheap facts that a report depends on, or None while the cluster needs attention."""
        replica, now = self._replica, self._clock.now()
        if not replica.leader or (report := self._own_report) is None:
            return None
        if report.silent or report.impaired or report.unreachable or report.under_protected:
            return None
        live = self._live.live(now)
        if replica.leader == self._me and any(
            self._live.silent_seconds(node, now) > LATE_SECONDS for node in live
        ):
            return None
        return (
            replica.leader,
            replica.revision,
            self._announcer.incarnation,
            live,
            self.holder.is_valid(now, replica.revision),
        )

    def _refresh_report(self) -> None:
        before, facts = self._own_report, self.build_report()
        if facts != before:
            self._idle.n_quiet_beats = 0
        self._own_report, self._news = facts, replace(facts, used_bytes=(), space=None)

    def _encode_probe(self, *, is_reply: bool) -> bytes:
        problems = problems_of([self._cached_report()])
        return self._wire.encode_bus(
            LinkProbe(self._announcer.incarnation, is_reply, problems, self._cluster)
        )

    def _send_summary(self, to: NodeId, *, is_complete: bool) -> None:
        """Send a summary if this node relays heartbeats. It shares a packet with the lease."""
        incarnation, now = self._announcer.incarnation, self._clock.now()
        if not (
            self._is_relayed
            and incarnation
            and (self._replica.raft.is_leader or self._me in self._replica.raft.voters)
        ):
            return
        cached = self._summaries.get(is_complete)
        if cached is None or now - cached[0] > SUMMARY_SECONDS:
            reports = self._peer_reports(now) | {self._me: self._cached_report()}
            views = self._replica.last_known_views
            summary = self.relay.summarize(
                views, incarnation, reports, lambda node: self.machines[node].release,
                self.repair_speed.bytes_per_second, now, self._clock.wall(), is_complete=is_complete,
            )  # fmt: skip
            summary = msgspec.structs.replace(summary, wall=self.estimate_time() or 0.0)
            cached = self._summaries[is_complete] = now, self._wire.encode_bus(summary)
        self._bus.send(to, cached[1])

    def _send_probes(self) -> None:
        """Probe links if heartbeats are relayed. A node that is still starting asks for a summary instead."""
        if not self._is_relayed:
            self._live.prober.clear()
            return
        now = self._clock.now()
        if self._announcer.incarnation:
            targets = self.relay.probe_targets(self._replica.last_known_views, self._replica.raft.voters, now)
        else:
            targets = self.relay.recipients(self._replica.leader, self._replica.raft.voters, now)
        probe = self._encode_probe(is_reply=False)
        for node in targets:
            self._bus.send(node, probe)

    def _send_heartbeat(self) -> None:
        """Send a heartbeat, which also requests a lease from the leader. The leader grants its own."""
        now, facts = self._clock.now(), self._cached_report()
        self.holder.on_requested(now)
        space_news = facts.space, facts.silent, self._replica.leader, self._replica.raft.term
        beat = Heartbeat(
            self._me,
            self._announcer.incarnation,
            now,
            facts.used_bytes,
            facts.suspect,
            facts.owned,
            facts.under_protected,
            facts.damaged,
            facts.full,
            facts.repairs,
            facts.tolerances,
            facts.silent,
            facts.members,
            self._cluster,
            self._release,
            self._clock.wall(),
            facts.missed,
            facts.unheard,
            facts.tolerances_with_unheard,
            facts.slow,
            facts.restored_disks,
            facts.unreachable,
            self.requested.local(now),
            facts.verifying,
            sightings=self.relay.sightings(now),
            wants_all_briefs=self._is_relayed and not self.relay.reports.is_complete,
            damaged_volumes=facts.damaged_volumes,
            lost_volumes=facts.lost_volumes,
            near_quota=facts.near_quota,
            stalled_feeds=facts.stalled_feeds,
            waiting_volumes=facts.waiting_volumes,
            impaired=facts.impaired,
            discoveries=facts.discoveries,
            set_aside=facts.set_aside,
            inconsistent=facts.inconsistent,
            connection_limit=facts.connection_limit,
            short=facts.short,
            space=facts.space if self._space_throttle.should_send(space_news, now) else None,
        )
        message = self._wire.encode_bus(beat)
        news = (self._replica.leader, self._announcer.incarnation, self._news)
        if self._is_relayed:
            for node in self.relay.recipients(self._replica.leader, self._replica.raft.voters, now):
                self._bus.send(node, message)
        elif self._audience.should_broadcast(news, now, self._clock.wall()) or not self._replica.leader:
            self._bus.publish(message)
        elif self._replica.leader != self._me:
            self._bus.send(self._replica.leader, message)
        seconds = self._supervisor.grant(self._me, now)
        if seconds is not None:
            self.holder.on_granted(now, seconds, self._replica.revision)
