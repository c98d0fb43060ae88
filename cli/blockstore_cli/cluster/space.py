"""`blockstore df`, and the disk classes in `cluster status`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click

import blockstore
from blockstore.admin.retention import describe_retention, list_inode_facts
from blockstore.admin.usable_space import find_usable_space, list_classes
from blockstore.errors import DeadlineExceeded, Unavailable
from blockstore.formatting import format_size
from blockstore_cli.cluster.limit import format_limits, report_limits
from blockstore_cli.output import format_table, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings

USES = {
    "live_bytes": "Live data",
    "retained_bytes": "Only in snapshots and clones",
    "reclaimable_bytes": "Reclaimable",
    "overhead_bytes": "Indexes and overhead",
    "reserved_bytes": "Reserves",
    "headroom_bytes": "Free beyond the reserves",
    "external_bytes": "Other programs",
}
"""The fields of `DiskUsage` that add up to the size of the file system, and their labels."""
MEASURE_SECONDS = 10.0


@click.command("df", cls=StoreCommand, epilog=example("blockstore df"))
def df() -> None:
    """Show the used and free space of each disk class.

    Disks without a class form the class `default`. A second table estimates how much more data fits under
    each storage policy in use, after redundancy. Policies of the same class share that space.

    A third table estimates where the space went: to live data, snapshots and clones, reclaimable garbage,
    overhead, reserves and other programs. A fourth lists the snapshots and clones whose deletion would free
    the most. A last table shows the limits of teams and their usage.
    """
    with settings().open() as store:
        status = store.status()
        retention = blockstore.RetentionReport((), is_complete=False)
        with suppress(DeadlineExceeded, Unavailable):  # The other tables are useful without it.
            retention = store.retained_space(timeout=MEASURE_SECONDS)
    if settings().read_only:
        print_notice("With --read-only, disk sizes and free space may be placeholders. Use the system's df.")
    classes = list_classes(status)
    spaces = {
        text: find_usable_space(status, text) for text in sorted({volume.policy for volume in status.volumes})
    }
    tables = [format_class_table(classes)]
    if spaces:
        rows = [(text, format_size(total), format_size(free)) for text, (total, free) in spaces.items()]
        tables.append(format_table(("POLICY", "SIZE", "AVAILABLE"), rows, right="SIZE,AVAILABLE"))
    policies = [
        {"policy": text, "size_bytes": total, "available_bytes": free}
        for text, (total, free) in spaces.items()
    ]
    usages = [_sum_usage(status.space, entry.name) for entry in classes] if status.space else []
    tables.append(_format_usage(usages))
    choices, is_pending = describe_retention(retention)
    if choices:
        tables.append(format_table(("FREED", "BY DELETING"), choices, right="FREED"))
    if is_pending:
        tables.append("Some snapshots and clones have not been measured yet.")
    without_inodes = list_inode_facts(status)
    tables += [f"{fact.what} {fact.meaning}" for fact in without_inodes]
    tables += [format_limits(status.limits)] if status.limits else []
    report = {
        "classes": classes_report(classes),
        "policies": policies,
        "estimated_usage": usages,
        "retained": [_report_choice(choice) for choice in retention.choices],
        "limits": report_limits(status.limits),
        "retained_complete": retention.is_complete,
        "disks_without_inodes": [int(fact.subject) for fact in without_inodes],
    }
    print_result(report, "\n\n".join(tables))


def _sum_usage(disks: Sequence[blockstore.DiskUsage], disk_class: str) -> dict[str, Any]:
    members = [disk for disk in disks if disk.disk_class == disk_class]
    sums = {field: sum(getattr(disk, field) for disk in members) for field in (*USES, "usable_bytes")}
    return {"class": disk_class, **sums, "complete": all(disk.is_complete for disk in members)}


def _format_usage(usages: Sequence[dict[str, Any]]) -> str:
    """Format one column per class, and compare the data of each class with its usable share."""
    if not usages:
        return "To see what uses the space, upgrade all nodes."
    names = [usage["class"] for usage in usages]
    rows = [(label, *(format_size(usage[field]) for usage in usages)) for field, label in USES.items()]
    lines = [format_table(("ESTIMATED USE", *names), rows, right=",".join(names)), ""]
    for usage in usages:
        needed = format_size(usage["live_bytes"] + usage["retained_bytes"])
        where = f" in class {usage['class']}" if len(usages) > 1 else ""
        usable = format_size(usage["usable_bytes"])
        lines.append(f"Live data, snapshots and clones take {needed} of the usable {usable}{where}.")
    if not all(usage["complete"] for usage in usages):
        lines.append("Some volumes have not been measured yet. Their data counts as overhead.")
    return "\n".join(lines)


def _report_choice(choice: blockstore.RetainedSpace) -> dict[str, Any]:
    return {
        "volume": choice.volume,
        "class": choice.disk_class,
        "freed_bytes": choice.freed_bytes,
        "snapshots": choice.n_snapshots,
        "first_snapshot": choice.first_snapshot,
        "last_snapshot": choice.last_snapshot,
        "held": choice.is_held,
        "clones": choice.n_clones,
        "clone_names": list(choice.clones),
    }


def classes_report(classes: Sequence[blockstore.ClassStatus]) -> list[dict[str, Any]]:
    """Convert the classes to dictionaries for JSON output."""
    return [
        {
            "class": entry.name,
            "disks": entry.n_disks,
            "capacity_bytes": entry.capacity_bytes,
            "used_bytes": entry.used_bytes,
            "free_bytes": entry.free_bytes,
            "full": entry.is_full,
        }
        for entry in classes
    ]


def format_class_table(classes: Sequence[blockstore.ClassStatus]) -> str:
    """Format one row per class."""
    rows = [
        (
            entry.name + (" (full)" if entry.is_full else ""),
            entry.n_disks,
            *map(format_size, (entry.used_bytes, entry.free_bytes, entry.capacity_bytes)),
        )
        for entry in classes
    ]
    return format_table(
        ("CLASS", "DISKS", "USED", "FREE", "CAPACITY"), rows, right="DISKS,USED,FREE,CAPACITY"
    )
