"""Advice for a repair or write that lacks disks of one class. A new node would help only with such disks."""

from __future__ import annotations

from collections.abc import Collection

from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import NodeId, VolumeId
from blockstore.placement.class_needs import add_disk_command
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology


def find_lacking_class(views: Views, live: Collection[NodeId], volume: VolumeId) -> str:
    """Return the class that a blocked repair of the volume needs, or "" for disks without a class."""
    record = views.volume(volume)
    if record is None or not (policy := Policy.parse(record.policy)).disk_class:
        return ""
    journal = policy.journal_policy()
    plain = Topology(disk for disk in topology_of(views).of_class("").disks if disk.node in live)
    return policy.disk_class if len(plain.domains(journal.domain)) >= journal.n else ""


def advise_on_class(disk_class: str) -> str:
    """Return the advice for a class that has too few usable disks."""
    return (
        f"Bring the missing nodes or disks back, or add a disk with `{add_disk_command(disk_class)}` in a "
        "failure domain that has no usable disk of that class."
    )
