"""Calculation of how many failures the stored data can currently survive.

Status, metrics, `durability show` and the checks before stopping or removing a node all use this result. It
is based on the fragments that exist, as owners report them in heartbeats
(`volume/chunks/fault_tolerance.py`), and not on policies or membership: a chunk may predate its policy, and a
member may be empty. Durability and availability are separate. With two of three nodes down, all data exists
but no owner can be assigned.

An owner's report may be out of date. Its margin is reduced by one for each node that failed since, and a
report based on a different set of disks or machines is ignored. Volumes without a report are `unknown`: they
get no margin, and operations that could endanger them are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import chain

from msgspec.structs import replace

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.messages import FaultTolerance, RepairFacts, SpaceReport
from blockstore.control.health.impairments import evicted_disks
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.placement.class_needs import required_policies
from blockstore.placement.fault_tolerance import (
    DiskLocations,
    failures_survived,
    fault_tolerance_of,
    worst_tolerance,
)
from blockstore.placement.topology import Topology


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The report that a node sends about itself in its heartbeats."""

    used_bytes: tuple[tuple[DiskId, int], ...] = ()
    suspect: tuple[DiskId, ...] = ()
    owned: tuple[VolumeId, ...] = ()  # the volumes that it serves
    under_protected: tuple[tuple[VolumeId, int, int], ...] = ()  # volume, chunks, smallest margin
    damaged: tuple[tuple[DiskId, int], ...] = ()  # disk, number of damaged fragments
    full: tuple[DiskId, ...] = ()
    repairs: tuple[RepairFacts, ...] = ()  # for the volumes that it owns
    # Failure tolerance of its volumes; None without a report.
    tolerances: tuple[tuple[tuple[VolumeId, ...], FaultTolerance], ...] | None = None
    silent: tuple[NodeId, ...] = ()  # nodes that `tolerances` counts as down
    members: int = 0  # the `members_digest` on which `tolerances` is based
    missed: tuple[tuple[VolumeId, tuple[float, ...]], ...] = ()  # scheduled times that lack a snapshot
    unheard: tuple[NodeId, ...] = ()  # the nodes in `silent` that peers hear
    # Like `tolerances`, but counting `unheard` as up.
    tolerances_with_unheard: tuple[tuple[tuple[VolumeId, ...], FaultTolerance], ...] = ()
    slow: tuple[DiskId, ...] = ()  # by the node's own measurement: see `slow_disks.py`
    restored_disks: tuple[DiskId, ...] = ()  # restored and not yet repaired; each adds 1 to `damaged`
    unreachable: tuple[NodeId, ...] = ()  # live nodes whose data port it cannot reach: see `data_ports.py`
    verifying: tuple[VolumeId, ...] = ()  # served, but omitted from `tolerances` until their disks are listed
    damaged_volumes: tuple[VolumeId, ...] = ()  # not served because of a damaged journal or checkpoint
    lost_volumes: tuple[VolumeId, ...] = ()  # those of `damaged_volumes` that were given up with their disks
    near_quota: tuple[tuple[VolumeId, int, int], ...] = ()  # see `checks/quotas.py`
    waiting_volumes: tuple[tuple[VolumeId, tuple[NodeId, ...]], ...] = ()  # see `checks/journals.py`
    # Peers that fail its probes: see `control/health/impairments.py`.
    impaired: tuple[tuple[NodeId, str], ...] = ()
    discoveries: tuple[tuple[DiskId, int], ...] = ()  # how often each damaged disk has found new damage
    set_aside: tuple[tuple[DiskId, int, tuple[str, ...]], ...] = ()  # see `checks/unreadable_files.py`
    inconsistent: tuple[tuple[VolumeId, int], ...] = ()  # volume, chunks whose wrong fragment is unknown
    connection_limit: tuple[int, bool] | None = None  # see `checks/connections.py`
    short: tuple[DiskId, ...] = ()  # short of space: see `node/disk/workspace.py`
    space: SpaceReport | None = None  # see `space_usage.py`
    stalled_feeds: tuple[tuple[VolumeId, str, bool], ...] = ()  # see `checks/subscriptions.py`

    @property
    def serving(self) -> frozenset[VolumeId]:
        """The volumes that the node has finished taking over."""
        return frozenset(self.verifying).union(*(volumes for volumes, _ in self.tolerances or ()))


