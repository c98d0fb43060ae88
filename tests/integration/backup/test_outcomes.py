"""The exit codes of backup commands that do only part of their work, and the outcomes in the status."""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time

import pytest

import blockstore
from blockstore.backup import job
from blockstore.backup.storage.object_lock import LockResult
from blockstore.backup.writing import run_report, store_backup
from blockstore.control.health import backup_outcomes
from blockstore.errors import PermissionDenied, Unavailable
from blockstore_cli import output
from tests.integration.backup.test_rebuild_coverage import command, site
from tests.support.backup.fixtures import SECRET, damage
from tests.support.calendar_days import days
from tests.support.waiting import wait_until

__all__ = ["command", "days", "site"]

KILLED_RUN = """
import os, sys, blockstore
from blockstore.backup.writing.run import BackupRun
execute, runs = BackupRun.execute, []
def execute_once(run):
    runs.append(run)
    return execute(run) if len(runs) == 1 else os._exit(9)
BackupRun.execute = execute_once
blockstore.open(sys.argv[1]).backup(sys.argv[2], key=sys.argv[3])
"""


def read_states(site):
    report = site.command("cluster", "status", "--json", "--store", site.directory / "old").json()
    return {each["volumes"]: each["state"] for each in report.get("backups", ())}


def fail(*_):
    raise Unavailable("No owner responds.")


def test_refused_run_leaves_no_outcome_and_paths_are_absolute(site, monkeypatch):
    site.back_up("typo", a=b"1", code=66)
    assert read_states(site) == {}
    monkeypatch.chdir(site.directory)
    with blockstore.open("old") as store:
        store.backup("repository/", key=SECRET)
        assert [(each.repository, each.state) for each in store.status().backup_outcomes] == [
            (str(site.path), "succeeded")
        ]
    assert "succeeded" in site.command("cluster", "status", "--store", "old").out


def test_run_that_skipped_data_has_failed(site, monkeypatch):
    execute = store_backup.BackupRun.execute

    def lose_one(run):
        result = execute(run)
        result.unread[b"x"], result.names = "It is damaged.", {b"x": "x"}
        return result

    with monkeypatch.context() as patch:
        patch.setattr(store_backup.BackupRun, "execute", lose_one)
        site.back_up(a=b"1", b=b"2", code=74)
    site.back_up("a")
    assert read_states(site) == {"": "failed", "a": "succeeded"}
    site.back_up()
    assert read_states(site) == {"": "succeeded"}


def test_killed_run_is_interrupted(site, monkeypatch):
    site.back_up(a=b"1", b=b"2")
    arguments = [site.directory / "old", site.path, SECRET]
    assert subprocess.run([sys.executable, "-c", KILLED_RUN, *arguments], check=False).returncode == 9
    monkeypatch.setattr(backup_outcomes, "LEASE_SECONDS", 0.0)
    assert read_states(site) == {"": "interrupted"}


def test_long_run_keeps_reporting_until_it_is_interrupted(site, monkeypatch):
    site.back_up(a=b"1")
    monkeypatch.setattr(run_report, "BACKUP_RENEW_SECONDS", 0.01)
    with blockstore.open(site.directory / "old") as store:

        def outlast_the_lease(_):
            began = time.time()
            monkeypatch.setattr(backup_outcomes, "LEASE_SECONDS", 0.0)  # `finished` is then the last report.
            wait_until(lambda: store.status().backup_outcomes[0].finished > began)
            raise KeyboardInterrupt

        monkeypatch.setattr(store_backup.BackupRun, "execute", outlast_the_lease)
        with pytest.raises(KeyboardInterrupt):
            store.backup(site.path, key=SECRET)
        monkeypatch.setattr(backup_outcomes, "LEASE_SECONDS", 300.0)
        [outcome] = store.status().backup_outcomes
        assert (outcome.state, outcome.is_running) == ("interrupted", False)
        assert "backup-report" not in {thread.name for thread in threading.enumerate()}


def test_manual_run_clears_the_failure_of_a_schedule(site, monkeypatch):
    monkeypatch.setattr("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", 0.1)
    with blockstore.open(site.directory / "old") as store:
        store.create_bucket("a")
        store.set_backup_schedule(str(site.path), "monthly=2", "wrong secret")
        wait_until(lambda: store.backup_schedules()[0].error)
        assert ([each.state for each in store.status().backup_outcomes], store.status().severity) == (
            ["failed"],
            1,
        )
        store.backup(site.path, key=SECRET)
        assert (store.status().severity, store.backup_schedules()[0].error) == (0, "")


def test_inconsistent_snapshot_fails_only_a_run_of_named_volumes(site, monkeypatch):
    monkeypatch.setattr(store_backup, "snapshot_volumes", fail)
    site.back_up(a=b"1", b=b"2")
    site.back_up("a", "b", code=75)
    site.back_up("a")
    assert (len(site.version_files("b")), read_states(site)["a, b"]) == (2, "failed")


def test_lock_problem_fails_commands_but_not_the_scheduled_job(site, monkeypatch):
    for module in ("blockstore.backup.writing.store_backup", "blockstore_cli.backup.locks"):
        monkeypatch.setattr(f"{module}.extend_locks", lambda *_, **__: LockResult(problem="Denied."))
    monkeypatch.setattr(store_backup, "snapshot_volumes", fail)
    site.back_up(a=b"1", b=b"2", code=77)
    path = site.directory / "old"
    site.command("backup", "hold", site.path, site.version_files("a")[0].name, code=77)
    job.run_job(job.BackupJob(str(site.path), SECRET, {}, "monthly=2", "UTC", 0, 0.0, str(path), "", ()))
    with blockstore.open(path) as store, pytest.raises(PermissionDenied):
        store.backup(site.path, key=SECRET)
    assert site.command(
        "archive", "create", "b", site.path, "--yes", "--json", "--store", path, code=77
    ).json()


@pytest.mark.parametrize("interval_days", [4, 40])
def test_manual_runs_replace_a_corrupted_pack_within_four_weeks(days, site, interval_days):
    value = random.Random(1).randbytes(50_000)
    site.back_up(a=value)
    [pack] = site.repository.files.list("packs")
    (site.path / pack.name).write_bytes(bytes(pack.size))
    for _ in range(0, 28, interval_days):
        days.advance(interval_days)
        site.back_up()
    site.rebuild()
    assert site.contents() == {"a": value}


def test_verification_shows_progress_at_a_terminal(days, site, monkeypatch):
    site.back_up(a=b"1")
    days.advance(40)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(output, "PROGRESS_SECONDS", 0)
    assert "verified 1" in site.command("backup", "run", site.path, "--store", site.directory / "old").err


def test_listing_with_a_damaged_version_fails(site):
    site.back_up(a=b"1", b=b"2")
    damage(site.version_files("a")[0])
    listed = site.command("backup", "list", site.path, "--json", code=74).json()["versions"]
    assert [each["bucket"] for each in listed] == ["b"]


def test_drill_that_skips_a_volume_fails(site):
    drill = ("backup", "drill", site.path, "--json", "--store", site.directory / "old")
    with blockstore.open(site.directory / "old") as store:
        store.create_bucket("a")
    site.command(*drill, code=66)
    site.back_up(a=b"1", b=b"2")
    with blockstore.open(site.directory / "old") as store:
        [snapshot] = store.bucket("a").snapshots()
        store.bucket("a").release_snapshot(snapshot.name)
        store.bucket("a").delete_snapshot(snapshot.name)
    assert site.command(*drill, code=66).json()["name"] == "b"
