"""The control plane service of one node: its replica, heartbeats, lease and leader duties.

`ControlPlane` is the interface for the rest of the daemon. It connects the components and makes no decisions.
`replica.py` holds the state, `announcer.py` registers the node, `heartbeats.py` exchanges reports with the
peers, `dispatcher.py` serves requests and `supervisor.py` does the leader's work. The decisions are in
`liveness.py`, `assignment.py`, `voters.py`, `assessment.py` and `commands.py`.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

import trio

from blockstore import config
from blockstore.codec.frame import BusWire
from blockstore.codec.messages import (
    ClusterSummary,
    Compare,
    EventNotice,
    Heartbeat,
    LeaseGranted,
    LinkProbe,
    RaftEnvelope,
    SpaceReport,
    Status,
)
from blockstore.control.admission import admit, listed_fingerprints
from blockstore.control.announcer import NodeAnnouncer
from blockstore.control.capacities import DiskSpace
from blockstore.control.dispatcher import ControlDispatcher
from blockstore.control.generation_driver import GenerationStorage, GenerationTracker
from blockstore.control.health.checks.archives import archive_metrics
from blockstore.control.health.checks.expiry import estimate_cluster_time, expiry_metrics
from blockstore.control.health.checks.mirrors import mirror_metrics
from blockstore.control.health.eviction import ProbeVerdict
from blockstore.control.health.impairments import evicted_nodes
from blockstore.control.health.links import disk_only_report
from blockstore.control.health.machine_metrics import machine_metrics
from blockstore.control.health.no_leader import VoterProbe
from blockstore.control.health.observation import ClusterObservation, MachineInfo
from blockstore.control.health.safety import NodeReport
from blockstore.control.health.slow_disks import eligible_owners, slow_disks
from blockstore.control.health.space_usage import list_estimates
from blockstore.control.heartbeats import HeartbeatExchange
from blockstore.control.idleness import IdleState
from blockstore.control.liveness import seconds_to_next_beat
from blockstore.control.metrics import backup_metrics, health_metrics, member_metrics
from blockstore.control.outdated_peers import OutdatedPeers
from blockstore.control.relay.exchange import is_relayed
from blockstore.control.relay.liveness import RelayedLiveSet
from blockstore.control.replica import Replica
from blockstore.control.state.events import EventLog
from blockstore.control.state.views import NO_ADDRESS_OVERRIDES, AddressOverride, Views
from blockstore.control.supervisor import Supervisor
from blockstore.control.transactions.commands import NodeEndpoints
from blockstore.control.transactions.credentials import JOIN, check_join_credential
from blockstore.errors import BlockStoreError, NotLeader, Unavailable
from blockstore.ids import DiskId, NodeId, RequestId, VolumeId
from blockstore.metrics import Metric
from blockstore.placement.fit import count_live_bytes
from blockstore.runtime.interfaces import (
    Address,
    Bus,
    Clock,
    DiskIo,
    IncomingCall,
    Network,
    Peer,
    describe_node,
)

log = logging.getLogger("blockstore.control")

RESIGN_SECONDS_MAX = 0.5
"""Longest wait for a leadership transfer, whose three messages and two syncs take a tenth of this.

