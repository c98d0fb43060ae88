"""Object versions and Object Lock in the Python API."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from blockstore import InvalidRequest, NotFound, ObjectLocked, Unavailable, UndeleteResult, Versioning
from blockstore.client.volume_sessions import VolumeSessions
from blockstore.codec.messages import Delete, Put
from blockstore.objects.versions import reading, undeleting

LARGE = bytes(range(256)) * 1_000


@pytest.fixture(autouse=True)
def short_pages(monkeypatch):
    monkeypatch.setattr(reading, "PAGE_VERSIONS", 3)
    monkeypatch.setattr(undeleting, "BATCH_NAMES", 3)


async def contents(bucket):
    return {info.name: await bucket.get(info.name) async for info in bucket.list()}


async def test_versions_are_listed_read_restored_and_deleted(bucket):
    null = await bucket.put("a", b"before")
    await bucket.set_versioning(False)
    assert await bucket.versioning() == Versioning("off")
    await bucket.set_versioning()
    large = await bucket.put("a", LARGE, metadata={"k": "v"})
    small = await bucket.put("a", b"small")
    assert await bucket.get("a") == b"small"
    assert await bucket.get("a", version="null") == b"before"
    await bucket.delete("a")
    listed = [version async for version in bucket.versions()]
    assert [(version.info, version.is_current) for version in listed] == [
        (None, True),
        (small, False),
        (large, False),
        (null, False),
    ]
    assert (await bucket.usage()).versions == 4
    assert await bucket.stat("a", version=listed[2].id) == large
    assert await bucket.get("a", version=large.sequence, start=5, end=10**9) == LARGE[5:]
    assert await bucket.get("a", version=small.sequence, start=1, end=3) == b"ma"
    async with await bucket.open("a", version=large.sequence) as file:
        assert await file.read() == LARGE
    for read in (bucket.get, bucket.stat, bucket.open):
        for version in (listed[0].id, "ffff"):
            with pytest.raises(NotFound):
                await read("a", version=version)
    copy = await bucket.restore_version("a", large.sequence, to="b")
    assert (copy, copy.metadata) == (await bucket.stat("b"), {"k": "v"})
    await bucket.delete_version("a", listed[0].id)
    assert await contents(bucket) == {"a": b"small", "b": LARGE}
    with pytest.raises(NotFound):
        await bucket.delete_version("a", listed[0].id)


async def test_invalid_arguments_change_nothing(bucket):
    await bucket.set_lock()
    written = await bucket.put("a", b"1")
    snapshot, before = await bucket.snapshot("s"), await bucket.version_info("a")
    for version in (None, "", 0, True, -1, 2**63 - 1, written.etag, 1.0):
        with pytest.raises(InvalidRequest):
            await bucket.delete_version("a", version)
    for attempt in (
        lambda: snapshot.get("a", version=before.id),
        lambda: bucket.open("a", "wb", version=before.id),
        lambda: bucket.set_versioning("off"),
        lambda: bucket.set_versioning(False),
        lambda: bucket.set_lock("compliance"),
        lambda: bucket.set_lock("strict", 1),
        lambda: bucket.set_legal_hold("a", before.id),
        lambda: bucket.retain("a", "compliance", 30),
        lambda: bucket.retain("a", "compliance", time.time() * 1_000),
        lambda: bucket.undelete(prefix="", since=float("nan")),
    ):
        with pytest.raises(InvalidRequest):
            await attempt()
    assert await bucket.version_info("a") == before
    assert await bucket.versioning() == Versioning("enabled", True)


async def test_log_has_one_row_for_each_version(bucket):
    first = await bucket.put("a", b"1")
    await bucket.snapshot("one")
    await bucket.set_lock()
    await bucket.set_legal_hold("a")
    await bucket.snapshot("two")
    purged = await bucket.put("a", b"2")
    await bucket.snapshot("three")
    unseen = await bucket.put("a", b"3")
    await bucket.delete("a")
    await bucket.snapshot("four")
    await bucket.delete_version("a", purged.sequence)
    rows = await bucket.log("a")
    assert [
        (row.info, row.is_current, row.first_snapshot, row.last_snapshot, bool(row.version)) for row in rows
    ] == [
        (None, True, "four", "four", True),
        (unseen, False, "", "", True),
        (purged, False, "three", "three", False),
        (first, False, "one", "two", True),
    ]
    assert (rows[-1].n_snapshots, rows[-1].version.legal_hold) == (2, True)
    with pytest.raises(NotFound):
        await bucket.log("b")


async def test_inherited_locks_count_only_in_a_locked_clone(store, bucket):
    await bucket.set_lock("compliance", 1)
    written, until = await bucket.put("a", b"1"), datetime(2100, 1, 1, tzinfo=UTC)
    await bucket.retain("a", "compliance", until)
    await bucket.set_legal_hold("a")
    await bucket.snapshot("s")
    clone = await bucket.clone("s", f"{bucket.name}-2")
    version = await clone.version_info("a")
    assert (version.mode, version.retain_until, version.legal_hold) == (None, None, False)
    await clone.set_lock()
    version = await clone.version_info("a")
    assert (version.mode, version.retain_until, version.legal_hold) == ("compliance", until.timestamp(), True)
    with pytest.raises(ObjectLocked):
        await clone.delete_version("a", written.sequence, bypass_governance=True)


async def test_default_retention_is_removed_only_explicitly(bucket):
    await bucket.set_lock("compliance", 30)
    await bucket.set_lock()
    with pytest.raises(InvalidRequest):
        await bucket.set_lock("governance", 1, remove_default=True)
    setting = await bucket.versioning()
    assert (setting.mode, setting.days) == ("compliance", 30)
    await bucket.set_lock(remove_default=True)
    setting = await bucket.versioning()
    assert (setting.is_locked, setting.mode, setting.days) == (True, None, None)


async def test_locked_bucket_is_deleted_only_without_versions(store, bucket, monkeypatch):
    await bucket.set_lock("governance", 2)
    await bucket.put("a", b"1")
    await bucket.delete("a")
    with pytest.raises(ObjectLocked):
        await store.delete_bucket(bucket.name)
    async for version in bucket.versions():
        await bucket.delete_version("a", version.id, bypass_governance=True)
    errors = [Unavailable("no leader"), ObjectLocked("locked")]

    async def fail(*_):
        raise errors.pop()

    with monkeypatch.context() as patch:
        patch.setattr(VolumeSessions, "delete", fail)
        with pytest.raises(Unavailable):
            await store.delete_bucket(bucket.name)
    assert await bucket.versioning() == Versioning("enabled", True, "governance", 2)
    await store.delete_bucket(bucket.name)
    with pytest.raises(NotFound):
        await store.bucket(bucket.name)


async def test_undelete_never_hides_a_newer_write(bucket, monkeypatch):
    await bucket.set_versioning()
    names = ["d/a", "d/b", "d/c", "d/d", "d/e", "d/f", "other"]
    for data in (b"older", b"old"):
        for name in names:
            await bucket.put(name, data)
    await bucket.delete_many(names)
    async for version in bucket.versions("d/d"):
        if version.info:
            await bucket.delete_version("d/d", version.id)
    await bucket.put("d/e", b"new")
    deleted = (await bucket.version_info("d/a")).created
    assert (await bucket.undelete(prefix="d/", since=deleted + 2)).added == 0
    assert (await bucket.undelete(prefix="d/", since=deleted, dry_run=True)).added == 4
    copy = undeleting._copy_unchanged

    async def write_first(session, batch, timeout):
        monkeypatch.setattr(undeleting, "_copy_unchanged", copy)
        for key in (b"d/a", b"d/b"):
            await session.request(Put(key, batch[0].version.meta, 0, 0), timeout)
        await session.request(Delete(b"d/b"), timeout)
        return await copy(session, batch, timeout)

    monkeypatch.setattr(undeleting, "_copy_unchanged", write_first)
    assert await bucket.undelete(prefix="d/") == UndeleteResult(2, ("d/a", "d/b"))
    assert await contents(bucket) == {"d/a": b"", "d/c": b"old", "d/e": b"new", "d/f": b"old"}
    await bucket.set_versioning(False)
    with pytest.raises(InvalidRequest):
        await bucket.undelete("other")
