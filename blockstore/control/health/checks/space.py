"""Health checks for disks that are full or nearly full, and for work that waits for space."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from blockstore import config
from blockstore.codec.files.control_record import DiskRecord
from blockstore.codec.messages import DiskUsage, RetainedSpace
from blockstore.control.health.checks.disks import describe_nearly_full, is_near_reserve
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.observation import ClusterObservation, report_of
from blockstore.control.health.retention_advice import advise_deletions
from blockstore.control.state.views import Views
from blockstore.errors import NO_INODES_REMEDY
from blockstore.formatting import format_size
from blockstore.placement.class_needs import class_name
from blockstore.placement.fit import count_live_bytes
from blockstore.placement.policy import Policy
from blockstore.placement.reserves import reserve_bytes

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
USABLE_SHARE_NEAR = HealthCode(
    "usable-share-near",
    "disk",
    Concern.SPACE,
    headline="Disk {} has little space left for more data.",
    remedy="Add disks, or delete data or snapshots.",
)
DISK_OUT_OF_INODES = HealthCode(
    "disk-out-of-inodes",
    "disk",
    Concern.WRITES,
    headline="Disk {} has no free inodes, so writes may fail.",
    remedy="Delete files of other programs on its file system, or add disks.",
)
FLATTEN_WAITING = HealthCode(
    "flatten-waiting", "volume", Concern.SPACE, headline="Flattening {} waits for free space."
)
WRITES_SLOWED = HealthCode(
    "writes-slowed", "node", Concern.SPEED, headline="Writes are slowed while space is reclaimed."
)

WARNING_MARGIN = 0.05
"""The fraction of a disk's capacity by which the warning precedes the usable share."""


def check_free_space(
    views: Views, observed: ClusterObservation, usages: Sequence[DiskUsage]
) -> Iterable[Finding]:
    """Yield a health finding for each full or nearly full disk of a live node. Garbage counts as free."""
    by_disk = {usage.disk: usage for usage in usages}
    reports = {node: report_of(observed, node) for node in sorted(observed.live)}
    live = count_live_bytes((usage for report in reports.values() for usage in report.used_bytes), usages)
    advice = _advise_by_class(observed)
    for node, report in reports.items():
        without_inodes = report.space.without_inodes if report.space else ()
        for disk, _ in report.used_bytes:
            record, usage, used = views.disk(disk), by_disk.get(disk), live[disk]
            deletions = advice.get(class_name(record.disk_class), "") if record else ""
            if disk in without_inodes:
                yield DISK_OUT_OF_INODES.finding(
                    disk,
                    severity="warning",
                    what=f"Disk {disk} of node {node} has no free inodes.",
                    impact="It cannot create fragment files, so writes that need it fail despite free space.",
                    recovery="Writes resume once its file system has free inodes.",
                    action=NO_INODES_REMEDY,
                )
            if disk in report.full:
                action = _advise_on_full_disk(usage, record.capacity if record else 0) + deletions
                code = DISK_FULL
                if disk in without_inodes:
                    code = replace(
                        code, headline=DISK_OUT_OF_INODES.headline, remedy=DISK_OUT_OF_INODES.remedy
                    )
                    action = NO_INODES_REMEDY
                yield code.finding(
                    disk,
                    severity="warning",
                    what=f"Disk {disk} of node {node} is full.",
                    impact="Writes that need this disk fail. Reads and deletes still work.",
                    recovery="The space of deleted data is reclaimed, unless a snapshot keeps it.",
                    action=action,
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
                    action=f"Add disks or nodes, or delete data.{deletions}",
                )
            elif record is not None and usage is not None:
                yield from _check_usable_share(record, usage, deletions)


def _advise_by_class(observed: ClusterObservation) -> dict[str, str]:
    """Return which snapshots and clones to delete for each disk class, as text that follows a sentence."""
    by_class = defaultdict[str, list[RetainedSpace]](list)
    for node in sorted(observed.live):
        if (space := report_of(observed, node).space) is not None:
            for choice in space.retained:
                by_class[choice.disk_class].append(choice)
    return {name: f" {advise_deletions(choices)}".rstrip() for name, choices in by_class.items()}


def _advise_on_full_disk(usage: DiskUsage | None, capacity: int) -> str:
    advice = "Add disks or nodes, or delete data."
    if usage is None or usage.reclaimable_bytes < config.CHUNK_BYTES_MAX:
        return advice
    return (
        f"{advice} About {format_size(usage.reclaimable_bytes)} can be reclaimed. If that does not begin, "
        f"free up to {format_size(reserve_bytes(capacity) + config.CHUNK_BYTES_MAX)} on its file system."
    )


def _check_usable_share(disk: DiskRecord, usage: DiskUsage, deletions: str) -> Iterable[Finding]:
    needed = usage.live_bytes + usage.retained_bytes
    if needed and needed >= usage.usable_bytes - WARNING_MARGIN * disk.capacity:
        retained = f" Only snapshots and clones keep {format_size(usage.retained_bytes)} of that data."
        yield USABLE_SHARE_NEAR.finding(
            disk.disk,
            severity="warning",
            what=f"Disk {disk.disk} of node {disk.node} holds about {format_size(needed)} of data, and its "
            f"usable share is {format_size(usage.usable_bytes)}.{retained if usage.retained_bytes else ''}",
            impact="Beyond the usable share, writes become much slower and may fail with `NoSpace`.",
            recovery="Reclaiming cannot free this space, because the data is still in use.",
            action=f"Add disks or nodes, or delete data or snapshots.{deletions} `blockstore df` shows the "
            "usage.",
        )


def check_flatten_waits(views: Views, observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a finding for each clone whose flattening waits for space. Its data is safe meanwhile."""
    advice = _advise_by_class(observed)
    for node in sorted(observed.live):
        space = report_of(observed, node).space
        for volume, missing_bytes in space.flatten_waits if space else ():
            if (record := views.volume(volume)) is not None:
                disk_class = class_name(Policy.parse(record.policy).disk_class)
                yield FLATTEN_WAITING.finding(
                    record.name,
                    severity="info",
                    what=f"Flattening {record.name} lacks about {format_size(missing_bytes)} of space.",
                    impact="The clone works, but its source must keep the data that they share.",
                    recovery="Flattening starts when there is enough space.",
                    action=f"Add disks to class {disk_class}, delete other data there, or delete the clone."
                    + advice.get(disk_class, ""),
                )


def check_slowed_writes(observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a finding for each node whose writes wait for reclaiming. That is normal, and no warning."""
    for node in sorted(observed.live):
        if (space := report_of(observed, node).space) is not None and space.is_slowed:
            yield WRITES_SLOWED.finding(
                node,
                severity="info",
                what=f"Writes to the volumes of node {node} are slowed while space is reclaimed.",
                impact="Writes take longer. Reads and deletes do not wait.",
                recovery="Writes proceed as fast as garbage is reclaimed, for as long as there is any.",
                action="For faster writes, add disks or delete data.",
            )
