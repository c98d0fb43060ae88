"""The outcome of the last backup run to each repository, which status, metrics and the web UI all show.

A run reports when it starts, every minute while it runs, and when it ends. A run that stops
reporting was interrupted. Manual and scheduled runs of all volumes share one record, so the later one counts.
A run of named volumes has a record of its own, and cannot hide the failure of other volumes.

This module performs no I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL_WITH_BACKUP_OUTCOMES
from blockstore.codec.files.control_record import BackupOutcomeRecord, BackupScheduleRecord
from blockstore.codec.messages import BackupOutcome
from blockstore.config import BACKUP_RENEW_SECONDS
from blockstore.control.state.views import Views
from blockstore.errors import InvalidRequest
from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.slots import parse_schedule

LEASE_SECONDS = 5 * BACKUP_RENEW_SECONDS
START_SECONDS = 300.0
"""A scheduled run that has not started after this long is overdue."""


def list_backup_outcomes(views: Views, now: float) -> tuple[BackupOutcome, ...]:
    """Return the outcome of each schedule and of each recorded run, sorted by repository."""
    schedules = {(record.place.rstrip("/"), ""): record for record in views.backup_schedules()}
    recorded = {(record.repository, record.volumes) for record in views.backup_outcomes()}
    lock_problems = {record.repository: record.problem for record in views.backup_lock_problems()}
    outcomes: list[BackupOutcome] = []
    for repository, volumes in sorted(recorded.union(schedules)):
        record, schedule = (
            find_outcome_record(views, repository, volumes, now),
            schedules.get((repository, volumes)),
        )
        state, error = record.state, record.error
        if state in ("none", "succeeded"):
            if (
                schedule
                and views.common_level() >= LEVEL_WITH_BACKUP_OUTCOMES
                and _is_overdue(schedule, record, now)
            ):
                state = "overdue"
            elif state == "succeeded" and repository in lock_problems:
                state, error = "unlocked", lock_problems[repository]
        outcomes.append(
            BackupOutcome(
                repository, volumes, state, error, record.finished, record.succeeded, bool(record.renewed)
            )
        )
    return tuple(outcomes)


def find_outcome_record(views: Views, repository: str, volumes: str, now: float) -> BackupOutcomeRecord:
    """Return the record as of `now`, in which a run that has stopped reporting is interrupted."""
    record = views.backup_outcome(repository, volumes)
    if record is None:
        # Below the feature level, only the scheduler's own record describes the last run.
        last = None if volumes else views.backup_run(repository) or views.backup_run(f"{repository}/")
        if last is None:
            return BackupOutcomeRecord(repository, volumes, "none", "", 0.0, 0.0)
        state, succeeded = ("failed", 0.0) if last.error else ("succeeded", last.finished)
        return BackupOutcomeRecord(repository, volumes, state, last.error, last.finished, succeeded)
    if record.renewed and abs(now - record.renewed) > LEASE_SECONDS:
        return replace(record, state="interrupted", error="", finished=record.renewed, renewed=0.0)
    return record


def _is_overdue(schedule: BackupScheduleRecord, record: BackupOutcomeRecord, now: float) -> bool:
    if record.renewed or 0 <= now - schedule.since < START_SECONDS:
        return False
    try:
        slot = parse_schedule(schedule.keep, schedule.zone, schedule.minute).slot(now - START_SECONDS)
    except InvalidRequest:  # The time zone is not installed on this machine.
        return False
    return record.finished < slot or is_in_future(record.finished, now)
