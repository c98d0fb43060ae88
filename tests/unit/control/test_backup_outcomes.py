"""The recorded outcome of backup runs, in the status, its health checks and the metrics."""

from __future__ import annotations

import pytest

from blockstore.codec.feature_level import LEVEL_WITH_BACKUP_OUTCOMES
from blockstore.codec.files.control_record import BackupRunRecord
from blockstore.codec.messages import NoteBackupLocks, NoteBackupRun, SetBackupSchedule, Status
from blockstore.control.health.backup_outcomes import LEASE_SECONDS, list_backup_outcomes
from blockstore.control.health.checks.schedules import check_backups
from blockstore.control.metrics import backup_metrics, health_metrics
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import backup_run_key
from blockstore.control.transactions import backup_outcomes, backups
from blockstore.control.transactions.backup_outcomes import UNSCHEDULED_MAX
from blockstore.errors import InvalidRequest
from tests.unit.control.test_health_checks import five_node_cluster

DAY = 86_400.0
NOON = 10.5 * DAY


class Runs:
    def __init__(self) -> None:
        self.cluster = five_node_cluster()
        self.views, self.request = self.cluster.views, self.cluster.requests.next

    def schedule(self, keep="daily=3", place="s3://x/"):
        message = SetBackupSchedule(place, keep, "UTC", 0, 0, "secret", (), self.request())
        self.cluster.apply(backups.set_backup_schedule(self.views, message, NOON))

    def note(self, run, state, now=NOON, *, volumes="", repository="s3://x"):
        message = NoteBackupRun(
            repository, volumes, run, state, "No room." * (state == "failed"), self.request()
        )
        if change := backup_outcomes.note_backup_run(self.views, message, now):
            self.cluster.apply(change)

    def outcomes(self, now=NOON):
        return list_backup_outcomes(self.views, now)

    def states(self, now=NOON):
        return [each.state + "+running" * each.is_running for each in self.outcomes(now)]

    def findings(self, now=NOON):
        return [each for each in check_backups(self.views, now) if each.code.name == "backup-failed"]

    def severities(self, now=NOON):
        return [each.severity for each in self.findings(now)]


@pytest.fixture
def runs():
    return Runs()


def test_run_that_stops_reporting_is_interrupted_until_another_succeeds(runs):
    runs.note(1, "succeeded", NOON - 9)
    runs.note(2, "running")
    later = NOON + LEASE_SECONDS + 1
    assert (runs.states(later - 2), runs.severities(later - 2)) == (["succeeded+running"], [])
    assert (runs.states(later), runs.severities(later)) == (["interrupted"], ["info"])
    assert (runs.outcomes(later)[0].succeeded, runs.severities(later + 36 * DAY)) == (NOON - 9, [])
    runs.note(3, "running", later)
    assert runs.states(later) == ["interrupted+running"]
    runs.note(3, "succeeded", later)
    runs.note(3, "running", later)  # This report was delayed.
    assert (runs.states(later + DAY), runs.severities(later + DAY)) == (["succeeded"], [])


def test_schedule_whose_run_does_not_start_is_overdue(runs):
    runs.schedule()
    assert (runs.states(NOON + 10), runs.states(NOON + 600)) == (["none"], ["overdue"])
    runs.note(1, "succeeded", NOON + 700)
    assert runs.states(11 * DAY + 10) == ["succeeded"]
    assert (runs.states(11.1 * DAY), runs.severities(11.1 * DAY)) == (["overdue"], ["info"])
    assert runs.severities(12.1 * DAY) == ["warning"]
    runs.note(2, "running", 12.1 * DAY)
    assert (runs.states(12.1 * DAY), runs.severities(12.1 * DAY)) == (["succeeded+running"], [])


def test_only_a_run_of_all_volumes_clears_the_failure_of_a_schedule(runs):
    runs.schedule()
    draft = TransactionBuilder(runs.views)  # This is all that a node of release 0.6.0 has recorded.
    draft.put(backup_run_key("s3://x/"), BackupRunRecord("s3://x/", 10 * DAY, NOON, "No room."))
    runs.cluster.apply(draft.finish(runs.request()))
    runs.note(1, "succeeded", volumes="v")
    runs.note(2, "failed", volumes="w")
    runs.note(3, "succeeded", repository="s3://y")
    runs.note(4, "running")
    assert runs.states() == ["failed+running", "succeeded", "failed", "succeeded"]
    assert (runs.severities(), backups.backup_schedule_views(runs.views)[0].error) == (
        ["warning", "info"],
        "No room.",
    )
    runs.note(4, "succeeded")
    assert (runs.states(), runs.severities()) == (["succeeded", "succeeded"], [])
    assert not backups.backup_schedule_views(runs.views)[0].error


def test_removing_a_schedule_removes_its_failure(runs):
    runs.schedule()
    runs.note(1, "failed")
    runs.schedule("")
    assert not runs.outcomes()


def test_run_without_locks_has_not_succeeded(runs):
    runs.note(1, "succeeded")
    runs.cluster.apply(
        backups.note_backup_locks(runs.views, NoteBackupLocks("s3://x", "Denied.", runs.request()), NOON)
    )
    assert [(each.state, each.error) for each in runs.outcomes()] == [("unlocked", "Denied.")]


def test_records_are_bounded_but_schedules_keep_theirs(runs):
    runs.schedule()
    runs.note(1, "failed")
    for number in range(UNSCHEDULED_MAX + 5):
        runs.note(2, "succeeded", NOON + 1 + number, volumes=f"v{number}")
    names = {each.volumes for each in runs.outcomes()}
    assert names == {"", *(f"v{number + 5}" for number in range(UNSCHEDULED_MAX))}
    assert runs.states()[0] == "failed"


def test_nothing_is_recorded_during_an_upgrade_or_for_an_unknown_state(runs, monkeypatch):
    with pytest.raises(InvalidRequest):
        runs.note(1, "fine")
    monkeypatch.setattr(type(runs.views), "common_level", lambda _: LEVEL_WITH_BACKUP_OUTCOMES - 1)
    runs.schedule()
    runs.note(1, "failed")
    assert (runs.views.backup_outcomes(), runs.states(NOON + DAY)) == ((), ["none"])


def test_metrics_have_one_series_for_each_outcome(runs):
    runs.note(1, "succeeded", NOON - 9)
    runs.note(2, "failed")
    runs.note(3, "failed", repository="s3://y")
    facts = tuple(each.to_fact() for each in runs.findings())
    status = Status("c", 1, 1, 1, (), (), facts, "", 0)
    metrics = [*health_metrics(status), *backup_metrics(runs.views, NOON)]
    series = {(name, *sorted(dict(labels).values())): value for name, _, _, value, labels in metrics}
    assert (len(facts), len(series)) == (2, len(metrics))
    assert series["backup_outcome", "", "failed", "s3://x"] == 1
    assert series["backup_last_success_seconds", "", "s3://x"] == NOON - 9
