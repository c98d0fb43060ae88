"""What the daily job does with one bucket of an embedded store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.client.session import VolumeSession
from blockstore.errors import Unavailable
from blockstore.expiry import control_requests
from blockstore.expiry import job as expiry_job
from tests.support import volume_pair
from tests.support.calendar_days import Days, days

__all__ = ["days"]


class JobHarness:
    """A bucket with one object that falls due in a few days."""

    def __init__(self, store: blockstore.Store) -> None:
        self.store, self.bucket = store, store.create_bucket("logs")
        self.volume = store.status().volumes[0].volume
        self.bucket.put("a", b"12")
        self.bucket.set_rules([blockstore.Expiry(days=1)])

    def call(self, function, *args):
        return self.store._bridge.run(
            lambda opened: function(VolumeSession(opened._cluster, "logs", "bucket", self.volume), *args, 30)
        )

    def visit(self):
        """Let the job visit the bucket, and return its state afterwards."""
        self.store._bridge.run(lambda opened: expiry_job.visit_bucket(opened, "logs", self.volume))
        return self.call(control_requests.fetch_expiry_state)

    def codes(self) -> list[str]:
        return [fact.code for fact in self.store.status().facts if fact.code.startswith("expiry-")]


@pytest.fixture
def job(days: Days, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[JobHarness]:
    monkeypatch.setattr("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", 3_600.0)
    with blockstore.open(tmp_path / "store") as store:
        yield JobHarness(store)


def test_a_bucket_gets_one_pass_per_day(job: JobHarness, days: Days) -> None:
    assert job.visit().last_run is None
    days.advance(4)
    assert job.codes() == ["expiry-late"]
    state = job.visit()
    assert (state.last_run.n_objects, state.last_run.n_bytes, job.codes()) == (1, 2, [])
    assert job.visit() == state


def test_rules_with_another_digest_delete_nothing(job: JobHarness, days: Days) -> None:
    job.call(control_requests.confirm, b"the digest of earlier rules")
    days.advance(4)
    job.visit()
    assert (job.bucket.get("a"), job.codes()) == (b"12", ["expiry-unconfirmed"])
    job.bucket.confirm_rules()
    assert job.codes() == []
    days.advance(1)
    assert job.visit().last_run.n_objects == 1


def test_record_stays_until_the_undo_snapshots_are_gone(job: JobHarness, days: Days) -> None:
    days.advance(4.4)
    job.visit()
    job.bucket.set_rules([])
    days.advance(0.5)
    assert job.visit() is not None
    assert (len(job.bucket.snapshots()), job.codes()) == (1, [])
    days.advance(1)
    assert job.visit() is None
    assert not job.bucket.snapshots()


def test_a_failed_pass_is_reported(job: JobHarness, days: Days, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*args: object) -> None:
        raise Unavailable("The owner did not respond.")

    monkeypatch.setattr(expiry_job, "run_pass", fail)
    days.advance(4)
    assert "did not respond" in job.visit().last_run.error
    assert job.codes() == ["expiry-failed"]


def test_a_new_bucket_of_the_same_name_is_not_touched(job: JobHarness, days: Days) -> None:
    job.store.delete_bucket("logs")
    bucket = job.store.create_bucket("logs")
    bucket.put("a", b"3")
    days.advance(4)
    assert (job.visit(), bucket.get("a"), job.codes()) == (None, b"3", [])


def test_a_demoted_bucket_is_left_alone_without_a_warning(job: JobHarness, days: Days) -> None:
    days.advance(4)
    job.store._bridge.run(lambda opened: volume_pair.demote(opened, "logs"))
    assert (job.visit().last_run.n_objects, job.codes()) == (0, [])
    assert job.bucket.get("a") == b"12"


def test_a_mirror_expires_nothing_until_it_is_promoted(job: JobHarness, days: Days, tmp_path: Path) -> None:
    job.store.delete_bucket("logs")
    job.store.create_bucket("source").put("a", b"12")
    for step in (volume_pair.create_mirror, volume_pair.copy):
        volume_pair.run(tmp_path / "store", step, "source", "logs")
    mirror = job.store.bucket("logs")
    mirror.set_rules([blockstore.Expiry(days=1)])
    [job.volume] = [view.volume for view in job.store.status().volumes if view.name == "logs"]
    snapshots = [snapshot.name for snapshot in mirror.snapshots()]

    days.advance(4)
    run = job.visit().last_run
    assert (run.n_objects, bool(run.error), job.codes()) == (0, False, [])
    assert (mirror.get("a"), [snapshot.name for snapshot in mirror.snapshots()]) == (b"12", snapshots)

    volume_pair.run(tmp_path / "store", volume_pair.switch_over, "source", "logs")
    days.advance(4)
    assert job.visit().last_run.n_objects == 1
