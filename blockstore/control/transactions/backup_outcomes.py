"""The transaction that records a report of a backup run. `health/backup_outcomes.py` reads the records."""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL_WITH_BACKUP_OUTCOMES
from blockstore.codec.files.control_record import BackupOutcomeRecord, Transaction
from blockstore.codec.messages import NoteBackupRun
from blockstore.control.health.backup_outcomes import LEASE_SECONDS, find_outcome_record
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, backup_outcome_key
from blockstore.errors import InvalidRequest

UNSCHEDULED_MAX = 64
TEXT_CHARS_MAX = 1_000
REPORTED_STATES = ("running", "succeeded", "failed", "interrupted")


def note_backup_run(views: Views, message: NoteBackupRun, now: float) -> Transaction | None:
    """Build a transaction that records the progress or the end of a run. Return None if nothing changes."""
    if message.state not in REPORTED_STATES:
        raise InvalidRequest(f"{message.state!r} is not a state of a backup run.")
    repository, volumes = message.repository[:TEXT_CHARS_MAX].rstrip("/"), message.volumes[:TEXT_CHARS_MAX]
    record = find_outcome_record(views, repository, volumes, now)
    if views.common_level() < LEVEL_WITH_BACKUP_OUTCOMES or record.run == message.run:
        return None  # A delayed report must not revive a run that has ended.
    if message.state == "running":
        record = replace(record, renewed=now)
    else:
        succeeded = now if message.state == "succeeded" else record.succeeded
        error = message.error[:TEXT_CHARS_MAX]
        record = BackupOutcomeRecord(repository, volumes, message.state, error, now, succeeded, message.run)
    draft = TransactionBuilder(views)
    for obsolete in _list_obsolete(views, record, supersedes=message.state == "succeeded" and not volumes):
        key = backup_outcome_key(obsolete.repository, obsolete.volumes)
        draft.rely_on(key)
        draft.delete(key)
    draft.put(backup_outcome_key(repository, volumes), record)
    return draft.finish(message.request)


def _list_obsolete(views: Views, new: BackupOutcomeRecord, *, supersedes: bool) -> list[BackupOutcomeRecord]:
    """Return the oldest records beyond the limit, and with `supersedes` the repository's other ended runs."""
    kept = {(record.place.rstrip("/"), "") for record in views.backup_schedules()}
    kept.add((new.repository, new.volumes))
    others = sorted(
        (record for record in views.backup_outcomes() if (record.repository, record.volumes) not in kept),
        key=lambda record: -max(record.finished, record.renewed),
    )
    return [
        record
        for index, record in enumerate(others)
        if index >= UNSCHEDULED_MAX - 1
        or (
            supersedes
            and record.repository == new.repository
            and new.finished - record.renewed > LEASE_SECONDS
        )
    ]
