"""Restores to a time from the versions of objects, and the uniqueness of version IDs."""

from __future__ import annotations

import shlex
from datetime import timedelta

import pytest

from blockstore import Expiry
from blockstore.codec.messages import ChangeKeys, KeyMutation
from blockstore.errors import InvalidRequest, NotFound, QuotaExceeded
from blockstore.objects.versions import reading, rewinding
from tests.support.backup.own_store import select_store, store
from tests.support.command_line import command
from tests.support.object_history import DAY, read_objects, wall

__all__ = ["command", "select_store", "store", "wall"]


@pytest.fixture
def bucket(wall, store, monkeypatch):
    monkeypatch.setattr(rewinding, "BATCH_NAMES", 2)
    monkeypatch.setattr(reading, "PAGE_VERSIONS", 3)
    bucket = store.create_bucket("docs")
    bucket.put("d/old", b"old")
    bucket.set_versioning()
    return bucket


@pytest.fixture
def tuesday(bucket, wall):
    """The time at which the bucket had the objects `TUESDAY`. It has been attacked since."""
    bucket.snapshot("monday")
    for name in ("d/a", "d/b", "d/gone", "other"):
        bucket.put(name, name.encode())
    bucket.delete("d/gone")
    time = wall.mark()
    for name in ("d/a", "d/a", "d/old", "d/gone", "d/note", "other"):
        bucket.put(name, b"bad")
    bucket.delete("d/b")
    return time


TUESDAY = {"a": b"d/a", "b": b"d/b", "old": b"old"}


def rewind(bucket, time, **options):
    return bucket.restore(prefix="d/", at=time, from_versions=True, **options)


def test_time_selects_the_versions_instead_of_an_older_snapshot(bucket, tuesday):
    assert bucket.restore(prefix="d/", at=tuesday, from_versions=False, dry_run=True).snapshot == "monday"
    assert bucket.restore_missing(prefix="d/", at=tuesday).added == 1
    assert bucket.restore(prefix="d/", at=tuesday).snapshot == ""
    assert {info.name[2:]: bucket.get(info.name) for info in bucket.list("d/")} == TUESDAY


def test_incomplete_versions_are_used_only_on_request(bucket, tuesday):
    bucket.delete_version("d/old", [each for each in bucket.versions() if each.name == "d/old"][-1].id)
    attacked = read_objects(bucket)
    with pytest.raises(InvalidRequest, match="whole state"):
        bucket.restore(prefix="d/", at=tuesday)
    assert read_objects(bucket) == attacked
    assert rewind(bucket, tuesday).unknown == ("d/old",)


def test_time_never_selects_a_safety_snapshot(store, wall):
    bucket = store.create_bucket("plain")
    bucket.put("x", b"good")
    bucket.snapshot("before-upgrade-20260101-120000")
    bucket.put("x", b"bad")
    assert bucket.rollback(wall.mark()).safety
    bucket.put("x", b"bad again")
    bucket.restore("x", at=wall.mark())
    assert bucket.get("x") == bucket.at(wall.mark()).get("x") == b"good"


def test_command_restores_the_time_and_can_be_undone(command, bucket, tuesday):
    attacked, ids = read_objects(bucket), {each.id for each in bucket.versions()}
    words = ["restore", "-r", "docs:d", "--at", tuesday.isoformat()]
    command(*words, code=InvalidRequest.exit_code)
    assert len(command(*words, "--dry-run", "--json").lines()) == 6
    assert read_objects(bucket) == attacked
    report = command(*words, "--yes", "--json").json()
    assert [report[key] for key in ("added", "changed", "removed", "complete")] == [1, 2, 2, True]
    assert (read_objects(bucket, "d/"), bucket.get("other")) == (TUESDAY, b"bad")
    history = list(bucket.versions())
    assert ids < {each.id for each in history}
    assert not rewind(bucket, tuesday).safety
    assert list(bucket.versions()) == history
    command(*shlex.split(report["undo"])[1:], "--yes")
    assert read_objects(bucket) == attacked


def test_missing_and_other_targets(bucket, tuesday):
    result = bucket.restore_missing(prefix="d/", at=tuesday, from_versions=True)
    assert (result.added, result.differing, bucket.get("d/note")) == (1, ("d/a", "d/old"), b"bad")
    assert rewind(bucket, tuesday, to="d/found/").added == 3
    assert read_objects(bucket, "d/found/") == TUESDAY
    bucket.restore("d/a", at=tuesday, to="other", from_versions=True)
    assert (bucket.get("other"), bucket.get("d/a")) == (b"d/a", b"bad")
    n_objects = len(read_objects(bucket))
    assert (
        bucket.restore_missing(
            prefix="", to="z/", at=tuesday + timedelta(minutes=10), from_versions=True
        ).added
        == n_objects
    )


