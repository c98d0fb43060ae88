"""Health checks for missed scheduled snapshots and for failed or late backups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime

from blockstore.codec.files.control_record import DELETED
from blockstore.codec.messages import BackupOutcome
from blockstore.control.health.backup_outcomes import list_backup_outcomes
from blockstore.control.health.findings import Concern, Finding, HealthCode, Severity
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.state.views import Views
from blockstore.errors import InvalidRequest, kind_words
from blockstore.ids import VolumeId
from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.slots import parse_schedule

SNAPSHOT_MISSED = HealthCode("snapshot-missed", "volume", Concern.BACKUPS)
BACKUP_FAILED = HealthCode("backup-failed", "", Concern.BACKUPS, headline="A backup has failed.")
BACKUP_LATE = HealthCode("backup-late", "volume", Concern.BACKUPS)
BACKUP_UNLOCKED = HealthCode("backup-unlocked", "", Concern.BACKUPS)

NAMED_MAX = 3
FAILED_STATES = ("failed", "interrupted")
ABANDONED_SECONDS = 35 * 86_400
"""A repository that gets no backup for longer than a month counts as abandoned."""


def check_snapshot_schedules(
    views: Views, missed: Iterable[tuple[VolumeId, tuple[float, ...]]]
) -> Iterable[Finding]:
    """Yield a health finding for each volume that missed scheduled snapshots."""
    for volume, slots in missed:
        record, schedule = views.volume(volume), views.schedule(volume)
        if record is None or schedule is None:
            continue
        try:
            zone = parse_schedule(schedule.keep, schedule.zone, schedule.minute).zone
        except InvalidRequest:  # the time zone is installed on the owner's machine but not here
            continue
        times = [datetime.fromtimestamp(slot, zone).strftime("%Y-%m-%d %H:%M") for slot in slots]
        yield SNAPSHOT_MISSED.finding(
            record.name,
            severity="info",
            what=f"{kind_words(record.kind).capitalize()} {record.name!r} is missing a scheduled snapshot "
            f"for {_format_times(times)} ({schedule.zone}).",
            impact="The data cannot be restored to that time. Earlier and later snapshots are not affected.",
            recovery="The next snapshot will be taken on schedule.",
            action="If the cluster was running at that time, check the log of the node that serves the "
            "volume.",
        )


def check_backups(views: Views, now: float) -> Iterable[Finding]:
    """Yield checks for failed backups and for volumes with no backup since the previous scheduled time.

    A stored date in the future comes from a wrong clock and does not count as recent.
    """
    outcomes = {(each.repository, each.volumes): each for each in list_backup_outcomes(views, now)}
    since: float | None = None
    for record in views.backup_schedules():
        outcome = outcomes.pop((record.place.rstrip("/"), ""), None)
        if record.node and views.node(record.node) is None:
            yield BACKUP_FAILED.finding(
                severity="warning",
                what=f"Backups to {record.place} have stopped because node {record.node}, which ran them, "
                "was removed.",
                impact="The store and existing backup versions are not affected.",
                recovery="No backups run until you choose another node.",
                action="Run `blockstore backup schedule` again with a different --node.",
            )
            continue
        if outcome is not None and outcome.state in FAILED_STATES:
            last = views.backup_run(record.place)
            is_retried = last is not None and last.error
            recovery = "The backup is retried within 15 minutes." if is_retried else "The schedule continues."
            yield _describe_failure(outcome, "warning", recovery)
        try:
            schedule = parse_schedule(record.keep, record.zone, record.minute)
        except InvalidRequest:  # the time zone is not installed on this machine
            continue
        previous_slot = next(schedule.previous_slots(now))
        if outcome is not None and outcome.state == "overdue":
            yield _describe_overdue(outcome, is_repeated=max(outcome.finished, record.since) < previous_slot)
        if previous_slot >= record.since or is_in_future(record.since, now):
            since = previous_slot if since is None else max(since, previous_slot)
    if since is not None:
        yield from limit_findings(_check_late_backups(views, since, now))
    for outcome in outcomes.values():  # The exit code has already reported the failure of a manual run.
        if outcome.state in FAILED_STATES and now - outcome.finished < ABANDONED_SECONDS:
            yield _describe_failure(outcome, "info", "No schedule repeats this backup.")


def _describe_failure(outcome: BackupOutcome, severity: Severity, recovery: str) -> Finding:
    volumes = f" of {outcome.volumes}" if outcome.volumes else ""
    problem = "was interrupted." if outcome.state == "interrupted" else f"failed: {outcome.error}"
    code = replace(BACKUP_FAILED, headline=None) if severity == "info" else BACKUP_FAILED
    return code.finding(
        severity=severity,
        what=f"The last backup{volumes} to {outcome.repository} {problem}",
        since=outcome.finished,
        impact="The store and existing backup versions are not affected.",
        recovery="Another run is in progress." if outcome.is_running else recovery,
        action="Fix any reported error, then run `blockstore backup run`.",
    )


def _describe_overdue(outcome: BackupOutcome, *, is_repeated: bool) -> Finding:
    """Describe a missed run. An embedded store that was closed misses one without any fault."""
    return replace(BACKUP_FAILED, headline=None).finding(
        severity="warning" if is_repeated else "info",
        what=f"The scheduled backup to {outcome.repository} has not started.",
        since=outcome.finished,
        impact="The repository lacks recent changes.",
        recovery="The backup starts when its node is running, or when an embedded store stays open.",
        action="Check the node that `blockstore schedule show` names.",
    )


def check_backup_locks(views: Views, now: float) -> Iterable[Finding]:
    """Yield a health finding for each repository whose locks the last backup could not extend."""
    for record in views.backup_lock_problems():
        if now - record.reported < ABANDONED_SECONDS:
            yield BACKUP_UNLOCKED.finding(
                severity="warning",
                what=record.problem,
                since=record.reported,
                impact="When the existing locks end, a stolen access key can destroy the backups.",
                recovery="The next backup tries again.",
                action="Check the bucket's default retention and the access key's permissions, then run "
                "`blockstore backup run`.",
            )


def _check_late_backups(views: Views, since: float, now: float) -> Iterable[Finding]:
    """Yield a health finding for each volume that existed at `since` and has no backup from then on."""
    backups = {record.volume: record for record in views.backups()}
    for volume in views.volumes():
        newest = backups.get(volume.volume)
        is_too_new = volume.created >= since and not is_in_future(volume.created, now)
        if volume.kind == DELETED or is_too_new:
            continue
        is_misdated = newest is not None and is_in_future(newest.taken, now)
        if newest is None or is_misdated or newest.taken < since:
            problem = "has no backup yet" if newest is None else "has no recent backup"
            if is_misdated:
                problem = "has a backup dated in the future, so its age is unknown"
            yield BACKUP_LATE.finding(
                volume.name,
                severity="warning",
                what=f"{kind_words(volume.kind).capitalize()} {volume.name!r} {problem}.",
                since=0.0 if newest is None or is_misdated else newest.taken,
                impact="Changes since the latest backup version exist only in this cluster.",
                recovery="The volume is backed up as soon as the backup repository is reachable.",
                action="Check `blockstore schedule show` and the log of the node that runs the backups.",
            )


def _format_times(times: Sequence[str]) -> str:
    """Join the times into a phrase, or give their count and range if there are many."""
    if len(times) > NAMED_MAX:
        return f"each of {len(times)} times from {times[0]} to {times[-1]}"
    return " and ".join(", ".join(times).rsplit(", ", 1))
