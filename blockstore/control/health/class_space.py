"""The capacity and fullness of each disk class, for the status, health checks and metrics.

Free space in one class is of no use to another, so totals over all disks would hide a full class. A cluster
without classes reports nothing here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from blockstore import config
from blockstore.codec.messages import ClassStatus, DiskUsage
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.class_guard import has_classes, is_usable
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId, NodeId
from blockstore.metrics import Metric, gauge
from blockstore.placement.class_needs import class_name, required_policies
from blockstore.placement.policy import DEFAULT_CLASS, Policy
from blockstore.placement.topology import Topology

CLASS_FULL = HealthCode(
    "class-full",
    "class",
    Concern.WRITES,
    headline="Disk class {} is full, so writes may fail.",
    remedy="Add disks to it or delete data.",
)
CLASS_NEARLY_FULL = HealthCode(
    "class-nearly-full",
    "class",
    Concern.SPACE,
    headline="Disk class {} is nearly full.",
    remedy="Add disks to it or delete data.",
)


def assess_classes(
    views: Views, live: Collection[NodeId], reports: Mapping[NodeId, NodeReport]
) -> tuple[ClassStatus, ...]:
    """Return the status of each class, the default class first, or nothing if no disk has a class."""
    if not has_classes(views):
        return ()
    used = {disk: n_bytes for report in reports.values() for disk, n_bytes in report.used_bytes}
    full = {disk for node, report in reports.items() if node in live for disk in report.full}
    topology, policies = topology_of(views), required_policies(views.policies_in_use())
    classes = []
    for disk_class in sorted({"", *(disk.disk_class for disk in views.disks())}):
        disks = [disk for disk in views.disks() if disk.disk_class == disk_class]
        usable = [disk for disk in disks if is_usable(disk) and disk.node in live]
        free_bytes = sum(
            max(0, disk.capacity - used.get(disk.disk, 0)) for disk in usable if disk.disk not in full
        )
        own = [policy for policy in policies if policy.disk_class == disk_class]
        own = own or [Policy(1, 0, "disk", disk_class)]
        classes.append(
            ClassStatus(
                class_name(disk_class),
                len(disks),
                sum(disk.capacity for disk in disks),
                sum(used.get(disk.disk, 0) for disk in disks),
                free_bytes,
                any(_lacks_space(topology.of_class(disk_class), policy, full) for policy in own),
            )
        )
    return tuple(classes)


def _lacks_space(topology: Topology, policy: Policy, full: Collection[DiskId]) -> bool:
    """Return True if the policy has enough failure domains for a write, but too few that are not full."""
    domains = topology.domains(policy.domain).values()
    n_open = sum(any(disk.disk not in full for disk in disks) for disks in domains)
    return n_open < policy.min_write <= len(domains)


def check_class_space(classes: Sequence[ClassStatus], usages: Sequence[DiskUsage]) -> Iterator[Finding]:
    """Yield a finding for each full class, and then for each nearly full one."""
    for entry in sorted(classes, key=lambda entry: not entry.is_full):
        if entry.name == DEFAULT_CLASS:
            affected = "Writes to any volume, because every journal is on these disks,"
            advice = "Add disks without a class, delete data, or move volumes to a class with `set-policy`."
        else:
            affected = "Writes to the volumes of this class"
            advice = (
                f"Add disks with `blockstore node add-disk --class {entry.name}`, delete data, or move "
                "volumes to another class with `set-policy`."
            )
        doing = "Data never moves to another class by itself."
        used = entry.used_bytes - sum(
            usage.reclaimable_bytes for usage in usages if usage.disk_class == entry.name
        )
        if entry.is_full:
            what = f"Disk class {entry.name} is full."
            impact = f"{affected} can fail with `NoSpace`. Reads and deletes still work."
            yield CLASS_FULL.finding(
                entry.name, severity="warning", what=what, impact=impact, recovery=doing, action=advice
            )
        elif entry.capacity_bytes and used >= config.DISK_NEARLY_FULL * entry.capacity_bytes:
            what = f"Disk class {entry.name} is {100 * used // entry.capacity_bytes} % full."
            impact = f"{affected} will fail when it is full, even if other classes have space."
            yield CLASS_NEARLY_FULL.finding(
                entry.name, severity="warning", what=what, impact=impact, recovery=doing, action=advice
            )


def class_metrics(classes: Sequence[ClassStatus]) -> Iterator[Metric]:
    """Yield the Prometheus metrics of each class."""
    for entry in classes:
        name = entry.name
        yield gauge("class_capacity_bytes", "Capacity of the class.", entry.capacity_bytes, disk_class=name)
        yield gauge("class_used_bytes", "Bytes used in the class.", entry.used_bytes, disk_class=name)
        yield gauge(
            "class_free_bytes",
            "Free bytes on the disks of the class that accept data.",
            entry.free_bytes,
            disk_class=name,
        )
        yield gauge(
            "class_full",
            "1 if the class is too full for writes, otherwise 0.",
            entry.is_full,
            disk_class=name,
        )
