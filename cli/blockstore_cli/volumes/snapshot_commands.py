"""The snapshot subcommands that all kinds of volume share: create, list, hold, release and delete."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import click

import blockstore
from blockstore.errors import NotFound, SnapshotHeld
from blockstore.formatting import format_size
from blockstore_cli.output import ProgressLine, confirm, format_table, print_result
from blockstore_cli.settings import CommandGroup, StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp
from blockstore_cli.volumes.kinds import Snapshot, VolumeKindSpec, record_of, snapshot_to_json

# --- The size of the data that only one snapshot of a bucket contains.
#
# An object version is unique to a snapshot if it was written after the previous snapshot and was replaced
# or deleted before the next. Finding these versions requires a diff, whose cost to the owner is
# proportional to the number of objects, so by default this is done only for small buckets.
#
# The result is an upper bound on the space that deleting the snapshot frees. A clone or a copy within the
# bucket may reference the same bytes.


NAMES_COMPARED_MAX = 100_000
"""The default limit on objects times snapshots. It takes 3 s if all objects changed and 0.1 s if none did."""


def is_cheap_to_measure(bucket: blockstore.Bucket, n_snapshots: int) -> bool:
    """Return True if the bucket is small enough to compute unique snapshot sizes by default."""
    return int(bucket.facts()["keys"]) * n_snapshots <= NAMES_COMPARED_MAX


def measure_unique_bytes(
    bucket: blockstore.Bucket, snapshots: Sequence[blockstore.Snapshot], index: int, progress: ProgressLine
) -> int:
    """Return the size of the objects that exist only in `snapshots[index]`.

    `snapshots` must list all snapshots, oldest first.
    """
    before = snapshots[index - 1].sequence if index else 0
    after = snapshots[index + 1].name if index + 1 < len(snapshots) else None
    n_bytes = 0
    for change in bucket.diff(snapshots[index].name, after):
        if change.old is not None and change.old.sequence > before:
            n_bytes += change.old.size
        progress.advance(1, 0)
    return n_bytes


exist_ok_option = click.option(
    "--exist-ok", is_flag=True, help="Succeed if the snapshot already exists, and leave it unchanged."
)


def build_snapshot_group(kind: VolumeKindSpec) -> click.Group:
    """Build the `snapshot` command group for one kind of volume."""
    group = CommandGroup(
        "snapshot",
        help=(
            f"Manage snapshots of {kind.label}s.\n\nTaking a snapshot is instant, regardless of the "
            f"{kind.label}'s size. To read from a snapshot, refer to it as {kind.heading}@SNAPSHOT."
        ),
    )
    add_snapshot_commands(group, kind, f"{kind.noun} snapshot")
    return group


def add_snapshot_commands(group: click.Group, kind: VolumeKindSpec, command: str) -> None:
    """Add the snapshot subcommands to `group`. `command` is the group's name as used in examples."""
    for build in (_build_create, _build_together, _build_list, _build_hold, _build_release, _build_delete):
        group.add_command(build(kind, f"blockstore {command}"))


