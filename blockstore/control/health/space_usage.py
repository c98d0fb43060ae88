"""What the space of each disk is used for, combined from the estimates of all owners.

The bytes of a volume whose owner does not report count as other data, so missing reports never hide a full
disk. See docs/operating/space.md.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from blockstore.codec.files.control_record import DiskRecord
from blockstore.codec.messages import DiskUsage, OwnedSpace
from blockstore.control.health.observation import ClusterObservation, report_of
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.views import Views
from blockstore.ids import DiskId
from blockstore.metrics import Metric, gauge
from blockstore.placement.class_needs import class_name
from blockstore.placement.fit import count_live_bytes
from blockstore.placement.reserves import unusable_bytes, usable_bytes


def assess_space(views: Views, observed: ClusterObservation) -> tuple[DiskUsage, ...]:
    """Return the usage of each disk."""
    reports = {node: space for node in observed.live if (space := report_of(observed, node).space)}
    n_owned = Counter(volume.owner for volume in views.volumes())
    is_complete = all(node in reports and reports[node].n_volumes >= n for node, n in n_owned.items())
    owned = defaultdict[DiskId, list[OwnedSpace]](list)
    for report in reports.values():
        for part in report.owned:
            owned[part.disk].append(part)
    used = dict(usage for report in observed.reports.values() for usage in report.used_bytes)
    sizes = dict(size for report in reports.values() for size in report.file_system_bytes)
    external = _find_external_bytes(views.disks(), sizes)
    return tuple(
        _combine(disk, used.get(disk.disk, 0), owned[disk.disk], external[disk.disk], is_complete=is_complete)
        for disk in views.disks()
    )


def list_estimates(reports: Iterable[NodeReport]) -> Iterator[OwnedSpace]:
    """Yield the owners' estimates in the reports."""
    return (part for report in reports if report.space for part in report.space.owned)


def count_reported_live_bytes(reports: Collection[NodeReport]) -> dict[DiskId, int]:
    """Return `count_live_bytes` for the disks in the reports."""
    used = (usage for report in reports for usage in report.used_bytes)
    return count_live_bytes(used, list_estimates(reports))


def _find_external_bytes(disks: Sequence[DiskRecord], sizes: dict[DiskId, int]) -> dict[DiskId, int]:
    """Divide the part of each file system that is no disk's capacity among the disks on it."""
    by_file_system = defaultdict[str | DiskId, list[DiskRecord]](list)
    for disk in disks:
        by_file_system[disk.file_system or disk.disk].append(disk)
    external: dict[DiskId, int] = {}
    for sharing in by_file_system.values():
        n_bytes = max(sizes.get(disk.disk, 0) for disk in sharing) - sum(disk.capacity for disk in sharing)
        external.update((disk.disk, max(0, n_bytes) // len(sharing)) for disk in sharing)
    return external


def _combine(
    disk: DiskRecord, used: int, parts: Sequence[OwnedSpace], external: int, *, is_complete: bool
) -> DiskUsage:
    """Add up the owners' estimates. They may be older than `used`, and are cut to fit it."""
    live = min(used, sum(part.live_bytes for part in parts))
    retained = min(used - live, sum(part.retained_bytes for part in parts))
    reclaimable = min(used - live - retained, sum(part.reclaimable_bytes for part in parts))
    needed = sum(part.live_bytes + part.retained_bytes for part in parts)
    bucket_share = sum(part.bucket_bytes for part in parts) / needed if needed else 1.0
    free = max(0, disk.capacity - used)
    reserved = min(free, unusable_bytes(disk.capacity))
    return DiskUsage(
        disk.disk,
        class_name(disk.disk_class),
        live_bytes=live,
        retained_bytes=retained,
        reclaimable_bytes=reclaimable,
        overhead_bytes=used - live - retained - reclaimable,
        reserved_bytes=reserved,
        headroom_bytes=free - reserved,
        external_bytes=external,
        usable_bytes=usable_bytes(disk.capacity, bucket_share),
        is_complete=is_complete,
    )


def usage_metrics(usage: DiskUsage) -> Iterator[Metric]:
    """Yield the Prometheus metrics of one disk."""
    yield gauge("disk_live_bytes", "Estimated bytes of the volumes' current data.", usage.live_bytes)
    yield gauge(
        "disk_retained_bytes", "Estimated bytes that only snapshots and clones keep.", usage.retained_bytes
    )
    yield gauge(
        "disk_reclaimable_bytes",
        "Estimated bytes of overwritten and deleted data that are reclaimed when writes need them.",
        usage.reclaimable_bytes,
    )
    yield gauge(
        "disk_usable_bytes", "The usable share: the limit for live plus retained bytes.", usage.usable_bytes
    )