def classify_disks(views: Views, live: Collection[NodeId], suspect: Collection[DiskId]) -> DiskLocations:
    """Classify the disks as available, silent (they may return) or failing.

    A silent disk that was restored from an older copy counts as failing, because it may lack any fragment.
    """
    available, silent, failing = dict[DiskId, NodeId](), dict[DiskId, NodeId](), dict[DiskId, NodeId]()
    suspect = evicted_disks(views).union(suspect)
    for disk in views.disks():
        if disk.missing:  # It may be dead.
            failing[disk.disk] = disk.node
        elif disk.node not in live and not disk.is_copy:
            silent[disk.disk] = disk.node
        elif disk.node not in live or disk.disk in suspect:
            failing[disk.disk] = disk.node
        else:
            available[disk.disk] = disk.node
    zones = {node.node: node.zone for node in views.nodes()}
    return DiskLocations(available, zones, silent, failing, shared_machines(views))


def shared_machines(views: Views) -> Mapping[NodeId, NodeId]:
    """Map each node to the lowest node ID on its machine. The result is empty if no nodes share one."""
    return views.cached(_shared_machines, ("node/",))


def _shared_machines(views: Views) -> Mapping[NodeId, NodeId]:
    machines = views.machines().values()
    if all(len(nodes) == 1 for nodes in machines):
        return {}
    return {node: min(nodes) for nodes in machines for node in nodes}


def with_clones(views: Views, volumes: set[VolumeId]) -> frozenset[VolumeId]:
    """Return the volumes and all clones that may share their chunks."""
    clones = (clone.volume for clone in views.clones() if any(base.volume in volumes for base in clone.bases))
    return frozenset(volumes.union(clones))


def members_digest(views: Views) -> int:
    """Return a checksum of the cluster's disks, their nodes, and which nodes share a machine.

    Without shared machines, the result is the same as in releases that have no machine names.
    """
    return views.cached(_members_digest, ("disk/", "node/"))


def _members_digest(views: Views) -> int:
    disks = [(disk.disk, disk.node) for disk in views.disks()]
    return crc32c(repr([*disks, *sorted(shared_machines(views).items())]).encode())


