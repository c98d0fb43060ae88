"""A date in the future does not silence `backup-late`."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import NoteBackup, SetBackupSchedule
from blockstore.control.health.checks.schedules import check_backups
from blockstore.control.health.findings import Finding
from blockstore.control.transactions.backups import note_backup, set_backup_schedule
from blockstore.ids import NodeId
from tests.unit.control.test_health_checks import V, five_node_cluster

DAY = 86_400.0


class BackupDateHarness:
    """Times are in days."""

    def __init__(self, scheduled_at: float = 0.5) -> None:
        self.cluster = cluster = five_node_cluster()
        message = SetBackupSchedule(
            "s3://x", "daily=3", "UTC", 0, NodeId(0), "s", (), cluster.requests.next()
        )
        cluster.apply(set_backup_schedule(cluster.views, message, scheduled_at * DAY))

    def note(self, taken: float, now: float | None = None) -> float:
        """Report a backup, and return the date that status shows."""
        cluster = self.cluster
        message = NoteBackup(V, "s3://x", taken * DAY, cluster.requests.next())
        clock = () if now is None else (now * DAY,)
        if transaction := note_backup(cluster.views, message, *clock):
            cluster.apply(transaction)
        return cluster.views.backup(V).taken / DAY

    def is_late(self, now: float) -> bool:
        facts = map(Finding.to_fact, check_backups(self.cluster.views, now * DAY))
        return any((fact.code, fact.subject) == ("backup-late", "v") for fact in facts)


def test_stored_future_date_does_not_silence_the_warning() -> None:
    control = BackupDateHarness()
    control.note(5000)
    assert control.is_late(12)


def test_next_backup_replaces_a_stored_future_date() -> None:
    control = BackupDateHarness()
    control.note(5000, now=5000)
    assert control.note(12, now=12) == 12
    assert not control.is_late(12.5)


def test_future_date_from_another_machine_is_not_stored() -> None:
    assert BackupDateHarness().note(5000, now=12) == 12


@pytest.mark.parametrize("taken", [11, 1])
def test_older_backup_does_not_replace_a_newer_one(taken: float) -> None:
    control = BackupDateHarness()
    control.note(12, now=12)
    assert control.note(taken, now=12.5) == 12


def test_schedule_set_with_the_clock_ahead_still_warns() -> None:
    control = BackupDateHarness(scheduled_at=5000)
    control.note(3)
    assert control.is_late(12)
