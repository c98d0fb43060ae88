"""Health checks for nodes, disks, volumes and storage policies.

Each result states the problem, when it began, its impact on the data, what the cluster is doing about it, and
what the operator can do. `assessment.py` combines the results and lists their codes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from blockstore import config
from blockstore.codec.files.control_record import DELETED, NodeRecord, VolumeRecord
from blockstore.codec.messages import Fact, FaultTolerance, RepairFacts
from blockstore.control.health.checks.archives import check_archive_health
from blockstore.control.health.checks.default_policies import check_default_policies
from blockstore.control.health.checks.disks import (
    advise_on_suspect_disk,
    check_leaving_disks,
    check_missing_disks,
    describe_nearly_full,
    missing_disks,
)
from blockstore.control.health.checks.evicted_nodes import check_evictions, find_unfit
from blockstore.control.health.checks.expiry import check_expiry, estimate_cluster_time
from blockstore.control.health.checks.journals import check_lost_writes, check_waiting_volumes
from blockstore.control.health.checks.machines import (
    OLDEST_RELEASE,
    check_clocks,
    check_releases,
    check_restored_disks,
    check_slow_disks,
)
from blockstore.control.health.checks.mirrors import check_mirrors
from blockstore.control.health.checks.quotas import check_quotas
from blockstore.control.health.checks.schedules import check_backups, check_snapshot_schedules
from blockstore.control.health.checks.shared_machines import (
    VOLUME_COMMANDS,
    check_machine_names,
    check_volume_spread,
    check_voter_spread,
    find_dead_machines,
)
from blockstore.control.health.checks.sites import check_sites
from blockstore.control.health.checks.unreadable_files import check_unreadable_files
from blockstore.control.health.class_advice import advise_on_class, find_lacking_class
from blockstore.control.health.class_space import assess_classes, check_class_space
from blockstore.control.health.data_ports import check_data_ports, find_blocked_ports
from blockstore.control.health.eviction import ProbeVerdict
from blockstore.control.health.impairments import evicted_disks
from blockstore.control.health.links import Link, check_links
from blockstore.control.health.no_leader import NETWORK_ADVICE, RECOVERY_ADVICE, needs_recovery
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.health.safety import DataSafety, NodeReport
from blockstore.control.health.slow_disks import slow_disks
from blockstore.control.state.class_guard import has_classes
from blockstore.control.state.group_table import fits_zones, n_domains, topology_of
from blockstore.control.state.views import Views
from blockstore.control.state.voters import target_voter_count
from blockstore.errors import kind_words
from blockstore.formatting import format_ranges
from blockstore.ids import DiskId, MiB, NodeId, VolumeId
from blockstore.placement.class_needs import describe_domains, policy_parts
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology

# --- Health check for volumes that could be spread over zones and are not.


def check_zones(views: Views) -> Iterator[Fact]:
    """Suggest `set-policy` for each volume that would be safer with the domain `zone`.

    Volumes with a durability target are skipped: their policy was chosen with zones in mind, and naming
    another one would discard the target.
    """
    topology = topology_of(views)
    volumes = [volume for volume in views.volumes() if not volume.target and volume.kind in VOLUME_COMMANDS]
    policies = {text: Policy.parse(text) for text in {volume.policy for volume in volumes}}
    improvable = {text for text, policy in policies.items() if _is_safer_in_zones(topology, policy)}
    for volume in volumes:
        if volume.policy in improvable:
            policy = policies[volume.policy]
            yield Fact(
                "zones-unused",
                "info",
                f"{kind_words(volume.kind).capitalize()} {volume.name!r} is spread over {policy.domain}s, "
                "although there are enough zones.",
                0.0,
                "One zone can hold several fragments of the same chunk.",
                "Adding zones does not change the policy of an existing volume.",
                f"To spread it over zones, run `blockstore {VOLUME_COMMANDS[volume.kind]} set-policy "
                f"{volume.name} '{policy.with_domain('zone')}'`.",
                subject=volume.name,
            )


def _is_safer_in_zones(topology: Topology, policy: Policy) -> bool:
    """Return True if the policy fits the zones and some zone contains several of its failure domains."""
    own = topology.of_class(policy.disk_class)
    fits = all(fits_zones(topology.of_class(part.disk_class), part) for part in policy_parts(policy)[1:])
    return fits and fits_zones(own, policy) and n_domains(own, policy.domain) > n_domains(own, "zone")


@dataclass(frozen=True, slots=True)
class MachineInfo:
    """The release and clock offset that a node's heartbeats reveal."""

    release: str = ""  # "" if not reported
    ahead_seconds: float | None = None  # how far its wall clock is ahead of ours; None if not reported


