"""Health checks for disks that are full or nearly full."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from blockstore import config
from blockstore.control.health.checks.disks import describe_nearly_full, is_near_reserve
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.observation import ClusterObservation, report_of
from blockstore.control.state.views import Views

DISK_FULL = HealthCode(
    "disk-full",
    "disk",
    Concern.WRITES,
    headline="Disk {} is full, so writes may fail.",
    remedy="Add disks or delete data.",
)
DISK_NEARLY_FULL = HealthCode(
    "disk-nearly-full",
    "disk",
    Concern.SPACE,
    headline="Disk {} is nearly full.",
    remedy="Add disks or delete data.",
)


def check_free_space(views: Views, observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a health finding for each full or nearly full disk of a live node."""
    for node in sorted(observed.live):
        report = report_of(observed, node)
        for disk, used in report.used_bytes:
            record = views.disk(disk)
            if disk in report.full:
                yield DISK_FULL.finding(
                    disk,
                    severity="warning",
                    what=f"Disk {disk} of node {node} is full.",
                    impact="Writes that need this disk fail. Reads and deletes still work.",
                    recovery="The space of deleted data is reclaimed, unless a snapshot keeps it.",
                    action="Add disks or nodes, or delete data.",
                )
            elif record is not None and record.capacity and used >= config.DISK_NEARLY_FULL * record.capacity:
                code = DISK_NEARLY_FULL
                if is_near_reserve(record, used):
                    headline = "Disk {} has almost no usable space left, so writes may already fail."
                    code = replace(code, concern=Concern.WRITES, headline=headline)
                yield code.finding(
                    disk,
                    severity="warning",
                    what=f"Disk {disk} of node {node} is {100 * used // record.capacity} % full.",
                    impact=describe_nearly_full(record, used),
                    recovery="The space of deleted and overwritten data is reclaimed when writes need it.",
                    action="Add disks or nodes, or delete data.",
                )