class DataSafety:
    """The current failure tolerance of every volume, computed from the owners' reports."""

    def __init__(self, views: Views, live: frozenset[NodeId], reports: Mapping[NodeId, NodeReport]) -> None:
        self._views, self._live = views, live
        suspect = {disk for node in live for disk in reports.get(node, NodeReport()).suspect}
        self.locations = classify_disks(views, live, suspect)
        self._digest = members_digest(views)
        self._failing = {
            node for node in live if (facts := reports.get(node)) and (facts.suspect or facts.damaged)
        }
        self._tolerances: dict[VolumeId, FaultTolerance] = {}
        self._journals: dict[tuple[tuple[DiskId, ...], ...], FaultTolerance] = {}
        self._clones = {clone.volume: clone for clone in views.clones()}
        self.outdated = set[VolumeId]()
        """Volumes without a margin whose owners have not noticed yet that a node failed or returned.

        It is unknown which nodes these volumes depend on.
        """
        self.outdated_for_machines = set[VolumeId]()
        """The same for volumes that may not survive the failure of a machine."""
        self.unread = set[VolumeId]()
        """Volumes whose journal is on offline nodes.

        The location of their data is unknown until those return.
        """
        for node in live:
            self._add_report(node, reports.get(node, NodeReport()))
        for record in views.volumes():
            if record.volume not in self._tolerances:
                journal = self._journal_tolerance(record)
                is_empty = record.root is None and not record.journal  # the volume was never written
                if is_empty or journal.disks < 0:  # without its journal, no owner can report on it
                    self._tolerances[record.volume] = journal
                    if not is_empty and not journal.is_lost:
                        self.unread.add(record.volume)
        self.unknown = views.volume_ids().difference(self._tolerances)
        """Volumes for which there is no current report."""

    def _journal_tolerance(self, volume: VolumeRecord) -> FaultTolerance:
        """Return the tolerance of a volume's journal. Many volumes have theirs on the same disks."""
        groups = tuple(sorted({part.disks for part in volume.journal}))
        if groups not in self._journals:
            chunks = ((disks, len(disks) - 1) for disks in groups)
            self._journals[groups] = fault_tolerance_of(chunks, self.locations)
        return self._journals[groups]

    @cached_property
    def _groups(self) -> list[tuple[FaultTolerance, list[VolumeId]]]:
        """The volumes grouped by the tolerance object that they share."""
        groups: dict[int, tuple[FaultTolerance, list[VolumeId]]] = {}
        for volume, tolerance in self._tolerances.items():
            if id(tolerance) not in groups:
                groups[id(tolerance)] = tolerance, []
            groups[id(tolerance)][1].append(volume)
        return list(groups.values())

    def _volumes_where(self, condition: Callable[[FaultTolerance], bool]) -> tuple[VolumeId, ...]:
        """Return the sorted volumes whose own tolerance meets the condition."""
        matching = (volumes for tolerance, volumes in self._groups if condition(tolerance))
        return tuple(sorted(chain.from_iterable(matching)))

    def _add_report(self, node: NodeId, facts: NodeReport) -> None:
        """Derive the fault tolerance of a node's volumes from its report and later failures."""
        owned = {volume.volume: volume for volume in self._views.volumes_of(node)}
        if facts.tolerances is not None and facts.members == self._digest:
            counted_out, tolerances = set(facts.silent), facts.tolerances
            if facts.unheard and self._may_count(facts.unheard):
                counted_out -= set(facts.unheard)
                tolerances = tuple(_with_unheard(facts))
            died = self._views_nodes() - self._live - counted_out
            for volumes, reported in tolerances:
                tolerance = _adjust_for_failures(reported, died, self.locations)
                served = owned.keys() & volumes
                self._tolerances.update(dict.fromkeys(served, tolerance))
                if (died and tolerance.nodes < 1) or (tolerance.nodes < 0 and self._live & counted_out):
                    self.outdated |= served
                if died and tolerance.machine_margin < 1:
                    self.outdated_for_machines |= served

    def _may_count(self, unheard: Collection[NodeId]) -> bool:
        """Return True if the nodes that an owner cannot hear are live and free of damage.

        The owner would not know about damage on those nodes.
        """
        return self._live.issuperset(unheard) and not self._failing.intersection(unheard)

    def _views_nodes(self) -> set[NodeId]:
        """Return the IDs of all nodes in the cluster, live or not."""
        return {node.node for node in self._views.nodes()}

    # --- durability

    def tolerance_of(self, volumes: Iterable[VolumeId]) -> FaultTolerance | None:
        """Return the lowest tolerance among the volumes and their clone bases.

        The result is None if `volumes` is empty or any tolerance is unknown.
        """
        included = set(volumes)
        for volume in tuple(included):
            clone = self._clones.get(volume)
            if clone is not None:
                included.update(
                    base.volume for base in clone.bases if self._views.volume(base.volume) is not None
                )
        if not included or included & self.unknown:
            return None
        distinct = {id(tolerance): tolerance for tolerance in map(self._tolerances.__getitem__, included)}
        return worst_tolerance(list(distinct.values()), self.locations)

    def tolerance_of_volume(self, volume: VolumeId) -> FaultTolerance | None:
        """Return the lowest tolerance of an existing volume and its clone bases, or None if it is unknown."""
        return self.tolerance_of([volume]) if volume in self._clones else self._tolerances.get(volume)

    def is_empty(self, tolerance: FaultTolerance) -> bool:
        """Return True if the tolerance covers no chunks, and therefore survives the loss of all disks."""
        return tolerance.disks >= len(self.locations.nodes)

    def overall_tolerance(self) -> FaultTolerance | None:
        """Return the combined fault tolerance of all volumes."""
        return self.tolerance_of(self._views.volume_ids())

    def only_on(self, node: NodeId) -> tuple[VolumeId, ...]:
        """Return the volumes that would permanently lose data if the node never returned, with clones."""
        volumes = self._volumes_where(lambda tolerance: node in tolerance.only_on)
        return tuple(sorted(with_clones(self._views, set(volumes)))) if volumes else ()

    def is_unfinished(self) -> bool:
        """Return True if repairable fragments are still missing, or if some volume's state is unknown."""
        return bool(self.unknown) or any(tolerance.is_unfinished for tolerance in self._tolerances.values())

    def lost(self) -> tuple[VolumeId, ...]:
        """Return the volumes with chunks that cannot be rebuilt even if all silent nodes return."""
        return self._volumes_with_clones_where(lambda tolerance: tolerance.is_lost)

    def unreadable(self) -> tuple[VolumeId, ...]:
        """Return the volumes with chunks that cannot be read now."""
        return self._volumes_with_clones_where(lambda tolerance: min(tolerance.nodes, tolerance.disks) < 0)

    def _volumes_with_clones_where(self, condition: Callable[[FaultTolerance], bool]) -> tuple[VolumeId, ...]:
        if not any(condition(tolerance) for tolerance, _ in self._groups):
            return ()
        volumes = (volume.volume for volume in self._views.volumes())
        return tuple(
            volume_id
            for volume_id in volumes
            if (tolerance := self.tolerance_of_volume(volume_id)) is not None and condition(tolerance)
        )

    def volumes_needing(self, node: NodeId) -> tuple[VolumeId, ...]:
        """Return the volumes that would become partly unreadable without the node."""
        return self._volumes_where(lambda tolerance: node in tolerance.needed)

    def volumes_needing_machine(self, node: NodeId) -> tuple[VolumeId, ...]:
        """Return the volumes that would become partly unreadable without the node's whole machine."""
        if not self.locations.machines:
            return self.volumes_needing(node)
        machine = self.locations.machines[node]
        return self._volumes_where(lambda tolerance: machine in tolerance.needed_machines)

    # --- availability

    @cached_property
    def available_topology(self) -> Topology:
        """The topology of the disks that are online and not suspect."""
        disks = topology_of(self._views).disks
        return Topology(disk for disk in disks if disk.disk in self.locations.nodes)

    def writable(self) -> dict[str, int]:
        """Return, for each policy in use, how many more nodes may stop before new chunks lack disks.

        A negative number means that too few disks are available already. The journals of volumes with a disk
        class are listed under their own policy.
        """
        topology = self.available_topology
        margins: dict[str, int] = {}
        for policy in required_policies(self._views.policies_in_use()):
            own = topology.of_class(policy.disk_class)
            domains = own.domains(policy.domain)
            spare = len(domains) - policy.min_write
            if policy.domain == "disk" and len(self._views.nodes()) > 1:
                spare = failures_survived((disk.node for disk in own.disks), spare)
            margins[policy.text] = spare
        return margins


