"""`blockstore schedule`: snapshot schedules and retention rules."""

from __future__ import annotations

import time
from typing import NamedTuple

import click

import blockstore
from blockstore.api.internal import snapshot_record_of
from blockstore.errors import InvalidRequest, NotFound
from blockstore.formatting import format_time_of_day
from blockstore.schedules.normalization import normalize_rules, normalize_zone
from blockstore.schedules.retention_forecast import RetentionForecast, forecast_retention
from blockstore.schedules.slots import FALLBACK_ZONE, Schedule, local_zone, parse_schedule, parse_time
from blockstore_cli.output import confirm, format_table, print_line, print_notice, print_result
from blockstore_cli.settings import CommandGroup, example, settings
from blockstore_cli.timestamps import format_timestamp

FIRST_SNAPSHOT_SECONDS, POLL_SECONDS = 5.0, 0.02

FREQUENCY_TEXTS = {
    "hourly": "every hour",
    "daily": "every day",
    "weekly": "every Monday",
    "monthly": "on the first day of every month",
    "yearly": "every January 1",
}


@click.group(cls=CommandGroup)
def schedule() -> None:
    """Manage snapshot schedules and their retention rules."""


@schedule.command(
    "set",
    epilog=example(
        "blockstore schedule set photos hourly=24 daily=14 weekly=8",
        "blockstore schedule set vm daily=7 monthly=12 --at 02:30 --time-zone Europe/Berlin",
    ),
)
@click.argument("name")
@click.argument("rules", metavar="RULE=N...", nargs=-1, required=True)
@click.option(
    "--at",
    default="00:00",
    show_default=True,
    help="Take snapshots at this time of day. Hourly snapshots are taken at this minute of every hour.",
)
@click.option(
    "--time-zone",
    "zone",
    default="",
    help="Use this time zone, such as Europe/Berlin. Defaults to this machine's time zone.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before deleting snapshots.")
def set_schedule(name: str, rules: tuple[str, ...], at: str, zone: str, yes: bool) -> None:
    """Set the snapshot schedule of a volume.

    RULE is hourly, daily, weekly, monthly, yearly or last. The rule with the shortest period determines how
    often snapshots are taken. N is the number of snapshots that the rule retains. For example, `daily=14`
    retains 14 daily snapshots, each the first of its day, and `last=5` retains the five newest snapshots.

    Scheduled snapshots that no rule retains are deleted. The schedule never deletes snapshots that you took
    manually or that are on hold.
    """
    keep, zone = (
        normalize_rules(" ".join(rules).replace(",", " ")),
        normalize_zone(zone) or choose_default_zone(),
    )
    new_schedule = parse_schedule(keep, zone, parse_time(at))
    with settings().open() as store:
        scheduled = _fetch_scheduled_snapshots(store, name)
        expiring = [
            snapshot
            for snapshot, decision in scheduled.decide_retention(new_schedule)
            if not decision.reasons and not snapshot.held
        ]
        if expiring:
            examples = ", ".join(snapshot.name for snapshot in expiring[:3]) + (
                ", …" if len(expiring) > 3 else ""
            )
            confirm(
                f"The new rules do not retain {len(expiring):,} of the snapshots of {name} ({examples}). "
                "Delete them",
                yes,
            )
        store.set_schedule(name, keep, at=at, zone=zone)
        first = _wait_for_first_snapshot(store, name, new_schedule, {snapshot.name for snapshot in expiring})
    next_due = new_schedule.next_slot(time.time())
    print_result(
        {
            "name": name, "keep": keep, "zone": zone, "at": format_time_of_day(new_schedule.minute),
            "snapshot": first, "next": next_due,
        },
        (f"Snapshot {name}@{first} is ready. A new snapshot" if first else f"A snapshot of {name}")
        + (
f" will be taken {describe_frequency(new_schedule)}. The next one is due at "
f"{format_timestamp(next_due)} local time."
),
    )  # fmt: skip


def _wait_for_first_snapshot(
    store: blockstore.Store, name: str, schedule: Schedule, expiring: set[str]
) -> str:
    """Wait until the current slot has a snapshot and those in `expiring` are deleted.

    Return the snapshot's name, or "" after `INITIAL_DELAY_SECONDS`.
    """
    deadline = time.monotonic() + FIRST_SNAPSHOT_SECONDS
    while time.monotonic() < deadline:
        slot, snapshots = schedule.slot(time.time()), _fetch_scheduled_snapshots(store, name).snapshots
        if (
            snapshots
            and snapshots[-1].created >= slot
            and expiring.isdisjoint(snapshot.name for snapshot in snapshots)
        ):
            return snapshots[-1].name
        time.sleep(POLL_SECONDS)
    return ""


