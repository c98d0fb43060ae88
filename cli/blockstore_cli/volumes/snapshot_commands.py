"""The snapshot subcommands that all kinds of volume share: create, list, hold, release and delete.

With `only_kind`, a command is the alias in that kind's group, and refuses other volumes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import click

import blockstore
from blockstore.errors import InvalidRequest, NotFound, SnapshotHeld
from blockstore.formatting import format_size
from blockstore_cli.output import ProgressLine, confirm, format_table, print_result
from blockstore_cli.settings import CommandGroup, StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp
from blockstore_cli.volumes.kinds import (
    Snapshot,
    Volume,
    VolumeKindSpec,
    open_volume,
    parse_source,
    record_of,
    snapshot_to_json,
)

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


snapshot_argument = click.argument("target", metavar="VOLUME@SNAPSHOT")
snapshots_argument = click.argument("arguments", metavar="VOLUME@SNAPSHOT...", nargs=-1, required=True)
exist_ok_option = click.option(
    "--exist-ok", is_flag=True, help="Succeed if the snapshot already exists, and leave it unchanged."
)


def build_snapshot_group(kind: VolumeKindSpec) -> click.Group:
    """Build the `snapshot` command group for one kind of volume."""
    group = CommandGroup("snapshot", help=f"Alias of `blockstore snapshot` for {kind.label}s.")
    add_snapshot_commands(group, kind)
    return group


def add_snapshot_commands(group: click.Group, only_kind: VolumeKindSpec | None = None) -> None:
    """Add the snapshot subcommands to `group`."""
    command = f"blockstore {only_kind.noun} snapshot" if only_kind else "blockstore snapshot"
    for build in (_build_create, _build_together, _build_list, _build_hold, _build_release, _build_delete):
        group.add_command(build(only_kind, command))


def _parse_snapshot_set(arguments: Sequence[str]) -> tuple[tuple[str, ...], str]:
    """Parse `VOLUME@SNAPSHOT...` into the volumes and their one snapshot name."""
    volumes, names = zip(*(parse_source("VOLUME", argument) for argument in arguments), strict=True)
    if len(set(names)) > 1:
        raise InvalidRequest("Snapshots that are taken together must all have the same name.")
    return tuple(dict.fromkeys(volumes)), names[0]


def _missing_snapshot_error(kind: VolumeKindSpec, volume: str, name: str) -> NotFound:
    return NotFound(f"snapshot {name!r} of {kind.label} {volume!r}", "snapshot", name)


def _build_create(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that takes a snapshot of one volume."""

    @click.command("create", cls=StoreCommand, epilog=example(f"{command} create photos@monday"))
    @snapshot_argument
    @exist_ok_option
    def run(target: str, exist_ok: bool) -> None:
        """Take a snapshot of a volume.

        The snapshot contains every write that was acknowledged up to that moment, and no later writes.
        """
        volume, name = parse_source("VOLUME", target)
        with settings().open() as store:
            kind, opened = open_volume(store, volume, only_kind)
            snapshot = opened.snapshot(name, exist_ok=exist_ok)
        print_result(
            {kind.field: volume, **snapshot_to_json(snapshot)}, f"Snapshot {volume}@{name} is ready."
        )

    return run