def _with_unheard(facts: NodeReport) -> Iterable[tuple[tuple[VolumeId, ...], FaultTolerance]]:
    """Yield the tolerance of each volume when nodes that only the owner's peers hear count as up.

    The owner can read only from nodes that it reaches, so the nodes that it depends on remain needed.
    """
    alone = {volume: tolerance for volumes, tolerance in facts.tolerances or () for volume in volumes}
    for volumes, tolerance in facts.tolerances_with_unheard:
        by_direct: dict[FaultTolerance, list[VolumeId]] = {}
        for volume in volumes:
            if volume in alone:
                by_direct.setdefault(alone[volume], []).append(volume)
        for direct, group in by_direct.items():
            needed = tuple(sorted({*tolerance.needed, *direct.needed}))
            machines = tuple(sorted({*tolerance.needed_machines, *direct.needed_machines}))
            yield tuple(group), replace(tolerance, needed=needed, needed_machines=machines)


def _adjust_for_failures(reported: FaultTolerance, died: set[NodeId], where: DiskLocations) -> FaultTolerance:
    """Reduce a reported tolerance to account for nodes that failed after the report."""
    if not died:
        return reported
    if where.machines:
        reported = replace(reported, machines=_machines_after(reported, died, where))
    if died.intersection(reported.needed) or reported.machine_margin < 0:
        return replace(reported, disks=-1, nodes=-1, zones=-1, is_whole=False)
    at_least = -1 if reported.machines is None else reported.machines  # n nodes are on at most n machines
    disks = (*where.silent.values(), *where.suspect.values())
    n_disks, n_nodes = sum(node in died for node in disks), len(died)
    return replace(
        reported,
        disks=max(_reduce_margin(reported.disks, n_disks), at_least),
        nodes=max(_reduce_margin(reported.nodes, n_nodes), at_least),
        zones=_reduce_margin(reported.zones, n_nodes),
        is_whole=False,
    )


def _machines_after(reported: FaultTolerance, died: set[NodeId], where: DiskLocations) -> int:
    """Return a lower bound for the machine margin, by counting each machine with a failed node as lost."""
    affected = {where.machines[node] for node in died}
    running = {where.machines[node] for node in (*where.nodes.values(), *where.suspect.values())}
    if died.intersection(reported.needed) or (affected - running).intersection(reported.needed_machines):
        return -1
    return _reduce_margin(reported.machine_margin, len(affected))


def _reduce_margin(margin: int, n: int) -> int:
    """Subtract `n` from a margin without going below 0; leave a negative margin unchanged."""
    return margin if margin < 0 else max(0, margin - n)
