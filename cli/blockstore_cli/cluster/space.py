"""`blockstore df`, and the disk classes in `cluster status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

import blockstore
from blockstore.admin.usable_space import find_usable_space, list_classes
from blockstore.formatting import format_size
from blockstore_cli.output import format_table, print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command("df", cls=StoreCommand, epilog=example("blockstore df"))
def df() -> None:
    """Show the used and free space of each disk class.

    Disks without a class form the class `default`. A second table estimates how much more data fits under
    each storage policy in use, after redundancy. Policies of the same class share that space.
    """
    with settings().open() as store:
        status = store.status()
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
    print_result({"classes": classes_report(classes), "policies": policies}, "\n\n".join(tables))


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
