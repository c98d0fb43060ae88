"""Worst-case fault tolerance of stored data, and the ability to heal after losing the largest node.

These results are guarantees that do not depend on failure probabilities.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence

import msgspec

from blockstore import config
from blockstore.codec.messages import FaultTolerance
from blockstore.formatting import format_gib
from blockstore.ids import DiskId, NodeId
from blockstore.placement.class_needs import required_policies
from blockstore.placement.fit import count_fitting_bytes
from blockstore.placement.policy import Policy, describe_class
from blockstore.placement.topology import Topology


def failures_survived(units: Iterable[object], spare: int) -> int:
    """Return how many more units can fail in the worst case, or -1 if the chunk is already unreadable.

    `units` gives each fragment's disk, node, machine or zone, or None if it is missing. `spare` is the
    number of fragments that may be missing.
    """
    held: Counter[object] = Counter()
    for unit in units:
        if unit is None:
            spare -= 1
        else:
            held[unit] += 1
    failures = -1 if spare < 0 else 0
    for _, n_fragments in held.most_common():
        spare -= n_fragments
        if spare < 0:
            break
        failures += 1
    return failures


class DiskLocations(msgspec.Struct, frozen=True):
    """The nodes and zones of the disks, split into readable, offline (`silent`) and suspect disks."""

    nodes: Mapping[DiskId, NodeId]
    zones: Mapping[NodeId, Hashable]
    silent: Mapping[DiskId, NodeId] = msgspec.field(default_factory=dict[DiskId, NodeId])
    suspect: Mapping[DiskId, NodeId] = msgspec.field(default_factory=dict[DiskId, NodeId])
    """Disks that reported errors. Their fragments are not relied on, but may be the last copies."""
    machines: Mapping[NodeId, NodeId] = msgspec.field(default_factory=dict[NodeId, NodeId])
    """For each node, the lowest node ID on its machine. Empty if no two nodes share a machine."""


def fault_tolerance_of(
    chunks: Iterable[tuple[tuple[DiskId, ...], int]], locations: DiskLocations
) -> FaultTolerance:
    """Return the fault tolerance of a set of chunks.

    Each chunk is given as its fragments' disks (0 if missing) and the number of fragments that may be
    missing.
    """
    return worst_tolerance(
        [_chunk_tolerance(members, spare, locations) for members, spare in chunks], locations
    )


def _chunk_tolerance(members: tuple[DiskId, ...], spare: int, locations: DiskLocations) -> FaultTolerance:
    """Compute how many disk, node, machine and zone failures a chunk on these disks survives."""
    nodes = [locations.nodes.get(disk) for disk in members]
    existing = [locations.silent.get(disk, node) for disk, node in zip(members, nodes, strict=True)]
    n_required, n_readable = len(members) - spare, len(members) - nodes.count(None)
    doubtful = [locations.suspect[disk] for disk in members if disk in locations.suspect]
    n_left = len(members) - existing.count(None) + len(doubtful)
    n_silent = nodes.count(None) - existing.count(None)
    n_machines, needed_machines = None, tuple[NodeId, ...]()
    if locations.machines:
        machines = [None if node is None else locations.machines[node] for node in nodes]
        n_machines = failures_survived(machines, spare)
        doubtful_machines = [locations.machines[node] for node in doubtful]
        needed_machines = _last_holders(machines, doubtful_machines, n_required, n_silent)
    return FaultTolerance(
        failures_survived([disk if disk in locations.nodes else None for disk in members], spare),
        failures_survived(nodes, spare),
        failures_survived([None if node is None else locations.zones[node] for node in nodes], spare),
        _last_holders(nodes, doubtful, n_required, n_silent),
        _last_holders(existing, doubtful, n_required),
        is_whole=None not in nodes,
        is_lost=n_left < n_required,
        is_unfinished=None in existing and n_readable >= n_required,
        machines=n_machines,
        needed_machines=needed_machines,
    )


def worst_tolerance(results: Sequence[FaultTolerance], locations: DiskLocations) -> FaultTolerance:
    """Return the worst case of several results. Without any, every disk may fail."""
    machine_margins = (result.machine_margin for result in results)
    return FaultTolerance(
        min((result.disks for result in results), default=len(locations.nodes)),
        min((result.nodes for result in results), default=len(locations.nodes)),
        min((result.zones for result in results), default=len(locations.nodes)),
        tuple(sorted({node for result in results for node in result.needed})),
        tuple(sorted({node for result in results for node in result.only_on})),
        all(result.is_whole for result in results),
        any(result.is_lost for result in results),
        any(result.is_unfinished for result in results),
        min(machine_margins, default=len(locations.nodes)) if locations.machines else None,
        tuple(sorted({machine for result in results for machine in result.needed_machines})),
    )


def _last_holders(
    nodes: Iterable[NodeId | None], doubtful: Sequence[NodeId], n_required: int, n_silent: int = 0
) -> tuple[NodeId, ...]:
    """Return the nodes whose loss would leave fewer than `n_required` reliable fragments.

    `doubtful` lists the nodes with a fragment on a suspect disk. `n_silent` more fragments are on nodes
    that may return, or are starting already. A chunk that waits for them needs all of its other holders. The
    result is empty if too few fragments exist even with those.
    """
    held = Counter(node for node in nodes if node is not None)
    n_sure = held.total()
    if n_sure + len(doubtful) + n_silent < n_required:
        return ()
    return tuple(node for node in {*held, *doubtful} if n_sure - held[node] < n_required)


class HealingAssessment(msgspec.Struct, frozen=True):
    is_possible: bool
    sentence: str


def heal_without_largest(
    topology: Topology, live_bytes: Mapping[DiskId, int], policies: Iterable[Policy]
) -> HealingAssessment:
    """Check whether full redundancy could be restored after losing the node with the most data.

    This requires enough failure domains, and enough space below `DISK_NEARLY_FULL`. The distribution of that
    space among the domains is ignored. With disk classes, each class that a policy needs must pass alone.
    """
    parts = required_policies(policy.text for policy in policies)
    if not any(topology.classes()) and not any(part.disk_class for part in parts):
        return _heal_within_class(topology, live_bytes, parts)
    results = {
        disk_class: _heal_within_class(
            topology.of_class(disk_class),
            live_bytes,
            [part for part in parts if part.disk_class == disk_class],
        )
        for disk_class in sorted({"", *(part.disk_class for part in parts)})
    }
    for disk_class, result in results.items():
        if not result.is_possible:
            reason = result.sentence.removeprefix("No: ")
            return HealingAssessment(False, f"No: among the disks {describe_class(disk_class)}, {reason}")
    return HealingAssessment(True, "Yes: each disk class has enough failure domains and free space.")


def _heal_within_class(
    topology: Topology, live_bytes: Mapping[DiskId, int], policies: Iterable[Policy]
) -> HealingAssessment:
    held: Counter[NodeId] = Counter()
    for disk in topology.disks:
        held[disk.node] += live_bytes.get(disk.disk, 0)
    if len(held) < 2:
        return HealingAssessment(False, "No: there is only one node.")
    [(largest, lost)] = held.most_common(1)
    rest = Topology(disk for disk in topology.disks if disk.node != largest)
    for policy in policies:
        n_left = len(rest.domains(policy.domain))
        if n_left < policy.n:
            return HealingAssessment(
                False,
                f"No: {policy} needs {policy.n} different {policy.domain}s, and without node {largest} there "
                f"{'is' if n_left == 1 else 'are'} {n_left}.",
            )
    free_bytes = sum(
        count_fitting_bytes(disk.capacity, live_bytes.get(disk.disk, 0), config.DISK_NEARLY_FULL)
        for disk in rest.disks
        if disk.takes_data
    )
    if free_bytes < lost:
        return HealingAssessment(
            False,
            f"No: node {largest} holds {format_gib(lost)}, but the other nodes have space for only "
            f"{format_gib(free_bytes)}.",
        )
    return HealingAssessment(
        True,
        f"Yes: without node {largest}, there are enough failure domains and free space to rebuild its data.",
    )
