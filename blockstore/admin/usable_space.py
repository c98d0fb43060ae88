"""The space for user data under a storage policy, as `df` reports it."""

from __future__ import annotations

from blockstore.codec.messages import ClassStatus, NodeStatus, Status
from blockstore.ids import DiskId
from blockstore.placement.class_needs import class_name
from blockstore.placement.policy import DEFAULT_CLASS, Policy


def list_classes(status: Status) -> tuple[ClassStatus, ...]:
    """Return the disk classes. In a cluster without classes, all disks form the default class."""
    if status.classes:
        return status.classes
    disks = [disk for node in status.nodes for disk in node.disks]
    capacity, used = sum(disk[1] for disk in disks), sum(disk[2] for disk in disks)
    return (ClassStatus(DEFAULT_CLASS, len(disks), capacity, used, max(0, capacity - used), False),)


def find_disk_class(node: NodeStatus, disk: DiskId) -> str:
    """Return the name of the class of one of the node's disks."""
    return class_name(dict(node.disk_classes).get(disk, ""))


def find_usable_space(status: Status, policy_text: str) -> tuple[int, int]:
    """Return the total and free bytes of the policy's class, after redundancy. Garbage counts as free."""
    policy = Policy.parse(policy_text)
    for entry in list_classes(status):
        if entry.name == class_name(policy.disk_class):
            free = entry.free_bytes + _sum_reclaimable(status, entry.name)
            return entry.capacity_bytes * policy.k // policy.n, min(
                free, entry.capacity_bytes
            ) * policy.k // policy.n
    return 0, 0


def _sum_reclaimable(status: Status, disk_class: str) -> int:
    active = {
        disk for node in status.nodes if node.live for disk, _, _, state in node.disks if state == "active"
    }
    return sum(
        usage.reclaimable_bytes
        for usage in status.space
        if usage.disk_class == disk_class and usage.disk in active
    )