@dataclass(frozen=True, slots=True)
class ClusterObservation:
    """One node's observations of the cluster."""

    live: frozenset[NodeId]  # heard directly or by a directly heard peer
    reports: Mapping[NodeId, NodeReport]
    last_heard: Callable[[NodeId], float]  # wall clock
    leader: NodeId  # 0 if unknown
    voters: frozenset[NodeId]
    wall: float = 0.0  # the current wall-clock time, for the expiry of mutes
    repair_bytes_per_second: float = 0.0  # 0 until measured
    # Includes this node.
    machines: Mapping[NodeId, MachineInfo] = field(default_factory=dict[NodeId, MachineInfo])
    cut: frozenset[Link] = frozenset()  # broken links between live nodes
    cut_since: Mapping[Link, float] = field(default_factory=dict[Link, float])
    """The links that have been broken for long enough to report, with the wall-clock time of the break."""
    is_doubtful: bool = False  # this node is a voter whose Raft log may be incomplete
    waiting: Mapping[NodeId, bool] = field(default_factory=dict[NodeId, bool])
    """The voters that run but send no heartbeats, and whether each one's Raft log may be incomplete.

    They are probed only for a status without a leader.
    """
    address_advice: str = ""  # what to do about voters that are not at their recorded addresses
    second_hand: Mapping[NodeId, int] = field(default_factory=dict[NodeId, int])
    """The live nodes whose reports are relayed and cover only disks, and how many volumes each serves."""
    _unfit: list[frozenset[NodeId]] = field(
        default_factory=list[frozenset[NodeId]], init=False, compare=False
    )

    def needs_recovery(self) -> bool:
        """Return True if too few voters have a complete log to elect a leader, even if all are started."""
        n_doubtful = sum(self.waiting.values()) + self.is_doubtful
        return not self.leader and needs_recovery(n_doubtful, len(self.voters))

    def release_of(self, node: NodeId) -> str:
        """Return the release that a node runs, or "" if it is not known yet."""
        return (self.machines[node].release or OLDEST_RELEASE) if node in self.machines else ""

    def cluster_time(self, views: Views) -> float:
        """Estimate the time that a majority of the clocks has reached."""
        ahead = {node: machine.ahead_seconds for node, machine in self.machines.items() if node in self.live}
        return estimate_cluster_time(views, ahead, self.wall)

    def blocked_ports(self) -> dict[NodeId, list[NodeId]]:
        """Map each node with an unreachable data port to the nodes that cannot reach it."""
        return find_blocked_ports(self.live, self.reports, self.cut)

    def weigh_probes(self, views: Views) -> ProbeVerdict:
        """Return which nodes their peers find unable to serve."""
        return ProbeVerdict(views, self.live, self.reports)

    def unfit(self, views: Views) -> frozenset[NodeId]:
        """Return the live nodes that are evicted or fail probes."""
        if not self._unfit:  # A status asks once for every node.
            self._unfit.append(find_unfit(views, self.weigh_probes(views)))
        return self._unfit[0]

    def safety(self, views: Views) -> DataSafety:
        """Compute the fault tolerance of the stored data from this observation."""
        return DataSafety(views, self.live, self.reports)