def test_refusals_change_nothing(command, bucket, tuesday):
    history = list(bucket.versions())
    future = (tuesday + timedelta(365)).isoformat()
    command("restore", "-r", "docs:", "--at", future, "--from-versions", code=InvalidRequest.exit_code)
    with pytest.raises(NotFound):
        rewind(bucket, tuesday - timedelta(365))
    with pytest.raises(NotFound):
        bucket.restore("d", at=tuesday, from_versions=True)
    with pytest.raises(InvalidRequest):
        rewind(bucket, "monday")
    bucket.set_quota(objects=len(history) + 2)
    with pytest.raises(QuotaExceeded):
        rewind(bucket, tuesday)
    bucket.set_versioning(False)
    with pytest.raises(InvalidRequest):
        rewind(bucket, tuesday)
    assert list(bucket.versions()) == history


def test_concurrent_write_is_not_overwritten(bucket, tuesday, monkeypatch):
    take = rewinding.take_safety_snapshot

    async def take_and_write(session, *arguments):
        record = await take(session, *arguments)
        await session.request(ChangeKeys((KeyMutation(b"d/b", source=b"other"),)), 30)
        return record

    monkeypatch.setattr(rewinding, "take_safety_snapshot", take_and_write)
    assert rewind(bucket, tuesday).blocked == ("d/b",)
    assert read_objects(bucket, "d/") == TUESDAY | {"b": b"bad"}


def test_deleted_versions_are_reported_instead_of_guessed(command, bucket, wall):
    deleted = {name: bucket.put(name, b"1").sequence for name in ("d/in-snapshot", "d/vanished")}
    bucket.snapshot("monday")
    for name in ("d/gap", "d/later-gap"):
        bucket.put(name, b"0")
    deleted["d/gap"] = bucket.put("d/gap", b"1").sequence
    time = wall.mark()
    bucket.put("d/gap", b"2")
    deleted["d/later-gap"] = bucket.put("d/later-gap", b"1").sequence
    for name in ("d/in-snapshot", "d/later-gap"):
        bucket.put(name, b"2")
    for name, version in deleted.items():
        bucket.delete_version(name, version)
    report = command(
        "restore", "-r", "docs:", "--at", time.isoformat(), "--from-versions", "--yes", "--json", code=74
    ).json()
    assert report["unknown"] == ["d/gap", "d/in-snapshot", "d/vanished"]
    assert read_objects(bucket, "d/") == {"gap": b"2", "in-snapshot": b"2", "later-gap": b"0", "old": b"old"}


def test_no_name_is_removed_where_versions_may_have_expired(bucket, tuesday, wall):
    bucket.set_rules([Expiry(prefix="d/n", noncurrent_days=2, enabled=False)])
    assert rewind(bucket, tuesday, dry_run=True).is_complete
    wall.offset += 3 * DAY
    result = rewind(bucket, tuesday)
    assert (result.unknown, result.is_complete, len(result.warnings)) == (("d/note",), False, 1)
    assert read_objects(bucket, "d/") == TUESDAY | {"note": b"bad"}


def test_times_around_the_start_of_versioning(wall, store):
    bucket = store.create_bucket("docs")
    bucket.put("d/a", b"1")
    before = wall.mark()
    bucket.put("d/b", b"1")
    bucket.set_versioning()
    after = wall.mark()
    for name in ("d/a", "d/b", "d/c"):
        bucket.put(name, b"2")
    assert rewind(bucket, before).unknown == ("d/b", "d/c")
    assert rewind(bucket, after).warnings
    assert read_objects(bucket, "d/") == {"a": b"1", "b": b"1"}


def restore_by_command(command, address, time, *options, code):
    line = ("restore", address, "--at", time.isoformat(), "--from-versions", "--yes", "--json")
    return command(*line, *options, code=code).json()


def test_object_deleted_before_versioning_fails_the_restore(command, wall, store):
    bucket = store.create_bucket("docs")
    for name in ("kept", "lost", "recreated"):
        bucket.put(name, b"1")
    time = wall.mark()
    bucket.delete("lost")
    bucket.delete("recreated")
    bucket.set_versioning()
    for name in ("kept", "recreated"):
        bucket.put(name, b"2")
    assert restore_by_command(command, "docs:kept", time, code=0)["complete"]
    assert not restore_by_command(command, "docs:recreated", time, code=74)["complete"]
    assert not restore_by_command(command, "docs:", time, "-r", code=74)["complete"]
    assert read_objects(bucket) == {"kept": b"1"}


def test_recreated_and_cloned_buckets_do_not_reuse_ids(store):
    def write(bucket):
        return [bucket.put("x", b"1").sequence for _ in range(12)]

    ids = []
    for _ in range(2):
        bucket = store.create_bucket("docs")
        bucket.set_versioning()
        ids += write(bucket)
        bucket.snapshot("base")
        ids += write(bucket) + write(bucket.clone("base", "clone"))
        store.delete_bucket("clone")
        store.delete_bucket("docs")
    assert len(set(ids)) == len(ids)
