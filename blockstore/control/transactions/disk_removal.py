"""Control plane transactions for a disk that is missing from a running node, or that is being removed.

Only the disk's own node submits them (`daemon/disks/watch.py`, `daemon/disks/removal.py`). Two marks in a
disk's record are independent of the states in `decommission.py`:

- `missing`: The node cannot use the disk. Owners treat it like a disk of an offline node. If it stays away
  for as long as such a node may, it becomes lost and its data is rebuilt.
- `is_removing`: The disk is leaving although its node is not. The record is deleted when the disk is empty.

This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from blockstore import config
from blockstore.codec.files.control_record import DiskRecord, Transaction
from blockstore.control.health.checks.disks import is_last_usable
from blockstore.control.state.class_guard import check_classes_remain, has_classes
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, disk_key, node_key
from blockstore.control.transactions.decommission import LOST, LOST_NODES_DIVISOR, usable_state
from blockstore.errors import InvalidRequest
from blockstore.formatting import format_count, format_size
from blockstore.ids import DiskId, NodeId, RequestId, VolumeId
from blockstore.placement.fit import count_fitting_bytes
from blockstore.placement.policy import Domain, Policy, describe_class
from blockstore.placement.topology import Topology, TopologyDisk

DiskContents = Mapping[tuple[VolumeId, int], int]
"""The bytes on a disk, by volume and by the number of fragments that their chunks have."""


class MissingDisk(msgspec.Struct, frozen=True):
    """A disk that its node cannot use."""

    description: str  # The directory and the reason.
    since: float  # By the node's monotonic clock.


def record_presence(
    views: Views,
    *,
    node: NodeId,
    missing: Mapping[DiskId, MissingDisk],
    returned: Collection[DiskId],
    now: float,
    is_urgent: bool,
    request: RequestId,
) -> Transaction | None:
    """Build a transaction that records which of a node's disks are missing. Return None if nothing changes.

    `returned` lists the disks that were attached since the last such transaction, which owners must list
    again. `is_urgent` means that one more failure may lose data. No disk becomes lost while more than a
    quarter of all disks are missing, because they are then unlikely to be dead.
    """
    after = config.LOST_AFTER_SECONDS
    if is_urgent:
        after = min(after, config.LOST_AFTER_SECONDS_URGENT)
    n_missing = len({disk.disk for disk in views.disks() if disk.missing}.union(missing))
    may_give_up = n_missing <= max(1, len(views.disks()) // LOST_NODES_DIVISOR)
    may_give_up &= n_missing < len(views.disks())  # Otherwise no disk could take the data.
    draft, is_changed = TransactionBuilder(views), False
    for disk in views.disks_of(node):
        absence = missing.get(disk.disk)
        if absence is None:
            updated = replace(disk, missing="", attachments=disk.attachments + (disk.disk in returned))
        else:
            is_lost = may_give_up and now - absence.since > after
            updated = replace(disk, missing=absence.description, state=LOST if is_lost else disk.state)
        if updated != disk:
            draft.put(disk_key(disk.disk), updated)
            is_changed = True
    return draft.finish(request) if is_changed else None


def mark_removing(
    views: Views, *, disk: DiskRecord, is_removing: bool, request: RequestId
) -> Transaction | None:
    """Build a transaction that starts or cancels the drain of a disk. Return None if nothing changes.

    It compares all disk records, so two concurrent drains cannot each count on the other's disk.
    """
    if disk.is_removing == is_removing:
        return None
    draft = _rely_on_all_disks(views)
    draft.rely_on(node_key(disk.node))
    marked = replace(disk, is_removing=is_removing)
    state = LOST if disk.state == LOST else usable_state(marked, views.node(disk.node))
    draft.put(disk_key(disk.disk), replace(marked, state=state))
    return draft.finish(request)


def delete_disk(views: Views, *, disk: DiskId, request: RequestId) -> Transaction:
    """Build a transaction that deletes a disk's record.

    It compares all disk records. Otherwise the last two copies of a chunk could be given up concurrently.
    """
    draft = _rely_on_all_disks(views)
    draft.delete(disk_key(disk))
    return draft.finish(request)


def _rely_on_all_disks(views: Views) -> TransactionBuilder:
    draft = TransactionBuilder(views)
    for disk in views.disks():
        draft.rely_on(disk_key(disk.disk))
    return draft


def has_open_journal(views: Views, disk: DiskId) -> bool:
    """Return True if an open journal chunk has the disk as a member. A takeover may need its response."""
    parts = (part for volume in views.volumes() for part in volume.journal)
    return any(part.length < 0 and disk in part.disks for part in parts)


def check_not_last(views: Views, disk: DiskRecord, missing: Collection[DiskId]) -> None:
    """Raise InvalidRequest unless the disk's node keeps another usable disk."""
    if is_last_usable(views, disk, missing):
        raise InvalidRequest(
            f"Disk {disk.disk} is the last usable disk of node {disk.node}. Add another disk first with "
            f"`blockstore node add-disk`, or remove the whole node with `blockstore node remove {disk.node}`."
        )