If a message is lost, the other nodes hold an election as after a crash.
"""
RESIGN_POLL_SECONDS = 0.01

OnCredentials = Callable[[frozenset[str]], None]

ReachabilityProbe = Callable[[str, int, bytes], Awaitable[str]]
"""A reachability probe. It takes a host, a port and the expected token, and returns the failure or ""."""

LEADERLESS_HEARTBEATS = 40
"""Heartbeats without a leader before a node asks for new members: five seconds, or many elections."""


class ControlPlane:
    """The control plane as seen by the other components of a daemon."""

    def __init__(
        self,
        *,
        me: NodeId,
        disk: DiskIo,
        clock: Clock,
        rng: random.Random,
        bus: Bus,
        network: Network,
        release: str,
        build_report: Callable[[], NodeReport],
        cluster: str = "",
        probe: ReachabilityProbe | None = None,
        moved: Mapping[NodeId, AddressOverride] = NO_ADDRESS_OVERRIDES,
        fingerprint: str = "",
        parts: GenerationStorage | None = None,
        is_disk_synced: bool = False,
        copied_commit: tuple[int, int] | None = None,
    ) -> None:
        """Create the service without starting it.

        `cluster` is the cluster ID, needed if the bus has no keys to exclude other clusters. `probe`
        probes the addresses of joining nodes, which are trusted if it is None. `moved` lists nodes that got
        new addresses while the cluster was stopped. `fingerprint` identifies this node's certificate and must
        be the registered one for the node to announce itself. `parts` stores the generation; without it, a
        restore goes undetected. `is_disk_synced` is True if all files on `disk` are known to be durable.
        `copied_commit` is the index and term of the newest stored `copy`. The node rejects a leader without
        that entry, unless the operator has marked the node as restored.
        """
        self.me = me
        self._is_disk_synced = is_disk_synced
        self.release = release
        self.on_credentials_changed: OnCredentials | None = None
        """Called with the fingerprints that are no longer admitted, so that their connections are closed."""
        self._clock, self._bus, self._probe = clock, bus, probe
        self._wire = BusWire()
        self._cluster = cluster
        self._foreign_cluster = ""  # the last foreign cluster whose messages arrived here
        self.idle = IdleState()
        self._replica = Replica(
            me=me, disk=disk, clock=clock, rng=rng, network=network, send=self._send_raft,
            on_changed=self._on_changed, on_leadership=self._on_leadership,
            moved=moved,
        )  # fmt: skip
        if parts is None or not parts.is_copy:
            self._replica.raft.remembered_commit = copied_commit
        self._live = RelayedLiveSet(me, clock.now(), clock.wall())
        self._outdated = OutdatedPeers(release)
        self._events = EventLog(me, clock.wall())
        self._supervisor = Supervisor(self._replica, clock, self._live, self.event, self)
        self._calls = ControlDispatcher(self._replica, network, clock, self._events, self)
        self._generations = GenerationTracker(self._replica, network, clock, self._live, parts)
        self._announcer = NodeAnnouncer(self._replica, clock, self._generations, self.event, fingerprint)
        self.heartbeats = HeartbeatExchange(
            self._replica, clock, bus, self._live, self._announcer, self._supervisor, self.idle,
            release=release, cluster=cluster, build_report=build_report,
        )  # fmt: skip
        self.leaseless_seconds = 0.0
        """How long this node has had no lease although it sent heartbeats."""
        self._late_seconds = 0.0  # total delay of heartbeats
        self._listed: frozenset[str] = frozenset()
        self._listing = (-1, -1)  # revisions at which credentials and nodes last changed
        self._leading: trio.CancelScope | None = None
        self._nursery: trio.Nursery | None = None

    # --- reading

    @property
    def views(self) -> Views:
        """A live view of this node's replica."""
        return self._replica.views

    @property
    def last_known_views(self) -> Views:
        """The same as `views` or, until the replica has caught up, the members saved by the previous run."""
        return self._replica.last_known_views

    @property
    def revision(self) -> int:
        return self._replica.revision

    @property
    def leader(self) -> NodeId:
        """The ID of the leader, or 0 if it is unknown."""
        return self._replica.leader

    @property
    def is_leader(self) -> bool:
        return self._replica.raft.is_leader

    @property
    def voters(self) -> frozenset[NodeId]:
        return self._replica.raft.voters

    @property
    def members(self) -> tuple[frozenset[NodeId], frozenset[NodeId]]:
        """The voters and the learners."""
        return self._replica.raft.voters, self._replica.raft.learners

    def copy(self) -> bytes:
        """Return a Raft snapshot of this node's replica, to be stored elsewhere."""
        return self._replica.raft.current_snapshot()[2]

    @property
    def final_copy(self) -> bytes | None:
        """The last result of `copy`, if this node has stopped because its leader lacks commits."""
        return self._replica.raft.final_snapshot

    async def changed(self, after_revision: int, prefix: str | tuple[str, ...] = "") -> int:
        """Wait until a key under `prefix` may have changed after `after_revision`. Return the revision."""
        return await self._replica.changed(after_revision, prefix)

    async def catch_up(self, deadline: float) -> None:
        """Wait until the replica has everything that was committed before this call."""
        await self._replica.catch_up(deadline)

    @property
    def may_report_chunk_ends(self) -> bool:
        """True if this node may report where chunks end.

        This requires that the node was not restored, or that its restored parts are marked as incomplete.
        """
        return self._generations.may_report_chunk_ends

    @property
    def has_started(self) -> bool:
        """Whether this node's start has been committed to the control plane."""
        return self._announcer.started.is_set()

    async def started(self) -> None:
        """Wait until this run of the node is announced. It may then hold a lease and own volumes."""
        await self._announcer.started.wait()

    # --- changing

    def next_request(self) -> RequestId:
        """Allocate the request ID for a new transaction."""
        return self._replica.next_request()

    async def transact(
        self,
        compares: Sequence[Compare],
        puts: Sequence[tuple[str, bytes]],
        deletes: Sequence[str] = (),
        *,
        request: RequestId,
        deadline: float,
    ) -> int:
        """Commit a transaction, wait until the local replica has applied it, and return its revision.

        Raises:
            TransactionConflict: A comparison failed. Nothing changed.
            DeadlineExceeded: The outcome is unknown. The same request may be submitted again.
        """
        return await self._replica.transact(compares, puts, deletes, request=request, deadline=deadline)

    async def resign(self) -> None:
        """Transfer leadership before this node stops, and wait briefly for another leader."""
        if self.is_leader:
            self._replica.raft.resign(evicted_nodes(self.views))
            until = self._clock.now() + RESIGN_SECONDS_MAX
            while self.leader in (0, self.me) and self._clock.now() < until:
                await self._clock.sleep_until(self._clock.now() + RESIGN_POLL_SECONDS)

    def address_of(self, node: NodeId) -> Address | None:
        """Return the RPC address of a node, or None if it is unknown."""
        return self._replica.address_of(node)

    # --- liveness

    def lease_valid(self, now: float) -> bool:
        """Return True if no other node can own the volumes that `views` now assigns to this node.

        A running owner may have an earlier epoch, so owners use `volume/serving/owners/lease.py` instead.
        """
        if not self._announcer.incarnation:
            return False
        if self.heartbeats.holder.is_valid(now, self.revision):
            return True
        return self.is_leader and len(self.views.nodes()) == 1  # there is no other node

    @property
    def is_relayed(self) -> bool:
        """Whether heartbeats go only to the leader, which relays a summary (`relay/exchange.py`)."""
        return is_relayed(self.last_known_views)

    def check_link(self, node: NodeId) -> None:
        """Probe the link to an unresponsive node soon, if heartbeats do not check it."""
        if self.is_relayed:
            self.heartbeats.relay.suspect(node, self._clock.now())

    def check_all_report(self) -> None:
        """Ensure that `observed` has the report of every live node, before a decision that depends on it.

        Raises:
            NotLeader: Only the leader receives the reports. The client repeats its request there.
            Unavailable: This node has just become the leader.
        """
        if self.is_relayed and not self.is_leader:
            raise NotLeader(self.leader)
        if self.heartbeats.relay.second_hand(self._clock.now()):
            raise Unavailable("Not all nodes have reported to the new leader yet.").with_remedy(
                "Try again in a moment."
            )

    def is_live(self, node: NodeId) -> bool:
        """Return True for this node, or for one that has sent a heartbeat recently."""
        return self._live.is_live(node, self._clock.now())

    def silent_seconds(self, node: NodeId) -> float:
        """Return how long this node has not heard from `node`."""
        return self._live.silent_seconds(node, self._clock.now())

    def missed_seconds(self, node: NodeId) -> float:
        """Return how long neither this node nor any peer has heard from `node`."""
        return min(
            self.silent_seconds(node), self._clock.now() - self.heartbeats.link_watch.heard_of(node)[0]
        )

    def may_live(self, node: NodeId) -> bool:
        """Return True if the node is live, or if this process started too recently to know.

        A node that has joined but never started does not count.
        """
        record = self.views.node(node)
        if record is not None and not record.incarnation:
            return False
        return self._live.may_live(node, self._clock.now())

    def live_nodes(self) -> frozenset[NodeId]:
        """Return this node and the nodes that have sent a heartbeat recently."""
        return self._live.live(self._clock.now())

    def suspect_disks(self) -> frozenset[DiskId]:
        """Return the disks that have had an I/O error since their node started."""
        return frozenset(disk for facts in self.heartbeats.all_reports() for disk in facts.suspect)

    def slow_disks(self) -> frozenset[DiskId]:
        """Return the disks that are much slower than most others."""
        reported = (disk for facts in self.heartbeats.all_reports() for disk in facts.slow)
        return slow_disks(self.views, self.live_nodes(), reported)

    def eligible_owners(self) -> frozenset[NodeId]:
        """Return the live nodes that should own volumes."""
        return eligible_owners(self.views, self.live_nodes(), self.slow_disks())

    def weigh_probes(self) -> ProbeVerdict:
        """Return which nodes their peers find unable to serve. Only the leader has all reports."""
        return self.heartbeats.weigh_probes()

    def on_lookup(self, volume: VolumeId, owner: NodeId) -> None:
        """Record that a client asked this node for a volume's owner."""
        self.heartbeats.requested.on_lookup(volume, self.silent_seconds(owner), self._clock.now())

    def requested_volumes(self) -> frozenset[VolumeId]:
        """Return the volumes with a silent owner that clients are waiting for."""
        return self.heartbeats.requested.anywhere(self._clock.now())

    def full_disks(self) -> frozenset[DiskId]:
        """Return the disks that accept new chunks only where needed to delete data."""
        return frozenset(disk for facts in self.heartbeats.all_reports() for disk in facts.full)

    def used_bytes(self) -> dict[DiskId, int]:
        """Return the used bytes of each disk on a live node."""
        reported = dict(usage for facts in self.heartbeats.all_reports() for usage in facts.used_bytes)
        return self.heartbeats.relay.used_bytes(self._clock.now()) | reported

    def live_bytes(self) -> dict[DiskId, int]:
        """Return `used_bytes` without the garbage that this node has heard of. The leader hears of all."""
        return count_live_bytes(self.used_bytes().items(), list_estimates(self.heartbeats.all_reports()))

    def space_reports(self) -> list[SpaceReport]:
        """Return what the live owners report about the space of their volumes."""
        return [report.space for report in self.heartbeats.all_reports() if report.space]

    def is_endangered(self) -> bool:
        """Return True if owners report under-replicated data that one more failure could destroy.

        Fragments on silent nodes count as missing.
        """
        return any(
            any(n and spare < 1 for _, n, spare in facts.under_protected)
            or any(tolerance.nodes == 0 and not tolerance.is_whole for _, tolerance in facts.tolerances or ())
            for facts in self.heartbeats.all_reports()
        )

    def n_damaged(self, disk: DiskId) -> int:
        """Return the number of fragments on the disk that are known to be damaged."""
        return next(
            (n for facts in self.heartbeats.all_reports() for disk_id, n in facts.damaged if disk_id == disk),
            0,
        )

    def discoveries(self) -> dict[DiskId, int]:
        """Return how often each damaged disk has found new damage, even if `n_damaged` did not rise."""
        return dict(entry for facts in self.heartbeats.finished_reports() for entry in facts.discoveries)

    def observed(self) -> ClusterObservation:
        """Return this node's observations of the cluster, for status reports."""
        links, now, wall = self.heartbeats.links(), self._clock.now(), self._clock.wall()
        reports = {**self.heartbeats.reports, self.me: self.heartbeats.build_report()}
        for node in links.unheard:
            reports[node] = disk_only_report(reports.get(node, NodeReport()))
        second_hand, relayed = self.heartbeats.relay.second_hand(now), self.heartbeats.relay.reports
        for node in second_hand | (links.unheard if self.is_relayed else frozenset()):
            reports[node] = relayed.report_of(node)
        briefs = [relayed.briefs[node] for node in second_hand if node in relayed.briefs]
        machines = self.heartbeats.machines | {brief.node: MachineInfo(brief.release) for brief in briefs}
        return ClusterObservation(
            links.up, reports, self._last_heard, self.leader, self.voters, wall,
            self.heartbeats.repair_speed.bytes_per_second, machines,
            links.cut, self.heartbeats.link_watch.lasting(links.cut, now),
            self._replica.raft.is_doubtful and self.me in self.voters,
            second_hand=dict.fromkeys(second_hand, 0) | {brief.node: brief.n_serving for brief in briefs},
            outdated=self._outdated.list_releases(now),
        )  # fmt: skip

    def read_clocks(self) -> dict[NodeId, float]:
        """Return the Unix time by the clock of each live node whose heartbeats this node receives."""
        return self.heartbeats.read_clocks()

    def estimate_cluster_time(self) -> float:
        """Estimate the time that a majority of the clocks has reached, without building an observation."""
        live, machines = self.live_nodes(), self.heartbeats.machines
        ahead = {node: machine.ahead_seconds for node, machine in machines.items() if node in live}
        return estimate_cluster_time(self.views, ahead, self._clock.wall())

    def repair_bytes_per_second(self) -> float:
        """Return the measured repair throughput of the cluster, or 0 if it has not been measured."""
        return self.heartbeats.repair_speed.bytes_per_second

    def _last_heard(self, node: NodeId) -> float:
        """Return the wall-clock time at which this node or a peer last heard from `node`."""
        return max(self._live.last_heard_wall(node), self.heartbeats.link_watch.heard_of(node)[1])

    def is_in_doubt(self) -> bool:
        """Return True if a node has just fallen silent here, or has not reported to this new leader yet."""
        if self.is_leader and self.heartbeats.relay.second_hand(self._clock.now()):
            return True
        return self.heartbeats.link_watch.is_in_doubt(self.me, self.heartbeats.links().cut, self._clock.now())

    async def probe_silent_voters(self, deadline: float) -> VoterProbe:
        """Return what responds at the addresses of the voters that send no heartbeats."""
        return await self._generations.probe_voters(self.voters - self.live_nodes(), deadline)

    async def probe_address(self, host: str, port: int, word: bytes) -> str:
        """Run the configured reachability probe on an address, or return "" if there is none."""
        return "" if self._probe is None else await self._probe(host, port, word)

    async def fetch_health(self) -> Status:
        """Return the health for `metrics`, which is the same on all nodes while there is a leader."""
        return await self._calls.fetch_health()

    async def fetch_why_not_stop(self, *, any_node: bool = False) -> str:
        """Return why this node, or with `any_node` some node, must not be stopped now; "" if it may."""
        if not self.has_started:
            return "this node is still starting"
        return await self._calls.fetch_why_not_stop(any_node=any_node)

    def metrics(self, health: Status) -> Iterator[Metric]:
        """Yield the gauges for cluster health, node liveness, the lease and Raft."""
        yield from health_metrics(health)
        yield from backup_metrics(self.views, self._clock.wall())
        yield from archive_metrics(self.views, self._clock.wall())
        yield from expiry_metrics(self.views, self.estimate_cluster_time())
        yield from mirror_metrics(self.views, self._clock.wall())
        yield from machine_metrics(self.views, self.me, health.machine_margins)
        n_live, has_lease = len(self.live_nodes()), self.lease_valid(self._clock.now())
        yield from member_metrics(
            self._replica, n_live=n_live, has_lease=has_lease, late_seconds=self._late_seconds
        )

    # --- admission

    def peer_of_certificate(self, fingerprint: str, kind: str, name: str) -> Peer:
        """Return the peer that a certificate identifies. Raise PermissionDenied if it is not admitted."""
        peer = admit(self.last_known_views, fingerprint, kind, name)
        if peer.role == JOIN:
            check_join_credential(self.last_known_views, peer, self._clock.wall())
        return peer

    def set_rejection(self, reason: str) -> None:
        """Refuse clients while the peers reject this node for `reason`. "" ends that."""
        self._calls.rejection = reason

    def handle(self, call: IncomingCall) -> bool:
        """Accept the call and return True if it is a control plane request. The response may follow later."""
        return self._generations.handle(call) or self._calls.handle(call)

    # --- events

    def event(self, code: str, text: str) -> None:
        """Record an event for operators and broadcast it to all nodes."""
        log.info("event code=%s text=%r", code, text)
        when = self._clock.wall()
        self._events.add(self.me, when, code, text)
        notice = EventNotice(when, code, text[: config.EVENT_TEXT_CHARS_MAX], self._cluster)
        self._bus.publish(self._wire.encode_bus(notice))
        self._calls.wake()

    # --- the bus

    def on_bus(self, sender: NodeId, message: bytes) -> None:
        """Process a bus message from an authenticated node."""
        try:
            decoded = self._wire.decode_bus(message)
            if self._cluster and decoded.cluster not in ("", self._cluster):
                self._log_foreign_cluster(sender, decoded.cluster)
                return
            now = self._clock.now()
            if isinstance(decoded, Heartbeat):
                self._outdated.on_heartbeat(sender, decoded.release, now)
            if self._outdated.excludes(sender, now):
                return
            match decoded:
                case RaftEnvelope():
                    self._replica.raft.on_message(sender, decoded.body)
                case Heartbeat():
                    self.heartbeats.on_heartbeat(sender, decoded)
                case LeaseGranted():
                    self.heartbeats.holder.on_granted(decoded.asked, decoded.seconds, decoded.revision)
                case ClusterSummary():
                    self.heartbeats.on_summary(sender, decoded)
                case LinkProbe():
                    self.heartbeats.on_probe(sender, decoded)
                case EventNotice():
                    self._events.add(sender, decoded.when, decoded.code, decoded.text)
                    self._calls.wake()
        except BlockStoreError as error:
            log.warning("bus_message_rejected sender=%d why=%s", sender, error)

    def _log_foreign_cluster(self, sender: NodeId, cluster: str) -> None:
        """Log a message from a foreign cluster, only once because it sends several per second."""
        if cluster != self._foreign_cluster:
            self._foreign_cluster = cluster
            log.warning("foreign_cluster_messages_rejected sender=%r", describe_node(cluster, sender))

    def _send_raft(self, to: NodeId, body: bytes) -> None:
        """Send a Raft message to a node over the bus."""
        if not self._outdated.excludes(to, self._clock.now()):
            self._bus.send(to, self._wire.encode_bus(RaftEnvelope(body, self._cluster)))

    # --- running

    async def run(
        self,
        listening: NodeEndpoints,
        capacities: Callable[[], Mapping[DiskId, DiskSpace]] = dict,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the control plane until cancelled.

        The task counts as started once the replica is loaded from disk. Use `started` to wait for the
        announcement. Cancellation is equivalent to a crash: the next run recovers from the log. `listening`
        holds the advertised addresses, and `capacities` returns the current disk capacities.
        """
        self._replica.members.load(is_disk_synced=self._is_disk_synced)
        self._listed = listed_fingerprints(self.last_known_views)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                nursery.start_soon(self._calls.run)
                await nursery.start(self._replica.raft.run)
                task_status.started()
                nursery.start_soon(self._announcer.run, listening, capacities)
                await self._run_heartbeats()
            finally:
                self._nursery = None

    async def releases_checked(self) -> None:
        """Wait until the start check has found no running member that is too old."""
        await self._generations.releases_checked.wait()

    def save_members(self) -> None:
        """Save the member list for the next start. This blocks if the list has changed."""
        self._replica.members.save()

    async def _run_heartbeats(self) -> None:
        """Send heartbeats and run the other periodic checks."""
        n_alone = 0  # consecutive heartbeats without a leader
        while True:
            n_alone = 0 if self._replica.leader else n_alone + 1
            if n_alone and n_alone % LEADERLESS_HEARTBEATS == 0 and self._nursery is not None:
                self._nursery.start_soon(self._replica.discover_members)
                if self._announcer.incarnation:
                    self._nursery.start_soon(self._generations.check_latest, self._announcer.incarnation)
            self._live.on_running(self._clock.now())
            self._supervisor.observe_members()
            if self.heartbeats.beat() or self.leaseless_seconds:
                self._check_own_fitness()
                self._replica.members.start_saving()
            self._calls.wake()
            due = self._clock.now() + seconds_to_next_beat(self._clock.wall())
            await self._clock.sleep_until(due)
            self._late_seconds += max(0.0, self._clock.now() - due)

    def _check_own_fitness(self) -> None:
        """Track the lease, and pass on the leadership if the peers find this node unable to serve.

        Resigning needs no disk. It is not the supervisor's task, which a hung log may keep from starting.
        """
        is_leaseless = self.has_started and not self.lease_valid(self._clock.now())
        self.leaseless_seconds = self.leaseless_seconds + config.HEARTBEAT_SECONDS if is_leaseless else 0.0
        if self.leader == self.me and self.me in (impaired := self.weigh_probes().evictable):
            self._replica.raft.resign(impaired)

    def _on_leadership(self, leads: bool) -> None:
        """Start or stop the supervisor when this node gains or loses leadership."""
        self.heartbeats.on_leadership(leads)
        if self._leading is not None:
            self._leading.cancel()
            self._leading = None
        if not leads:
            self._supervisor.on_deposed()
            return
        self._supervisor.on_elected()
        assert self._nursery is not None
        self._leading = trio.CancelScope()
        self._nursery.start_soon(self._lead, self._leading)

    async def _lead(self, scope: trio.CancelScope) -> None:
        """Run the leader's background tasks until `scope` is cancelled."""
        with scope:
            await self._supervisor.run()

    def _on_changed(self) -> None:
        """Wake parked calls after a state change, and report certificates that are no longer admitted."""
        self.idle.wake()
        if self._replica.leader:
            self._live.on_leader(self._clock.now())
        self._calls.wake()
        state = self.views.state
        listing = state.folder_modified("credential/"), state.folder_modified("node/")
        if listing == self._listing:
            return
        self._listing = listing
        listed = listed_fingerprints(self.views)
        gone = self._listed - listed
        self._listed = listed
        if gone and self.on_credentials_changed is not None and self._replica.has_state:
            self.on_credentials_changed(gone)