@schedule.command(
    "show", epilog=example("blockstore schedule show", "blockstore schedule show photos --dry-run")
)
@click.argument("name", required=False, default="")
@click.option(
    "--dry-run",
    "preview",
    is_flag=True,
    help="Show why each snapshot is retained and when it will be deleted. Requires NAME.",
)
def show(name: str, preview: bool) -> None:
    """Show all schedules, or the schedule of one volume."""
    if preview and not name:
        raise InvalidRequest("--dry-run requires the name of a volume.")
    with settings().open() as store:
        views = [entry for entry in store.schedules() if name in ("", entry.name)]
        backups = [] if name else store.backup_schedules()
        if name and not views:
            _fetch_scheduled_snapshots(store, name)  # Raises NotFound if the volume itself does not exist.
            error = NotFound(f"schedule for {name!r}", "schedule", name)
            error.next_step = "Create one with `blockstore schedule set`."
            raise error
        scheduled = _fetch_scheduled_snapshots(store, name) if preview else None
    rows: list[tuple[str, str, str, str]] = []
    for entry in views:
        parsed = parse_schedule(entry.keep, entry.zone, entry.minute)
        next_due = parsed.next_slot(time.time())
        report = {
            "name": entry.name, "kind": entry.kind, "keep": entry.keep, "zone": entry.zone,
            "at": format_time_of_day(entry.minute), "since": entry.since, "next": next_due,
        }  # fmt: skip
        if scheduled is not None:
            report["snapshots"] = [
                {
                    "name": snapshot.name, "created": snapshot.created, "held": snapshot.held,
                    "kept": list(decision.reasons), "until": None if snapshot.held else decision.expires_at,
                }
                for snapshot, decision in scheduled.decide_retention(parsed)
            ]  # fmt: skip
        print_result(report)
        rows.append((entry.name, entry.keep, describe_frequency(parsed), format_timestamp(next_due)))
    for repository in backups:
        rows.append(_backup_row(repository))
    if settings().json:
        return
    print_line(
        format_table(("NAME", "RETENTION", "FREQUENCY", "NEXT"), rows) if rows else "There are no schedules."
    )
    if not local_zone() and FALLBACK_ZONE in {entry.zone for entry in views} | {
        entry.zone for entry in backups
    }:
        print_notice(
            f"Some schedules use {FALLBACK_ZONE}, which is not this machine's time zone. {_UNKNOWN_ZONE_HINT}"
        )
    if scheduled is not None:
        lines = [
            (
                entry.name,
                format_timestamp(entry.created),
                ", ".join(decision.reasons) or "-",
                "held" if entry.held else format_timestamp(decision.expires_at),
            )
            for entry, decision in scheduled.decide_retention(parsed)
        ]
        print_line(
            "\n"
            + (
                format_table(("SNAPSHOT", "TAKEN", "RETAINED BY", "UNTIL"), lines)
                or "The schedule has not taken any snapshots yet."
            )
        )


def _backup_row(view: blockstore.BackupScheduleView) -> tuple[str, str, str, str]:
    """Print the JSON report of a backup schedule and return its table row."""
    parsed = parse_schedule(view.keep, view.zone, view.minute)
    next_due = parsed.next_slot(time.time())
    print_result({
        "repository": view.place, "keep": view.keep, "zone": view.zone, "at": format_time_of_day(view.minute),
        "since": view.since, "next": next_due, "node": view.node, "finished": view.finished,
        "error": view.error,
    })  # fmt: skip
    name = f"{view.place} (node {view.node})" if view.node else view.place
    return name, view.keep, describe_frequency(parsed), format_timestamp(next_due)


@schedule.command("remove", epilog=example("blockstore schedule remove photos"))
@click.argument("name")
def remove(name: str) -> None:
    """Remove the snapshot schedule of a volume.

    Existing snapshots remain until you delete them.
    """
    with settings().open() as store:
        scheduled = _fetch_scheduled_snapshots(store, name)
        if name not in [view.name for view in store.schedules()]:
            raise NotFound(f"schedule for {name!r}", "schedule", name)
        store.remove_schedule(name)
    n = len(scheduled.snapshots)
    remainder = f" {n:,} scheduled snapshot{' remains' if n == 1 else 's remain'}." if n else ""
    print_result({"name": name, "left": n}, f"Removed the schedule of {name}.{remainder}")


class _Snapshot(NamedTuple):
    name: str
    created: float
    held: bool


class _ScheduledSnapshots(NamedTuple):
    """The scheduled snapshots of a volume, oldest first."""

    snapshots: list[_Snapshot]

    def decide_retention(self, schedule: Schedule) -> list[tuple[_Snapshot, RetentionForecast]]:
        """Pair each snapshot with its retention decision under `schedule`."""
        decisions = forecast_retention(
            [snapshot.created for snapshot in self.snapshots], schedule, time.time()
        )
        return list(zip(self.snapshots, decisions, strict=True))


def _fetch_scheduled_snapshots(store: blockstore.Store, name: str) -> _ScheduledSnapshots:
    """Fetch the snapshots that a schedule created for the named volume of any kind."""
    if name in [entry.name for entry in store.block_devices()]:
        devices = store.block_device(name).snapshots()
        return _ScheduledSnapshots(
            [_Snapshot(entry.name, entry.created, entry.held) for entry in devices if entry.scheduled]
        )
    if name in [entry.name for entry in store.file_trees()]:
        records = [
            entry for entry in map(snapshot_record_of, store.file_tree(name).snapshots()) if entry is not None
        ]
        return _ScheduledSnapshots(
            [_Snapshot(entry.name, entry.created, entry.held) for entry in records if entry.scheduled]
        )
    snapshots = store.bucket(name).snapshots()
    return _ScheduledSnapshots(
        [_Snapshot(entry.name, entry.created, entry.held) for entry in snapshots if entry.scheduled]
    )


_UNKNOWN_ZONE_HINT = (
    "The name of the local time zone could not be determined. Specify it, as in --time-zone Europe/Berlin."
)


def choose_default_zone() -> str:
    """Return the local time zone's name. If it is unknown, print a warning and return the fallback zone."""
    if zone := local_zone():
        return zone
    print_notice(
        f"The schedule uses {FALLBACK_ZONE}, which is not this machine's time zone. {_UNKNOWN_ZONE_HINT}"
    )
    return FALLBACK_ZONE


def describe_frequency(schedule: Schedule) -> str:
    """Describe when the schedule runs. The time zone is named only if it is not the local one."""
    zone = "" if str(schedule.zone) == local_zone() else f" ({schedule.zone})"
    if schedule.unit == "hourly":
        return f"every hour at minute {schedule.minute % 60}{zone}"
    return f"{FREQUENCY_TEXTS[schedule.unit]} at {format_time_of_day(schedule.minute)}{zone}"