def run_checks(
    views: Views,
    observed: ClusterObservation,
    safety: DataSafety,
    margin: int | None,
    parity: Callable[[str], int],
) -> Iterable[Fact]:
    """Yield the results of all health checks that found something to report.

    `margin` is the number of further failures that lose no data, or None if unknown. `parity` maps a policy
    text to the number of fragments that a chunk may lose.
    """
    restored = {disk for node in observed.live for disk in report_of(observed, node).restored_disks}
    damaged = {
        disk: n - (disk in restored)
        for node in observed.live
        for disk, n in report_of(observed, node).damaged
    }
    yield from _check_leader(observed)
    dead_machines = find_dead_machines(views, observed.live.union(observed.waiting))
    for name in sorted(dead_machines):
        yield _machine_down(views, name, observed, margin)
    for node in views.nodes():
        if node.node not in observed.live and node.machine not in dead_machines:
            yield _node_down(views, node, observed, margin)
    if observed.leader or not observed.is_doubtful:  # Otherwise this node sends no heartbeats on any link.
        yield from check_links(views, observed.cut_since, observed.voters, observed.live, observed.leader)
    yield from check_evictions(views, observed.weigh_probes(views), margin)
    yield from check_data_ports(views, observed.blocked_ports())
    yield from check_missing_disks(views, observed.live, margin)
    for disk in sorted(suspect_disks(observed) - missing_disks(views)):
        yield _disk_suspect(views, disk, margin)
    yield from check_restored_disks(restored)
    set_aside = (entry for node in sorted(observed.live) for entry in report_of(observed, node).set_aside)
    yield from check_unreadable_files(views, set_aside)
    for disk in sorted(disk for disk, n in damaged.items() if n):
        yield _disk_damaged(disk, damaged[disk], margin)
    yield from limit_findings(_under_protected(views, observed, safety))
    yield from _check_drains(views, observed)
    yield from check_leaving_disks(views, repairs_of(observed))
    yield from limit_findings(_check_missing_owners(views, observed))
    yield from limit_findings(_check_damaged_volumes(views, observed))
    waiting = _find_waiting_volumes(views, observed)
    yield from limit_findings(check_waiting_volumes(views, waiting))
    yield from limit_findings(check_lost_writes(views))
    yield from limit_findings(_check_starting_owners(views, observed, waiting))
    yield from _check_voters(observed, len(views.nodes()), len(views.machines()))
    yield from check_voter_spread(views, observed.voters)
    yield from limit_findings(check_volume_spread(views, safety))
    yield from check_machine_names(views)
    yield from check_class_space(assess_classes(views, observed.live, observed.reports))
    yield from _check_free_space(views, observed)
    near_quota = (entry for node in sorted(observed.live) for entry in report_of(observed, node).near_quota)
    yield from limit_findings(check_quotas(views, near_quota))
    yield from _check_single_copy(views, parity)
    live_reports = (report_of(observed, node) for node in observed.live)
    yield from limit_findings(check_default_policies(views, live_reports))
    yield from limit_findings(check_zones(views))
    yield from _check_writable(views, safety)
    yield from limit_findings(_check_lost_data(views, observed, safety))
    yield from limit_findings(_check_policy_compliance(views, safety))
    missed = (slots for node in sorted(observed.live) for slots in report_of(observed, node).missed)
    yield from limit_findings(check_snapshot_schedules(views, missed))
    yield from check_backups(views, observed.wall)
    yield from check_expiry(views, observed.cluster_time(views))
    yield from check_archive_health(views, observed.wall)
    yield from check_mirrors(views, observed.wall)
    yield from check_sites(views)
    heard = {node: machine for node, machine in observed.machines.items() if node in observed.live}
    yield from check_clocks(
        {node: machine.ahead_seconds for node, machine in heard.items() if machine.ahead_seconds is not None}
    )
    slow = (disk for node in observed.live for disk in report_of(observed, node).slow)
    yield from check_slow_disks(views, slow_disks(views, observed.live, slow) - evicted_disks(views))
    levels = {node.node: node.level for node in views.nodes() if node.incarnation or node.level}
    yield from check_releases({node: machine.release for node, machine in heard.items()}, levels)


def report_of(observed: ClusterObservation, node: NodeId) -> NodeReport:
    """Return the node's latest report, or an empty report if there is none."""
    return observed.reports.get(node, NodeReport())


def suspect_disks(observed: ClusterObservation) -> set[DiskId]:
    """Return the disks that live nodes report as suspect after an I/O error."""
    return {disk for node in observed.live for disk in report_of(observed, node).suspect}


def repairs_of(observed: ClusterObservation) -> tuple[RepairFacts, ...]:
    """Return the repair progress entries that all live nodes report."""
    reported = (facts for node in sorted(observed.live) for facts in report_of(observed, node).repairs)
    return tuple(facts for facts in reported if facts.fragments or facts.leaving)


def _count_pending_fragments(observed: ClusterObservation) -> int:
    """Return the number of fragments that the reported repairs have yet to rebuild."""
    return sum(facts.fragments for facts in repairs_of(observed))


def _is_declared_lost(views: Views, node: NodeRecord) -> bool:
    """Return True if all disks of the node have been declared lost."""
    return all(disk.state == "lost" for disk in views.disks_of(node.node))


def _check_leader(observed: ClusterObservation) -> Iterable[Fact]:
    """Yield a health finding if no control plane leader is known."""
    if not observed.leader:
        down = ", ".join(str(node) for node in sorted(observed.voters - observed.live - {*observed.waiting}))
        advice = f"Start the voters that are down (node IDs: {down})." if down else NETWORK_ADVICE
        if observed.needs_recovery():
            advice = RECOVERY_ADVICE
        elif observed.address_advice:
            advice = f"{observed.address_advice} Otherwise, start the voters that are down."
        elif observed.is_doubtful or any(observed.waiting.values()):
            advice += (
                " If a majority of the voters were restored from older copies or lost their `control/` "
                "directory, stop all nodes and run `blockstore cluster recover`."
            )
        yield Fact(
            "no-leader",
            "danger",
            "This node cannot find a control plane leader.",
            0.0,
            "Each node keeps serving its volumes until its lease expires. Volumes cannot be created or "
            "moved, and failover is not possible.",
            "The voters elect a leader as soon as a majority of them can reach each other.",
            advice,
        )