def _build_together(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that snapshots several volumes at the same point in time."""

    @click.command(
        "together", cls=StoreCommand, epilog=example(f"{command} together photos@monday labels@monday")
    )
    @snapshots_argument
    @exist_ok_option
    def run(arguments: tuple[str, ...], exist_ok: bool) -> None:
        """Take snapshots of several volumes at the same point in time.

        The volumes must be of the same kind, and the snapshots must have the same name. Writes pause for a
        few milliseconds.
        """
        volumes, name = _parse_snapshot_set(arguments)
        with settings().open() as store:
            kind = only_kind or _fetch_common_kind(store, volumes)
            snapshots = kind.snapshot_together(store, volumes, name, exist_ok=exist_ok)
        reports = [
            {kind.field: volume, **snapshot_to_json(snapshot)}
            for volume, snapshot in zip(volumes, snapshots, strict=True)
        ]
        addresses = ", ".join(f"{volume}@{name}" for volume in volumes)
        print_result({"snapshots": reports}, f"These snapshots are ready: {addresses}.")

    return run


def _fetch_common_kind(store: blockstore.Store, volumes: Sequence[str]) -> VolumeKindSpec:
    """Return the kind of the volumes. Raise InvalidRequest if their kinds differ."""
    first, _ = open_volume(store, volumes[0])
    for volume in volumes[1:]:
        kind, _ = open_volume(store, volume)
        if kind is not first:
            raise InvalidRequest(
                f"{volumes[0]!r} is a {first.label}, but {volume!r} is a {kind.label}. Take the snapshots of "
                "each kind of volume separately."
            )
    return first


def _build_list(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that lists a volume's snapshots."""

    @click.command("list", cls=StoreCommand, epilog=example(f"{command} list photos"))
    @click.argument("target", metavar="VOLUME[@SNAPSHOT]")
    @click.option(
        "--space",
        is_flag=True,
        help="Calculate the unique sizes of a bucket's snapshots, even if that is slow.",
    )
    def run(target: str, space: bool) -> None:
        """List the snapshots of a volume, oldest first.

        For a bucket, the UNIQUE column shows the size of the data that exists only in that snapshot. Deleting
        the snapshot frees at most that much. With many objects, this size is slow to calculate and is omitted
        unless you pass --space.
        """
        volume, name = parse_source("VOLUME", target) if "@" in target else (target, "")
        progress = ProgressLine("compared", 0, 0)
        with settings().open() as store:
            kind, opened = open_volume(store, volume, only_kind)
            if space and not kind.has_unique_sizes:
                raise InvalidRequest(f"--space applies only to buckets, and {volume!r} is a {kind.label}.")
            existing: Sequence[Snapshot] = opened.snapshots()
            indexes = [index for index, entry in enumerate(existing) if name in ("", record_of(entry).name)]
            if name and not indexes:
                raise _missing_snapshot_error(kind, volume, name)
            snapshots = [existing[index] for index in indexes]
            unique_sizes: list[int | None] = [None] * len(snapshots)
            bucket = cast("blockstore.Bucket", opened)
            if kind.has_unique_sizes and snapshots and (space or is_cheap_to_measure(bucket, len(snapshots))):
                bucket_snapshots = cast("Sequence[blockstore.Snapshot]", existing)
                unique_sizes = [
                    measure_unique_bytes(bucket, bucket_snapshots, index, progress) for index in indexes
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

    return run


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


def _build_hold(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that protects a snapshot from deletion."""

    @click.command(
        "hold",
        cls=StoreCommand,
        help=(
            "Protect a snapshot from deletion.\n\nNeither the snapshot nor its volume can be deleted "
            "until you release the hold."
        ),
        epilog=example(f"{command} hold photos@monday"),
    )
    @snapshot_argument
    def run(target: str) -> None:
        volume, name = parse_source("VOLUME", target)
        with settings().open() as store:
            kind, opened = open_volume(store, volume, only_kind)
            opened.hold_snapshot(name)
        print_result(
            {kind.field: volume, "name": name, "held": True},
            f"Snapshot {volume}@{name} is now on hold and cannot be deleted.",
        )

    return run


def _build_release(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that releases the hold on a snapshot."""

    @click.command(
        "release",
        cls=StoreCommand,
        help="Release the hold on a snapshot so that it can be deleted.",
        epilog=example(f"{command} release photos@monday"),
    )
    @snapshot_argument
    def run(target: str) -> None:
        volume, name = parse_source("VOLUME", target)
        with settings().open() as store:
            kind, opened = open_volume(store, volume, only_kind)
            opened.release_snapshot(name)
        print_result(
            {kind.field: volume, "name": name, "held": False},
            f"Released the hold on snapshot {volume}@{name}.",
        )

    return run


def _build_delete(only_kind: VolumeKindSpec | None, command: str) -> click.Command:
    """Build the command that deletes snapshots."""

    @click.command(
        "delete",
        cls=StoreCommand,
        help="Delete snapshots.\n\nData that exists only in these snapshots is reclaimed in the background.",
        epilog=example(f"{command} delete photos@monday photos@tuesday --yes"),
    )
    @snapshots_argument
    @click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
    def run(arguments: tuple[str, ...], yes: bool) -> None:
        targets = list(dict.fromkeys(parse_source("VOLUME", argument) for argument in arguments))
        with settings().open() as store:
            volumes = {volume: open_volume(store, volume, only_kind) for volume in dict(targets)}
            frees: dict[tuple[str, str], int] = {}
            for volume, (kind, opened) in volumes.items():
                names = tuple(name for parent, name in targets if parent == volume)
                _check_deletable(kind, opened, volume, names)
                if kind.has_unique_sizes:
                    estimates = _estimate_freed_bytes(cast("blockstore.Bucket", opened), names)
                    frees |= {(volume, name): n_bytes for name, n_bytes in estimates.items()}
            addresses = ", ".join(f"{volume}@{name}" for volume, name in targets)
            description = f"snapshot {addresses} and the data that exists only in it"
            if len(targets) > 1:
                description = f"snapshots {addresses} and the data that exists only in them"
            if len(frees) == len(targets):
                description += f" (up to {format_size(sum(frees.values()))})"
            confirm(f"Delete {description}", yes)
            for volume, name in targets:
                kind, opened = volumes[volume]
                opened.delete_snapshot(name)
                n_bytes = frees.get((volume, name))
                freed = "" if n_bytes is None else f" This frees up to {format_size(n_bytes)}."
                freed_report = {"freed_bytes_max": n_bytes} if kind.has_unique_sizes else {}
                print_result(
                    {kind.field: volume, "deleted": name, **freed_report},
                    f"Deleted snapshot {volume}@{name}.{freed}",
                )

    return run


def _check_deletable(kind: VolumeKindSpec, opened: Volume, volume: str, names: Sequence[str]) -> None:
    """Raise NotFound or SnapshotHeld unless all the snapshots can be deleted."""
    records = {record.name: record for record in map(record_of, opened.snapshots())}
    for name in names:
        if name not in records:
            raise _missing_snapshot_error(kind, volume, name)
        if records[name].held:
            raise SnapshotHeld(f"Snapshot {name!r} of {kind.label} {volume!r}")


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
