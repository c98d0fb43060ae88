"""Which volumes lose data if a missing or failing disk is given up, or if dead nodes are replaced.

Each node answers for the volumes that it serves, from their chunk tables. As for the removal of a node,
fragments on offline nodes count, and those on other missing, failing or unverified disks do not. A volume
without an answer is judged by its journal if that suffices, and is unknown otherwise. This module performs no
I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import msgspec

from blockstore.codec.messages import FaultTolerance
from blockstore.codec.wire.disk_messages import DiskDependents
from blockstore.control.health.observation import volume_name
from blockstore.control.health.safety import members_digest, with_clones
from blockstore.control.health.summary import format_volume_names
from blockstore.control.state.views import Views
from blockstore.errors import LastCopy, Unavailable
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.placement.fault_tolerance import DiskLocations, fault_tolerance_of

_NO_NODE = NodeId(0)


class DiskLoss(msgspec.Struct, frozen=True):
    """The volumes that would lose data, and those for which that is unknown. Both include their clones."""

    losing: frozenset[VolumeId] = frozenset()
    unknown: frozenset[VolumeId] = frozenset()
    n_leaving: int = 0  # The fragments that have yet to move off the disk.


def single_out(where: DiskLocations, disk: DiskId) -> DiskLocations:
    """Return locations in which the disk is a failing disk on a node of its own.

    Fault tolerances name the nodes that hold last copies, so they then tell this disk from its siblings.
    """

    def without_disk(nodes: Mapping[DiskId, NodeId]) -> dict[DiskId, NodeId]:
        return {other: node for other, node in nodes.items() if other != disk}

    failing = {**where.suspect, disk: _NO_NODE}
    return DiskLocations(without_disk(where.nodes), where.zones, without_disk(where.silent), failing)


def single_out_nodes(where: DiskLocations, nodes: Collection[NodeId]) -> DiskLocations:
    """Return locations in which all disks of the nodes are failing disks of one node.

    Unlike in `single_out`, other offline nodes are not relied on, because they may have died with these.
    """
    available = {disk: node for disk, node in where.nodes.items() if node not in nodes}
    failing = {
        disk: _NO_NODE if node in nodes else node
        for disk, node in {**where.nodes, **where.silent, **where.suspect}.items()
        if disk not in available
    }
    return DiskLocations(available, where.zones, {}, failing)


def split_dependents(
    views: Views, tolerances: Iterable[tuple[tuple[VolumeId, ...], FaultTolerance]], n_leaving: int
) -> DiskDependents:
    """Build a node's answer from its volumes' tolerances under the locations of `single_out`."""
    independent, dependent = list[VolumeId](), list[VolumeId]()
    for volumes, tolerance in tolerances:
        (dependent if _NO_NODE in tolerance.only_on else independent).extend(volumes)
    return DiskDependents(members_digest(views), tuple(independent), tuple(dependent), n_leaving)


def assess_disk_loss(
    views: Views, where: DiskLocations, disk: DiskId, answers: Mapping[NodeId, DiskDependents]
) -> DiskLoss:
    """Return what giving up the disk would lose."""
    return assess_loss(views, single_out(where, disk), answers)


def assess_loss(
    views: Views, singled_out: DiskLocations, answers: Mapping[NodeId, DiskDependents]
) -> DiskLoss:
    """Combine the nodes' answers. Those from a former owner or about another set of disks are ignored."""
    losing, assessed, digest = set[VolumeId](), set[VolumeId](), members_digest(views)
    for node, answer in answers.items():
        if answer.members == digest:
            owned = {volume.volume for volume in views.volumes_of(node)}
            losing |= owned.intersection(answer.dependent)
            assessed |= owned.intersection(answer.independent)
    unknown = set[VolumeId]()
    for volume in views.volumes():
        is_written = volume.root is not None or bool(volume.journal)
        if is_written and volume.volume not in assessed:
            journal = ((part.disks, len(part.disks) - 1) for part in volume.journal)
            is_last_copy = _NO_NODE in fault_tolerance_of(journal, singled_out).only_on
            (losing if is_last_copy else unknown).add(volume.volume)
    all_losing = with_clones(views, losing)
    n_leaving = sum(answer.n_leaving for answer in answers.values())
    return DiskLoss(all_losing, with_clones(views, unknown) - all_losing, n_leaving)


def describe_volumes(views: Views, volumes: Iterable[VolumeId]) -> tuple[str, ...]:
    """Return a description of each volume, in the order of their creation."""
    return tuple(volume_name(views, volume) for volume in sorted(volumes))


def check_no_loss(views: Views, disk: DiskId, loss: DiskLoss) -> None:
    """Check that giving up the disk loses no data.

    Raises:
        LastCopy: The disk has the last copy of some data.
        Unavailable: The answer is not known.
    """
    if loss.losing:
        raise LastCopy(
            f"Giving up disk {disk} would lose data in {format_volume_names(views, loss.losing)}, because "
            "the other disks cannot rebuild it."
        )
    if loss.unknown:
        raise Unavailable(
            f"It is not known whether giving up disk {disk} would lose data in "
            f"{format_volume_names(views, loss.unknown)}."
        ).with_remedy(
            "Start the nodes that are down and try again. If that data is unreadable without the disk, pass "
            "`--accept-loss`."
        )