def _node_down(views: Views, node: NodeRecord, observed: ClusterObservation, margin: int | None) -> Fact:
    """Build the health finding for a node that is unreachable or was never started."""
    if not node.incarnation:
        return Fact(
            "node-down",
            "warning",
            f"Node {node.node} ({node.host}:{node.port}) has joined but was never started.",
            0.0,
            "The node holds no data.",
            "The node will receive data once it is running.",
            f"Start the node, or remove it with `blockstore node remove {node.node}`.",
            subject=str(node.node),
        )
    if node.node in observed.waiting:
        return Fact(
            "node-down",
            "danger" if margin is not None and margin < 1 else "warning",
            f"Node {node.node} ({node.host}:{node.port}) is running, but sends no heartbeats.",
            observed.last_heard(node.node),
            "Its fragments do not count until it has rejoined the cluster." + _describe_margin(margin),
            "A node that has restarted rejoins once there is a control plane leader.",
            "Follow the advice for `no-leader`.",
            subject=str(node.node),
        )
    shortage = _describe_shortage(views, observed)
    if _is_declared_lost(views, node):
        n_left = _count_pending_fragments(observed)
        progress = f"Fragments left to rebuild: {n_left:,}." if n_left else "No repairs are pending."
        meaning = "Its data has been rebuilt on other nodes."
        advice = (
            f"Restart the node, replace it with `blockstore cluster join --replace {node.node}`, or remove "
            f"it with `blockstore node remove {node.node}`."
        )
        if _may_need_offline_nodes(views, margin):
            meaning = "It may hold the only intact copy of some data."
            advice = "Restart the node. Do not replace or wipe it while data is unreadable or unverified."
        elif n_left:
            meaning = "Some of its data has not been rebuilt on other nodes yet."
        return Fact(
            "node-down",
            "danger" if margin is not None and margin < 1 else "warning",
            f"Node {node.node} ({node.host}:{node.port}) is unreachable, and its disks are now treated as "
            "lost.",
            observed.last_heard(node.node),
            meaning + _describe_margin(margin),
            shortage if n_left and shortage else progress,
            advice,
            subject=str(node.node),
        )
    rebuild_note = (
        "If the node stays down, its data is rebuilt on other nodes after "
        f"{config.LOST_AFTER_SECONDS / 60:.0f} min, or after 1 min if another failure could lose data."
    )
    return Fact(
        "node-down",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Node {node.node} ({node.host}:{node.port}) is unreachable.",
        observed.last_heard(node.node),
        "Chunks with a fragment on this node have reduced redundancy." + _describe_margin(margin),
        "Other nodes take over the volumes that this node served, and new data is written elsewhere if "
        "enough nodes are up. "
        f"{shortage or rebuild_note}",
        "Restart the node. Its fragments become available as soon as it is back.",
        subject=str(node.node),
    )


def _may_need_offline_nodes(views: Views, margin: int | None) -> bool:
    """Return True unless all data is known to be readable from the nodes that are up."""
    return bool(views.volume_ids()) if margin is None else margin < 0


def _machine_down(views: Views, name: str, observed: ClusterObservation, margin: int | None) -> Fact:
    """Build the one health finding that stands for all nodes of an unreachable machine."""
    nodes = views.machines()[name]
    if all(disk.state == "lost" for node in nodes for disk in views.disks_of(node)):
        n_left = _count_pending_fragments(observed)
        progress = f"Its disks are now treated as lost. Fragments left to rebuild: {n_left:,}."
    else:
        progress = "Other machines take over its volumes, and new data is written elsewhere."
    advice = (
        "Restart the machine and its nodes, replace it with `blockstore cluster join --replace`, or remove "
        "each node with `blockstore node remove`."
    )
    if _may_need_offline_nodes(views, margin):
        advice = "Restart the machine and its nodes. They may hold the only intact copy of some data."
    return Fact(
        "machine-down",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Machine {name} (nodes {format_ranges(nodes)}) is unreachable.",
        max(map(observed.last_heard, nodes)),
        "Chunks with a fragment on this machine have reduced redundancy until they are rebuilt."
        + _describe_margin(margin),
        f"{progress} {_describe_shortage(views, observed)}".rstrip(),
        advice,
        subject=name,
    )


def _describe_shortage(views: Views, observed: ClusterObservation) -> str:
    """Return why missing fragments cannot be rebuilt on other nodes, or "" if they can."""
    return next(iter(_find_shortages(views, observed).values()), "")