def check_drain_fits(
    views: Views,
    disk: DiskId,
    contents: DiskContents,
    live_bytes: Mapping[DiskId, int],
    garbage_bytes: int = 0,
) -> None:
    """Raise InvalidRequest unless the other disks can take a disk's fragments without becoming nearly full.

    `live_bytes` lists the disks that can take fragments now. A chunk with a fragment in every failure domain
    can move only within this disk's domain. For other chunks, the free space of all disks counts, although
    some domains are closed to each of them. Other drains are assumed to need the same space. Only the disks
    of the class in which the fragments belong count.

    `garbage_bytes` of the contents need no space. Their chunks are unknown, so each set of targets must be
    able to take its fragments in full, or else all live bytes of the disk.
    """
    check_classes_remain(views, (disk,), f"disk {disk}")
    topology = topology_of(views)
    leaving = next(entry for entry in topology.disks if entry.disk == disk)
    rest = Topology(entry for entry in topology.disks if entry.disk != disk)
    needs: dict[frozenset[DiskId], int] = {}
    causes: dict[frozenset[DiskId], str] = {}
    for (volume, n_fragments), n_bytes in sorted(contents.items()):
        record = views.volume(volume)
        if record is not None:
            policy = Policy.parse(record.policy)
            is_journal = not leaving.disk_class and n_fragments == policy.journal_policy().n
            disk_class = "" if is_journal else policy.disk_class
            scope = f" {describe_class(disk_class)}" if has_classes(views) else ""
            targets, cause = _find_targets(
                rest.of_class(disk_class), leaving, policy.domain, n_fragments, scope
            )
            needs[targets] = needs.get(targets, 0) + n_bytes
            causes[targets] = cause
    room = {
        entry.disk: count_fitting_bytes(entry.capacity, live_bytes[entry.disk], config.DISK_NEARLY_FULL)
        for entry in rest.disks
        if entry.disk in live_bytes
    }
    draining = (other for other in views.disks_of(leaving.node) if other.is_removing and other.disk != disk)
    other_bytes = sum(
        live_bytes.get(other.disk, 0) for other in draining if other.disk_class == leaving.disk_class
    )
    own_bytes = max(0, sum(contents.values()) - garbage_bytes)
    for targets in sorted(needs, key=len):
        bound_bytes = sum(n_bytes for subset, n_bytes in needs.items() if subset <= targets)
        needed_bytes = other_bytes + min(bound_bytes, own_bytes)
        room_bytes = sum(room.get(target, 0) for target in targets)
        if needed_bytes > room_bytes:
            raise InvalidRequest(
                f"Cannot drain disk {disk}: {format_size(needed_bytes)} must move to {causes[targets]}, but "
                f"only {format_size(room_bytes)} fit there below {config.DISK_NEARLY_FULL:.0%} full. Add a "
                f"disk to node {leaving.node} with `blockstore node add-disk`, or delete data."
            )


def _find_targets(
    rest: Topology, leaving: TopologyDisk, domain: Domain, n_fragments: int, scope: str
) -> tuple[frozenset[DiskId], str]:
    """Return the disks to which a fragment of such a chunk may move, and a phrase that explains them.

    `scope` describes the class of the disks in `rest`, or is empty in a cluster without classes.
    """
    domains = rest.domains(domain)
    siblings = domains.get(leaving.unit(domain), ())
    if siblings and len(domains) <= n_fragments:
        cause = f"other disks{scope} of the same {domain}, because every other {domain} already has a copy"
        return frozenset(sibling.disk for sibling in siblings), cause
    if len(domains) < n_fragments:
        raise InvalidRequest(
            f"Cannot drain disk {leaving.disk}: its data needs {n_fragments} different {domain}s, and only "
            f"{format_count(len(domains), domain)} would remain. Add a disk{scope} first, or choose a "
            "smaller storage policy."
        )
    return frozenset(disk.disk for disk in rest.disks if disk.takes_data), f"other disks{scope}"
