"""Handlers for requests that change schedules or record backups."""

from __future__ import annotations

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    NoteBackup,
    NoteBackupLocks,
    NoteBackupRun,
    Ok,
    SetBackupSchedule,
    SetSchedule,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import audit_event, submit_change
from blockstore.control.transactions import backup_outcomes, backups, snapshot_schedules
from blockstore.runtime.interfaces import IncomingCall


async def set_schedule(context: CallContext, call: IncomingCall, message: SetSchedule) -> Response:
    """Set or remove the snapshot schedule of a volume."""
    now = context.clock.wall()

    def build() -> Transaction | None:
        return snapshot_schedules.set_schedule(context.replica.views, message, now)

    detail = f"snapshot schedule of {message.name!r} was {_describe_rules(message.keep)}"
    event = audit_event(context, call, "schedule", volume=message.name, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        change = f"set to {message.keep}" if message.keep else "removed"
        context.observer.event(
            "schedule", f"The snapshot schedule of {message.name!r} was {change} by {call.peer}."
        )
    return Ok(), ()


async def set_backup_schedule(
    context: CallContext, call: IncomingCall, message: SetBackupSchedule
) -> Response:
    """Set or remove the backup schedule for a repository."""
    now = context.clock.wall()

    def build() -> Transaction | None:
        return backups.set_backup_schedule(context.replica.views, message, now)

    detail = f"backup schedule for {message.place!r} was {_describe_rules(message.keep)}"
    event = audit_event(context, call, "schedule", subject=message.place, detail=detail)
    if await submit_change(context, call, message.request, build, event):
        change = "set" if message.keep else "removed"
        context.observer.event(
            "schedule", f"The backup schedule for {message.place} was {change} by {call.peer}."
        )
    return Ok(), ()


async def note_backup(context: CallContext, call: IncomingCall, message: NoteBackup) -> Response:
    """Record that a repository holds a backup of a volume."""
    now = context.clock.wall()
    await submit_change(
        context, call, message.request, lambda: backups.note_backup(context.replica.views, message, now)
    )
    return Ok(), ()


async def note_backup_locks(context: CallContext, call: IncomingCall, message: NoteBackupLocks) -> Response:
    """Raise or clear the warning about a repository's locks."""
    now = context.clock.wall()
    await submit_change(
        context, call, message.request, lambda: backups.note_backup_locks(context.replica.views, message, now)
    )
    return Ok(), ()


async def note_backup_run(context: CallContext, call: IncomingCall, message: NoteBackupRun) -> Response:
    """Record that a backup run is in progress, or how it ended."""
    now = context.clock.wall()

    def build() -> Transaction | None:
        return backup_outcomes.note_backup_run(context.replica.views, message, now)

    await submit_change(context, call, message.request, build)
    return Ok(), ()


def _describe_rules(keep: str) -> str:
    return f"set to {keep!r}" if keep else "removed"