def _find_shortages(views: Views, observed: ClusterObservation) -> dict[str, str]:
    """Map each policy in use that has too few failure domains up for a repair to an explanation."""
    shortages: dict[str, str] = {}
    live = Topology(disk for disk in topology_of(views).disks if disk.node in observed.live)
    for text in views.policies_in_use():
        for policy in policy_parts(Policy.parse(text)):
            n_up = len(live.of_class(policy.disk_class).domains(policy.domain))
            if n_up < policy.n:
                needed = describe_domains(policy, policy.n, has_classes=has_classes(views))
                shortages[text] = (
                    f"Missing fragments cannot be rebuilt until a {policy.domain} returns or is added: "
                    f"{text} needs {needed}, but only {n_up} {'is' if n_up == 1 else 'are'} up."
                )
    return shortages


def _disk_suspect(views: Views, disk: DiskId, margin: int | None) -> Fact:
    """Build the health finding for a disk that returned an I/O error."""
    return Fact(
        "disk-suspect",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Disk {disk} returned an I/O error.",
        0.0,
        "The fragments on this disk are treated as missing." + _describe_margin(margin),
        "The failed write is not retried on this disk. New chunks avoid the disk until its node restarts.",
        advise_on_suspect_disk(views, disk),
        subject=str(disk),
    )


def _disk_damaged(disk: DiskId, n_fragments: int, margin: int | None) -> Fact:
    """Build the health finding for a disk with damaged fragments."""
    return Fact(
        "fragments-damaged",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Disk {disk} has {n_fragments} damaged fragment{'' if n_fragments == 1 else 's'}.",
        0.0,
        "Damaged data is never returned. The affected chunks have reduced redundancy."
        + _describe_margin(margin),
        "If enough fragments of a chunk are intact, reads use them and the damaged ones are rebuilt.",
        "Check the health of the disk, because more damage often follows.",
        subject=str(disk),
    )


def _describe_margin(margin: int | None) -> str:
    """Return a sentence on how many more failures the data survives, or "" if unknown."""
    if margin is None:
        return ""
    if margin < 0:
        return " Some chunks have too few fragments left to be read."
    return f" The data can survive {margin or 'no'} more failure{'' if margin == 1 else 's'}."


def _survives(views: Views, safety: DataSafety, volume: VolumeId) -> int | None:
    """Return how many failure domains of its policy the volume can lose, or None if unknown."""
    record = views.volume(volume)
    tolerance = safety.tolerance_of_volume(volume)
    if record is None or tolerance is None:  # an owner may report a just-deleted volume
        return None
    return _margin(tolerance, _parse_policy(record.policy))


_parse_policy = lru_cache(maxsize=256)(Policy.parse)


def _margin(tolerance: FaultTolerance, policy: Policy) -> int:
    """Return the tolerance in the failure domain of the policy."""
    if policy.domain == "node":
        return tolerance.nodes
    if policy.domain == "machine":
        return tolerance.machine_margin
    return tolerance.disks if policy.domain == "disk" else tolerance.zones


def _under_protected(views: Views, observed: ClusterObservation, safety: DataSafety) -> Iterable[Fact]:
    """Yield a health finding for each volume with chunks that lack fragments, the worst first."""
    repairs = {facts.volume: facts for facts in repairs_of(observed)}
    shortages = _find_shortages(views, observed)
    degraded: list[tuple[VolumeId, int, int]] = []
    for node in sorted(observed.live):
        for volume, n_chunks, spare in report_of(observed, node).under_protected:
            if n_chunks:
                current = _survives(views, safety, volume)  # the owner may not know of the latest failures
                spare = spare if current is None else min(spare, current)
                degraded.append((volume, n_chunks, spare))
    for volume, n_chunks, spare in sorted(degraded, key=lambda entry: entry[2]):
        record = views.volume(volume)
        shortage = "" if record is None else shortages.get(record.policy, "")
        progress, advice = _describe_repair(repairs.get(volume), shortage)
        if advice != "None." and (disk_class := find_lacking_class(views, observed.live, volume)):
            advice = advise_on_class(disk_class)
        tolerance = safety.tolerance_of_volume(volume)
        if tolerance is not None and tolerance.is_lost and volume not in repairs:
            continue  # Nothing can be repaired, and `data-lost` reports the chunks.
        risk = (
            f"The affected data can survive {max(spare, 0) or 'no'} more failure{'' if spare == 1 else 's'}."
        )
        if tolerance is not None and tolerance.disks < 0:
            risk = "Some chunks have too few fragments left to be read."
            if not tolerance.is_lost:
                waiting = "Those chunks cannot be repaired until enough of their fragments are back."
                progress = f"{waiting} {shortage}".rstrip()
                advice = "Bring the missing nodes or disks back. Do not remove or replace them."
        yield Fact(
            "under-protected",
            "danger" if spare < 1 else "warning",
            f"{volume_name(views, volume)} has {n_chunks} chunk{'' if n_chunks == 1 else 's'} with "
            "fewer fragments than its storage policy requires.",
            0.0,
            risk,
            progress,
            advice,
            subject=_subject(views, volume),
        )


