"""What one node has observed of the cluster, which is the input of the health checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.messages import RepairFacts, SpaceReport
from blockstore.control.health.checks.evicted_nodes import find_unfit
from blockstore.control.health.checks.expiry import estimate_cluster_time
from blockstore.control.health.data_ports import find_blocked_ports
from blockstore.control.health.eviction import ProbeVerdict
from blockstore.control.health.links import Link
from blockstore.control.health.no_leader import needs_recovery
from blockstore.control.health.safety import DataSafety, NodeReport
from blockstore.control.state.views import Views
from blockstore.errors import kind_words
from blockstore.ids import DiskId, NodeId, VolumeId


class MachineInfo(msgspec.Struct, frozen=True):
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
    outdated: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str])
    """The release of each node that counts as offline because it is too old (`control/outdated_peers.py`)."""
    _unfit: list[frozenset[NodeId]] = field(
        default_factory=list[frozenset[NodeId]], init=False, compare=False
    )

    def needs_recovery(self) -> bool:
        """Return True if too few voters have a complete log to elect a leader, even if all are started."""
        n_doubtful = sum(self.waiting.values()) + self.is_doubtful
        return not self.leader and needs_recovery(n_doubtful, len(self.voters))

    def release_of(self, node: NodeId) -> str:
        """Return the release that a node runs, or "" if it is not known yet."""
        return self.machines[node].release if node in self.machines else self.outdated.get(node, "")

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


def report_of(observed: ClusterObservation, node: NodeId) -> NodeReport:
    """Return the node's latest report, or an empty report if there is none."""
    return observed.reports.get(node, NodeReport())


def space_reports(observed: ClusterObservation) -> list[SpaceReport]:
    """Return what the live owners report about the space of their volumes."""
    return [space for node in sorted(observed.live) if (space := report_of(observed, node).space)]


def suspect_disks(observed: ClusterObservation) -> set[DiskId]:
    """Return the disks that live nodes report as suspect after an I/O error."""
    return {disk for node in observed.live for disk in report_of(observed, node).suspect}


def repairs_of(observed: ClusterObservation) -> tuple[RepairFacts, ...]:
    """Return the repair progress entries that all live nodes report."""
    reported = (facts for node in sorted(observed.live) for facts in report_of(observed, node).repairs)
    return tuple(facts for facts in reported if facts.fragments or facts.leaving)


def find_lost_volumes(views: Views, observed: ClusterObservation) -> dict[VolumeId, VolumeRecord]:
    """Return the volumes whose owners report that the journal or checkpoint was given up with its disks."""
    return {
        volume.volume: volume
        for node in sorted(observed.live)
        for volume in map(views.volume, report_of(observed, node).lost_volumes)
        if volume is not None and volume.owner == node
    }


def volume_name(views: Views, volume: VolumeId) -> str:
    """Return a label for messages: the volume's kind and name, or its ID if it is unknown."""
    record: VolumeRecord | None = views.volume(volume)
    return f"Volume {volume}" if record is None else f"{kind_words(record.kind).capitalize()} {record.name!r}"


def volume_subject(views: Views, volume: VolumeId) -> str:
    """Return the subject of a finding about a volume: its name, or its ID if it is unknown."""
    record = views.volume(volume)
    return str(volume) if record is None else record.name
