"""Control plane transactions for backup schedules and for the time of each volume's latest backup.

This module performs no I/O. `daemon/schedulers/backups.py` runs the backups.
"""

from __future__ import annotations

import math

from blockstore.codec.files.control_record import (
    BackupLocksRecord,
    BackupRecord,
    BackupScheduleRecord,
    Transaction,
)
from blockstore.codec.messages import (
    BackupScheduleView,
    BackupView,
    NoteBackup,
    NoteBackupLocks,
    SetBackupSchedule,
)
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import (
    Views,
    backup_key,
    backup_locks_key,
    backup_outcome_key,
    backup_run_key,
    node_key,
    repository_key,
    volume_key,
)
from blockstore.errors import InvalidRequest, NotFound
from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.slots import parse_schedule

REPOSITORIES_MAX = 16
LOCATION_CHARS_MAX = 1_000
SECRET_CHARS_MAX = 4_000
VARIABLES_MAX = 16
PROBLEM_CHARS_MAX = 1_000


def set_backup_schedule(views: Views, message: SetBackupSchedule, now: float) -> Transaction | None:
    """Build a transaction that sets or removes a backup schedule. Return None if nothing changes."""
    existing, key = views.backup_schedule(message.place), repository_key(message.place)
    draft = TransactionBuilder(views)
    if not message.keep:
        if existing is None:
            return None
        draft.rely_on(key)
        draft.delete(key)
        draft.delete(backup_run_key(message.place))
        draft.delete(backup_outcome_key(message.place.rstrip("/"), ""))
        draft.delete(backup_locks_key(message.place.rstrip("/")))
        return draft.finish(message.request)
    parse_schedule(message.keep, message.zone, message.minute)
    if existing is None and len(views.backup_schedules()) >= REPOSITORIES_MAX:
        raise InvalidRequest(f"Cannot schedule backups to more than {REPOSITORIES_MAX} repositories.")
    variables = [text for pair in message.environment for text in pair]
    if (
        not 0 < len(message.place) <= LOCATION_CHARS_MAX
        or not 0 < len(message.secret) <= SECRET_CHARS_MAX
        or len(variables) > 2 * VARIABLES_MAX
        or any(len(text) > SECRET_CHARS_MAX or "\0" in text for text in variables)
    ):
        raise InvalidRequest(
            "Cannot save the backup schedule because a setting is empty, too long or invalid. The "
            f"repository location must have 1 to {LOCATION_CHARS_MAX:,} characters. The schedule can store "
            f"up to {VARIABLES_MAX} environment variables. The repository key and each variable can have up "
            f"to {SECRET_CHARS_MAX:,} characters."
        )
    if message.node:
        if views.node(message.node) is None:
            raise NotFound(f"node {message.node}", "node", str(message.node))
        draft.rely_on(node_key(message.node))
    record = BackupScheduleRecord(
        message.place, message.keep, message.zone, message.minute, now, message.node, message.secret,
        message.environment,
    )  # fmt: skip
    draft.put(key, record)
    return draft.finish(message.request)


def note_backup(views: Views, message: NoteBackup, now: float = math.inf) -> Transaction | None:
    """Build a transaction that records a backup. Return None if a newer one exists or the volume is gone.

    A date in the future is stored as `now`. A future date that is already stored is replaced by any backup.
    """
    existing = views.backup(message.volume)
    taken = now if is_in_future(message.taken, now) else message.taken
    is_older = existing is not None and existing.taken >= taken and not is_in_future(existing.taken, now)
    if is_older or views.volume(message.volume) is None:
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(volume_key(message.volume))
    draft.put(
        backup_key(message.volume),
        BackupRecord(message.volume, message.place[:LOCATION_CHARS_MAX], taken),
    )
    return draft.finish(message.request)


def note_backup_locks(views: Views, message: NoteBackupLocks, now: float) -> Transaction | None:
    """Build a transaction that stores or clears a repository's problem. Only the newest ones are kept."""
    repository, records = message.repository[:LOCATION_CHARS_MAX], views.backup_lock_problems()
    others = [record for record in records if record.repository != repository]
    if not message.problem and len(others) == len(records):
        return None
    draft, key = TransactionBuilder(views), backup_locks_key(repository)
    draft.rely_on(key)
    if not message.problem:
        draft.delete(key)
        return draft.finish(message.request)
    for record in sorted(others, key=lambda record: -record.reported)[REPOSITORIES_MAX - 1 :]:
        draft.delete(backup_locks_key(record.repository))
    draft.put(key, BackupLocksRecord(repository, message.problem[:PROBLEM_CHARS_MAX], now))
    return draft.finish(message.request)


def backup_views(views: Views) -> tuple[BackupView, ...]:
    """Return the repository and time of the latest backup of each existing volume."""
    names = {volume.volume: volume.name for volume in views.volumes()}
    records = [record for record in views.backups() if record.volume in names]
    return tuple(BackupView(names[record.volume], record.place, record.taken) for record in records)


def backup_schedule_views(views: Views) -> tuple[BackupScheduleView, ...]:
    """Return each backup schedule with the finish time and error of its last run."""
    schedules: list[BackupScheduleView] = []
    for record in views.backup_schedules():
        last = views.backup_run(record.place)
        finished, error = (0.0, "") if last is None else (last.finished, last.error)
        outcome = views.backup_outcome(record.place.rstrip("/"), "")
        if outcome is not None and outcome.state == "succeeded":
            error = ""
        schedules.append(
            BackupScheduleView(
                record.place,
                record.keep,
                record.zone,
                record.minute,
                record.since,
                record.node,
                finished,
                error,
            )
        )
    return tuple(schedules)