ADD_CAPACITY_ADVICE = "Bring the missing nodes or disks back, or add a node with `blockstore cluster join`."
ADD_SPACE_ADVICE = (
    "If disks are full, delete data or run `blockstore node add-disk`. Otherwise, bring the missing nodes or "
    "disks back, or add a node with `blockstore cluster join`."
)


def _describe_repair(facts: RepairFacts | None, shortage: str) -> tuple[str, str]:
    """Return the repair progress of a volume and advice. `shortage` says why repair is blocked, if it is."""
    if facts is None or not facts.fragments:
        return (
            (shortage, ADD_CAPACITY_ADVICE)
            if shortage
            else ("The affected chunks are sealed (closed to further writes) and then repaired.", "None.")
        )
    if facts.stuck >= facts.fragments:
        return (
            f"Repair is blocked for {facts.fragments:,} fragment{'' if facts.fragments == 1 else 's'} "
            f"({facts.n_bytes / MiB:,.0f} MiB). "
            + (shortage or "No disk with free space is available in a separate failure domain."),
            ADD_CAPACITY_ADVICE if shortage else ADD_SPACE_ADVICE,
        )
    progress = (
        f"Repair is rebuilding {facts.fragments:,} fragment{'' if facts.fragments == 1 else 's'} "
        f"({facts.n_bytes / MiB:,.0f} MiB) at {facts.bytes_per_second / MiB:,.0f} MiB/s."
    )
    if not facts.stuck:
        return progress, "None."
    return (
        (
            f"{progress} For {facts.stuck:,} of them, no disk with free space is available in a separate "
            "failure domain."
        ),
        ADD_CAPACITY_ADVICE,
    )


DRAIN_SUFFIXES = {"retiring": " and will be removed when it is empty", "paused": ", but the drain is paused"}


def _check_drains(views: Views, observed: ClusterObservation) -> Iterable[Fact]:
    """Yield a health finding with the progress of each node that is being drained."""
    left: Counter[DiskId] = Counter()
    for facts in repairs_of(observed):
        left.update(dict(facts.leaving))
    for node in views.nodes():
        if node.state != "active":
            n_left = sum(left[disk.disk] for disk in views.disks_of(node.node))
            is_empty = not any(used for _, used in report_of(observed, node.node).used_bytes)
            yield Fact(
                "node-leaving",
                "info",
                f"Node {node.node} is being drained{DRAIN_SUFFIXES.get(node.state, '')}.",
                0.0,
                "Its data stays readable and fully redundant while it moves to other nodes.",
                "The node is empty." if is_empty else f"Fragments left to move: {n_left:,}.",
                f"To cancel the drain, run `blockstore node keep {node.node}`.",
                subject=str(node.node),
            )


def _check_missing_owners(views: Views, observed: ClusterObservation) -> Iterable[Fact]:
    """Yield a health finding for each volume whose owner is down."""
    for volume in views.volumes():
        if volume.owner not in observed.live:
            yield Fact(
                "no-owner",
                "danger",
                f"{volume_name(views, volume.volume)} is not being served by any node.",
                observed.last_heard(volume.owner) if volume.owner else 0.0,
                "The volume cannot be read or written until a node takes it over. No data is lost.",
                "The control plane leader assigns the volume to another node once the previous node's "
                "lease has expired.",
                "If this lasts more than a few seconds, check the log of the control plane leader.",
                subject=volume.name,
            )


def _check_damaged_volumes(views: Views, observed: ClusterObservation) -> Iterable[Fact]:
    """Yield a health finding for each volume whose owner finds its journal or checkpoint damaged."""
    lost = find_lost_volumes(views, observed)
    for node in sorted(observed.live):
        for volume in map(views.volume, report_of(observed, node).damaged_volumes):
            if volume is not None and volume.owner == node and volume.volume not in lost:
                yield Fact(
                    "volume-damaged",
                    "danger",
                    f"{volume_name(views, volume.volume)} has a damaged journal or checkpoint.",
                    0.0,
                    "Requests to the volume fail, and those to its clones may fail too.",
                    f"Node {node} keeps trying to read it, but has found no intact copy.",
                    "The error of a request says whether putting files back, `blockstore cluster "
                    "accept-loss` or `blockstore node discard-damaged` can help. Otherwise, restore the "
                    "volume from a backup under another name. Deleting the damaged volume needs "
                    "`--even-held`.",
                    subject=volume.name,
                )


