"""Health checks for disks that are missing from a running node, failing, nearly full or being removed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from blockstore import config
from blockstore.codec.files.control_record import DiskRecord
from blockstore.codec.messages import RepairFacts
from blockstore.control.health.findings import Concern, Finding, HealthCode, severity_at
from blockstore.control.state.views import Views
from blockstore.formatting import format_size
from blockstore.ids import DiskId, NodeId
from blockstore.placement.reserves import unusable_bytes

DISK_MISSING = HealthCode("disk-missing", "disk", Concern.DISKS, headline="")
DISK_LEAVING = HealthCode("disk-leaving", "disk", Concern.UPKEEP, headline="Disk {} is being removed.")


def missing_disks(views: Views) -> set[DiskId]:
    """Return the disks that their nodes have recorded as missing."""
    return {disk.disk for disk in views.disks() if disk.missing}


def check_missing_disks(
    views: Views, live: Collection[NodeId], margin: int | None, obstacle: str
) -> Iterator[Finding]:
    """Yield a finding for each missing disk of a live node.

    The data survives `margin` more failures, and `obstacle` may prevent its repair.
    """
    for disk in views.disks():
        if disk.missing and disk.node in live:
            has_others = not all(other.missing for other in views.disks_of(disk.node))
            remedy = (
                f"run `blockstore node remove-disk {disk.disk}`"
                if has_others
                else _advise_replacement(views, disk)
            )
            when = "Its" if disk.state == "lost" else "If it stays missing, its"
            yield replace(DISK_MISSING, remedy=f"Mount or remove disk {disk.disk}.").finding(
                disk.disk,
                severity=severity_at(margin),
                what=f"Disk {disk.disk} of node {disk.node} is missing: {disk.missing}.",
                impact="The fragments on this disk cannot be read. "
                + ("The node serves from its other disks." if has_others else "The node has no other disk."),
                recovery="The node attaches the disk as soon as it appears. "
                + (obstacle or f"{when} data is rebuilt on other disks."),
                action=f"Mount the disk again or, if it is dead, {remedy}. If mount points are swapped, swap "
                "them back, and remove neither disk.",
            )


def is_last_usable(views: Views, disk: DiskRecord, missing: Collection[DiskId]) -> bool:
    """Return True if all other disks of the disk's node are missing or being removed."""
    others = (other for other in views.disks_of(disk.node) if other.disk != disk.disk)
    return all(other.is_removing or other.disk in missing for other in others)


def advise_on_suspect_disk(views: Views, disk: DiskId) -> str:
    """Return what to do about a disk with an I/O error. `remove-disk` refuses a node's last usable disk."""
    record = views.disk(disk)
    if record is None or not is_last_usable(views, record, missing_disks(views)):
        return (
            "Check the kernel log. If the disk is failing, remove it with `blockstore node remove-disk`, or "
            "drain its node with `blockstore node drain`."
        )
    return (
        f"This is the only usable disk of node {record.node}. If it was unmounted, mount it again. If this "
        "finding remains, check the kernel log and restart the node. If the disk is dead, "
        f"{_advise_replacement(views, record)}."
    )


def _advise_replacement(views: Views, record: DiskRecord) -> str:
    """Return what to do if a node's last disk is dead, as a phrase."""
    return (
        f"replace the node: stop it, and join a new disk with `blockstore cluster join --replace "
        f"{record.node}`"
        if len(views.nodes()) > 1
        else "restore the data from a backup"
    )


def is_near_reserve(disk: DiskRecord, used: int) -> bool:
    """Return True if the disk has no room for a whole chunk besides its reserve.

    Such a disk is full whenever open chunks have allocated space in advance, so it may refuse a write and
    report free space a moment later.
    """
    return disk.capacity - used < unusable_bytes(disk.capacity) + config.CHUNK_BYTES_MAX


def describe_nearly_full(disk: DiskRecord, used: int) -> str:
    """Return the impact of a nearly full disk on writes."""
    size = format_size(unusable_bytes(disk.capacity))
    reserve = f"its last {size} are reserved for deletes and for reclaiming space"
    if is_near_reserve(disk, used):
        return (
            f"Writes that need this disk may already fail with `NoSpace`, because {reserve}. Reads and "
            "deletes still work."
        )
    return (
        f"Writes that need this disk will fail before it is 100 % full, because {reserve}. Reads and deletes "
        "will still work."
    )


def check_leaving_disks(views: Views, repairs: Sequence[RepairFacts]) -> Iterator[Finding]:
    """Yield a finding with the progress of each disk that is being removed."""
    left, blocked = Counter[DiskId](), set[DiskId]()
    for facts in repairs:
        left.update(dict(facts.leaving))
        if facts.stuck:
            blocked.update(disk for disk, _ in facts.leaving)
    for disk in views.disks():
        if disk.is_removing:
            yield _disk_leaving(disk, left[disk.disk], is_blocked=disk.disk in blocked)


def _disk_leaving(disk: DiskRecord, n_left: int, *, is_blocked: bool) -> Finding:
    cancel = f"To cancel, run `blockstore node keep-disk {disk.disk}`."
    return DISK_LEAVING.finding(
        disk.disk,
        severity="warning" if is_blocked else "info",
        what=f"Disk {disk.disk} of node {disk.node} is being drained and will be removed when it is empty.",
        impact="Moving its data to other disks does not reduce the redundancy.",
        recovery=f"Fragments left to move: {n_left:,}."
        + (" No suitable disk has space." if is_blocked else ""),
        action=f"Add a disk to node {disk.node}, or delete data. {cancel}" if is_blocked else cancel,
    )