def _build_create(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that takes a snapshot of one volume."""

    @click.command(
        "create",
        cls=StoreCommand,
        help=(
            f"Take a snapshot of a {kind.label}.\n\nThe snapshot contains every write that was "
            "acknowledged up to that moment, and no later writes."
        ),
        epilog=example(f"{command} create {kind.example_name} monday"),
    )
    @click.argument("volume", metavar=kind.heading)
    @click.argument("name")
    @exist_ok_option
    def run(volume: str, name: str, exist_ok: bool) -> None:
        with settings().open() as store:
            snapshot = kind.open(store, volume).snapshot(name, exist_ok=exist_ok)
        print_result(
            {kind.field: volume, **snapshot_to_json(snapshot)}, f"Snapshot {volume}@{name} is ready."
        )

    return run


def _build_together(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that snapshots several volumes at the same point in time."""

    @click.command(
        "together",
        cls=StoreCommand,
        help=(
            f"Take snapshots of several {kind.label}s at the same point in time.\n\nEach snapshot is called "
            "NAME. Writes pause for a few milliseconds."
        ),
        epilog=example(f"{command} together monday {kind.example_name} {kind.example_name}-2"),
    )
    @click.argument("name")
    @click.argument("volumes", metavar=f"{kind.heading}...", nargs=-1, required=True)
    @exist_ok_option
    def run(name: str, volumes: tuple[str, ...], exist_ok: bool) -> None:
        volumes = tuple(dict.fromkeys(volumes))
        with settings().open() as store:
            snapshots = kind.snapshot_together(store, volumes, name, exist_ok=exist_ok)
        reports = [
            {kind.field: volume, **snapshot_to_json(snapshot)}
            for volume, snapshot in zip(volumes, snapshots, strict=True)
        ]
        addresses = ", ".join(f"{volume}@{name}" for volume in volumes)
        print_result({"snapshots": reports}, f"These snapshots are ready: {addresses}.")

    return run


def _build_list(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that lists a volume's snapshots."""
    lines = [f"List the snapshots of a {kind.label}, oldest first."]
    if kind.has_unique_sizes:
        lines = [
            f"List the snapshots of a {kind.label}, oldest first.",
            (
                "The UNIQUE column shows the size of the data that exists only in that snapshot. "
                "Deleting the snapshot frees at most that much. For a bucket with many objects, this "
                "size is slow to calculate and is omitted unless you pass --space."
            ),
        ]
    space_option = click.option(
        "--space", is_flag=True, help="Calculate the unique size of each snapshot, even if that is slow."
    )

    def run(volume: str, space: bool = False) -> None:
        progress = ProgressLine("compared", 0, 0)
        with settings().open() as store:
            opened = kind.open(store, volume)
            snapshots: Sequence[Snapshot] = opened.snapshots()
            unique_sizes: list[int | None] = [None] * len(snapshots)
            bucket = cast("blockstore.Bucket", opened)
            if kind.has_unique_sizes and snapshots and (space or is_cheap_to_measure(bucket, len(snapshots))):
                bucket_snapshots = bucket.snapshots()
                unique_sizes = [
                    measure_unique_bytes(bucket, bucket_snapshots, index, progress)
                    for index in range(len(bucket_snapshots))
                ]
        progress.end()
        reports = [
            snapshot_to_json(snapshot) | ({"only_bytes": n_bytes} if kind.has_unique_sizes else {})
            for snapshot, n_bytes in zip(snapshots, unique_sizes, strict=True)
        ]
        text = format_table(*_build_table(kind, snapshots, unique_sizes), right="SEQUENCE,UNIQUE,SIZE")
        print_result(
            {kind.field: volume, "snapshots": reports}, text or f"{kind.title} {volume} has no snapshots."
        )

    callback = click.argument("volume", metavar=kind.heading)(run)
    callback = space_option(callback) if kind.has_unique_sizes else callback
    return click.command(
        "list",
        cls=StoreCommand,
        help="\n\n".join(lines),
        epilog=example(f"{command} list {kind.example_name}"),
    )(callback)


def _build_table(
    kind: VolumeKindSpec, snapshots: Sequence[Snapshot], unique_sizes: Sequence[int | None]
) -> tuple[Sequence[str], Sequence[Sequence[object]]]:
    """Return the headings and rows of the snapshot table."""
    headings = ["SNAPSHOT", "TAKEN", "HELD"]
    rows = [
        [snapshot.name, format_timestamp(snapshot.created), "held" if snapshot.held else ""]
        for snapshot in map(record_of, snapshots)
    ]
    if kind.has_unique_sizes:
        headings[2:2] = ["SEQUENCE", "UNIQUE"]
        for row, snapshot, n_bytes in zip(rows, snapshots, unique_sizes, strict=True):
            row[2:2] = [str(record_of(snapshot).sequence), "-" if n_bytes is None else format_size(n_bytes)]
    if kind.kind == "block":
        headings[2:2] = ["SIZE"]
        for row, snapshot in zip(rows, snapshots, strict=True):
            row[2:2] = [format_size(snapshot_to_json(snapshot)["size_bytes"])]
    return headings, rows


def _build_hold(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that protects a snapshot from deletion."""

    @click.command(
        "hold",
        cls=StoreCommand,
        help=(
            f"Protect a snapshot from deletion.\n\nNeither the snapshot nor its {kind.label} can be deleted "
            "until you release the hold."
        ),
        epilog=example(f"{command} hold {kind.example_name} monday"),
    )
    @click.argument("volume", metavar=kind.heading)
    @click.argument("name")
    def run(volume: str, name: str) -> None:
        with settings().open() as store:
            kind.open(store, volume).hold_snapshot(name)
        print_result(
            {kind.field: volume, "name": name, "held": True},
            f"Snapshot {volume}@{name} is now on hold and cannot be deleted.",
        )

    return run


def _build_release(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that releases the hold on a snapshot."""

    @click.command(
        "release",
        cls=StoreCommand,
        help="Release the hold on a snapshot so that it can be deleted.",
        epilog=example(f"{command} release {kind.example_name} monday"),
    )
    @click.argument("volume", metavar=kind.heading)
    @click.argument("name")
    def run(volume: str, name: str) -> None:
        with settings().open() as store:
            kind.open(store, volume).release_snapshot(name)
        print_result(
            {kind.field: volume, "name": name, "held": False},
            f"Released the hold on snapshot {volume}@{name}.",
        )

    return run


def _build_delete(kind: VolumeKindSpec, command: str) -> click.Command:
    """Build the command that deletes snapshots."""

    @click.command(
        "delete",
        cls=StoreCommand,
        help="Delete snapshots.\n\nData that exists only in these snapshots is reclaimed in the background.",
        epilog=example(f"{command} delete {kind.example_name} monday tuesday --yes"),
    )
    @click.argument("volume", metavar=kind.heading)
    @click.argument("names", metavar="NAME...", nargs=-1, required=True)
    @click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
    def run(volume: str, names: tuple[str, ...], yes: bool) -> None:
        names = tuple(dict.fromkeys(names))
        with settings().open() as store:
            opened = kind.open(store, volume)
            records = {record.name: record for record in map(record_of, opened.snapshots())}
            for name in names:
                if name not in records:
                    raise NotFound(f"snapshot {name!r} of {kind.label} {volume!r}", "snapshot", name)
                if records[name].held:
                    raise SnapshotHeld(f"Snapshot {name!r} of {kind.label} {volume!r}")
            frees = (
                _estimate_freed_bytes(cast("blockstore.Bucket", opened), names)
                if kind.has_unique_sizes
                else {}
            )
            addresses = ", ".join(f"{volume}@{name}" for name in names)
            description = f"snapshot {addresses} and the data that exists only in it"
            if len(names) > 1:
                description = f"snapshots {addresses} and the data that exists only in them"
            confirm(
                f"Delete {description}{f' (up to {format_size(sum(frees.values()))})' if frees else ''}", yes
            )
            for name in names:
                opened.delete_snapshot(name)
                freed = f" This frees up to {format_size(frees[name])}." if name in frees else ""
                freed_report = {"freed_bytes_max": frees.get(name)} if kind.has_unique_sizes else {}
                print_result(
                    {kind.field: volume, "deleted": name, **freed_report},
                    f"Deleted snapshot {volume}@{name}.{freed}",
                )

    return run


def _estimate_freed_bytes(bucket: blockstore.Bucket, names: tuple[str, ...]) -> dict[str, int]:
    """Return the most bytes that each deletion frees in this order, or {} if that is too slow."""
    if not is_cheap_to_measure(bucket, len(names)):
        return {}
    progress, remaining, frees = ProgressLine("compared", 0, 0), list(bucket.snapshots()), dict[str, int]()
    for name in names:  # Data that two snapshots share is freed when the second is deleted.
        index = [snapshot.name for snapshot in remaining].index(name)
        frees[name] = measure_unique_bytes(bucket, remaining, index, progress)
        del remaining[index]
    progress.end()
    return frees