def _find_waiting_volumes(views: Views, observed: ClusterObservation) -> dict[VolumeId, tuple[NodeId, ...]]:
    """Return the volumes whose owners wait for a second copy of the journal, with the awaited nodes."""
    return {
        volume: nodes
        for node in observed.live
        for volume, nodes in report_of(observed, node).waiting_volumes
        if (record := views.volume(volume)) is not None and record.owner == node
    }


def _check_starting_owners(
    views: Views, observed: ClusterObservation, waiting: Container[VolumeId]
) -> Iterable[Fact]:
    """Yield a health finding for each volume whose owner is up but not serving it yet."""
    serving = {
        node: report_of(observed, node).serving for node in observed.live.difference(observed.second_hand)
    }
    for volume in views.volumes():
        if volume.owner in serving and volume.volume not in serving[volume.owner]:
            if volume.volume in waiting or volume.volume in report_of(observed, volume.owner).damaged_volumes:
                continue
            yield Fact(
                "owner-starting",
                "warning",
                f"{volume_name(views, volume.volume)} is being taken over by node {volume.owner}.",
                0.0,
                "Requests to the volume wait.",
                "The new owner node blocks writes from the previous one and replays the volume's journal.",
                "If this persists, check the log of the node that is taking over the volume.",
                subject=volume.name,
            )


def _check_voters(observed: ClusterObservation, n_nodes: int, n_machines: int) -> Iterable[Fact]:
    """Yield a health finding if missing voters leave the quorum with none to spare."""
    n_voters, n_live = len(observed.voters), len(observed.voters & observed.live)
    n_needed, n_wanted = n_voters // 2 + 1, target_voter_count(n_nodes, n_machines)
    if not n_voters or n_live > n_needed or n_live == n_voters >= n_wanted:
        return  # also if this node has just joined and does not know the voters yet
    if observed.voters - observed.live:
        stopped = sorted(observed.voters - observed.live - {*observed.waiting})
        down = ", ".join(f"node {node}" for node in stopped)
        problem = f"Only {n_live} of {n_voters} control plane voters are up, and a quorum needs {n_needed}."
        heals = "A voter that stays down is replaced if another node is available."
        cure = f"Restart {down}." if down else "Follow the advice for `no-leader`."
    else:
        problem = (
            f"The control plane has {n_voters} of the {n_wanted} voters that a cluster of {n_nodes} nodes "
            "should have."
        )
        heals = "Running nodes become voters once they have caught up, usually within a second."
        cure = "If this persists, start the nodes that are down."
    impact = (
        "If another voter fails, the control plane loses its quorum and the cluster becomes unavailable. "
        "No data is lost."
    )
    yield Fact("no-voter-to-spare", "warning", problem, 0.0, impact, heals, cure)


def _check_free_space(views: Views, observed: ClusterObservation) -> Iterable[Fact]:
    """Yield a health finding for each full or nearly full disk of a live node."""
    for node in sorted(observed.live):
        report = report_of(observed, node)
        for disk, used in report.used_bytes:
            record = views.disk(disk)
            if disk in report.full:
                yield Fact(
                    "disk-full",
                    "warning",
                    f"Disk {disk} of node {node} is full.",
                    0.0,
                    "Writes that need this disk fail. Reads and deletes still work.",
                    "Space is reclaimed once all data in a chunk has been deleted.",
                    "Add disks or nodes, or delete data.",
                    subject=str(disk),
                )
            elif record is not None and record.capacity and used >= config.DISK_NEARLY_FULL * record.capacity:
                yield Fact(
                    "disk-nearly-full",
                    "warning",
                    f"Disk {disk} of node {node} is {100 * used // record.capacity} % full.",
                    0.0,
                    describe_nearly_full(record, used),
                    "The cluster cannot free space by itself.",
                    "Add disks or nodes, or delete data.",
                    subject=str(disk),
                )


def _check_single_copy(views: Views, parity: Callable[[str], int]) -> Iterable[Fact]:
    """Yield a health finding for each storage policy in use that has no redundancy."""
    for text in views.policies_in_use():
        if parity(text) == 0:
            yield Fact(
                "kept-once",
                "info",
                f"Storage policy {text} keeps only one copy of the data.",
                0.0,
                "If a disk fails, the data on it is lost.",
                "The cluster makes no additional copies, so it cannot repair damage to this data.",
                "Use a redundant storage policy for data that must survive a disk failure.",
                subject=text,
            )


def _check_writable(views: Views, safety: DataSafety) -> Iterable[Fact]:
    """Yield a health finding for each policy with too few failure domains up for writes."""
    for text, spare in safety.writable().items():
        if spare < 0:
            policy = Policy.parse(text)
            n_up = policy.min_write + spare
            needed = describe_domains(policy, policy.min_write, has_classes=has_classes(views))
            is_total = policy.is_replicated and not policy.disk_class
            journals = ", or whose journal has it" if is_total and has_classes(views) else ""
            tolerance = safety.overall_tolerance()
            is_readable = tolerance is not None and tolerance.disks >= 0
            reads = " Existing data can still be read." if is_readable else ""
            yield Fact(
                "too-few-to-write",
                "danger",
                f"Storage policy {text} needs at least {needed} for writes, but "
                f"only {n_up} {'is' if n_up == 1 else 'are'} up.",
                0.0,
                ("All writes fail" if is_total else "Writes of objects over 128 KiB fail")
                + f" in volumes with this policy{journals}.{reads}",
                "Writes resume as soon as enough nodes or disks are back.",
                advise_on_class(policy.disk_class) if policy.disk_class else ADD_CAPACITY_ADVICE,
                subject=text,
            )


def find_lost_volumes(views: Views, observed: ClusterObservation) -> dict[VolumeId, VolumeRecord]:
    """Return the volumes whose owners report that the journal or checkpoint was given up with its disks."""
    return {
        volume.volume: volume
        for node in sorted(observed.live)
        for volume in map(views.volume, report_of(observed, node).lost_volumes)
        if volume is not None and volume.owner == node
    }


def _advise_on_lost_volume(volume: VolumeRecord) -> str:
    if volume.kind == DELETED:
        return "This volume was deleted. It disappears once its clones are deleted or flattened."
    return (
        f"Delete the volume with `blockstore {VOLUME_COMMANDS.get(volume.kind, volume.kind)} delete "
        f"{volume.name} --even-held`, and then restore it with `blockstore backup restore`."
    )


def _check_lost_data(views: Views, observed: ClusterObservation, safety: DataSafety) -> Iterable[Fact]:
    """Yield a health finding for each volume with lost data, those that are lost entirely first."""
    lost = find_lost_volumes(views, observed)
    for record in lost.values():
        yield Fact(
            "data-lost",
            "danger",
            f"{volume_name(views, record.volume)} has lost its journal or checkpoint with a disk that was "
            "given up.",
            0.0,
            "All data of the volume is lost, including its snapshots. Requests to the volume fail.",
            "The cluster cannot repair the volume.",
            _advise_on_lost_volume(record),
            subject=record.name,
        )
    for volume in safety.lost():
        if volume in lost:
            continue
        yield Fact(
            "data-lost",
            "danger",
            f"{volume_name(views, volume)} has chunks with too few fragments left to be rebuilt.",
            0.0,
            "The data in these chunks is lost. The rest of the volume can be read, but writes may fail.",
            "The cluster cannot repair these chunks.",
            "If files were moved away, put them back. If they were deleted, copy the data out before any "
            "restart. Otherwise, restore it from a backup. `blockstore durability explain` lists the chunks.",
            subject=_subject(views, volume),
        )


def _check_policy_compliance(views: Views, safety: DataSafety) -> Iterable[Fact]:
    """Yield a health finding for each volume that has all its data but less tolerance than its policy."""
    for volume in views.volumes():
        tolerance, policy = safety.tolerance_of_volume(volume.volume), _parse_policy(volume.policy)
        if tolerance is None or tolerance.is_lost:
            continue
        survives = _margin(tolerance, policy)
        if tolerance.is_whole and survives < policy.m:
            yield Fact(
                "not-as-policy",
                "warning",
                f"{volume_name(views, volume.volume)} should survive the loss of {policy.m} "
                f"{policy.domain}{'' if policy.m == 1 else 's'}, but some of its data can survive the loss "
                f"of {survives or 'none'}.",
                0.0,
                "That data was written under a different storage policy or with different failure domains.",
                "The data is migrated in the background, except for chunks shared with clones.",
                "If this persists, make the volume's clones independent with `blockstore bucket flatten` "
                "or `blockstore block flatten`.",
                subject=volume.name,
            )


def volume_name(views: Views, volume: VolumeId) -> str:
    """Return a label for messages: the volume's kind and name, or its ID if it is unknown."""
    record: VolumeRecord | None = views.volume(volume)
    return f"Volume {volume}" if record is None else f"{kind_words(record.kind).capitalize()} {record.name!r}"


def _subject(views: Views, volume: VolumeId) -> str:
    """Return the subject of a finding about a volume: its name, or its ID if it is unknown."""
    record = views.volume(volume)
    return str(volume) if record is None else record.name
