"""Expiry of noncurrent versions and delete markers."""

from __future__ import annotations

import time
from functools import partial

import pytest
import trio

from blockstore import Expired, Expiry, aio
from blockstore.codec.messages import ChangeVersions, ListVersions, Marks
from blockstore.expiry import passes, versions_driver
from blockstore.models.s3_metadata import with_tags
from tests.api.expiry.test_expiry import bucket, fill, names
from tests.support.calendar_days import DAY_SECONDS, Days, days
from tests.support.waiting import LIMIT_SECONDS

__all__ = ["bucket", "days"]


async def write(bucket: aio.Bucket, name: str, *sizes: int | None) -> None:
    """Add a version of each size, or a delete marker for None."""
    await bucket.set_versioning()
    for size in sizes:
        await (bucket.delete(name) if size is None else bucket.put(name, bytes(size)))


async def history(bucket: aio.Bucket, prefix: str = "") -> list[int | None]:
    return [None if each.info is None else each.info.size async for each in bucket.versions(prefix)]


async def expire(bucket: aio.Bucket) -> Expired:
    due = await bucket.expire(dry_run=True)
    assert await bucket.expire() == due
    return due


async def test_age_counts_from_becoming_noncurrent(bucket: aio.Bucket, days: Days) -> None:
    await bucket.put("null", b"1")
    await write(bucket, "a", 2)
    await bucket.set_rules([Expiry(noncurrent_days=3), Expiry(noncurrent_days=1, enabled=False)])
    days.advance(50)
    await write(bucket, "null", 3)
    await write(bucket, "a", 4)
    days.advance(3.4)
    assert await expire(bucket) == Expired()
    days.advance(0.2)
    assert await expire(bucket) == Expired(versions=2, version_bytes=3)
    assert await history(bucket) == [4, 3]


async def test_versions_without_a_mark_are_not_due(bucket: aio.Bucket) -> None:
    await write(bucket, "a", 1, 2)
    dry_run = versions_driver.VersionPass(bucket._session, None, None, LIMIT_SECONDS)
    assert await dry_run.run([Expiry(noncurrent_days=1)], Marks(2**62, ()), time.time()) == Expired()


@pytest.mark.parametrize("limit", [1, 1_000])
async def test_kept_versions_filters_and_markers(
    bucket: aio.Bucket, days: Days, monkeypatch, limit: int
) -> None:
    monkeypatch.setattr(versions_driver, "ListVersions", partial(ListVersions, limit=limit))
    await write(bucket, "keep/a", 1, None, 2, None, 3, None)
    await write(bucket, "keep/b", 4, 5)
    await write(bucket, "size", 1, 9, 9)
    await bucket.put("tag", b"7", metadata=with_tags({}, {"k": "v"}))
    await write(bucket, "tag", None, 2, 3)
    await write(bucket, "z", 1, None)
    await bucket.set_rules(
        [
            Expiry("keep/", noncurrent_days=1, keep_versions=2),
            Expiry(noncurrent_days=1, larger_than=8),
            Expiry(noncurrent_days=1, tags={"k": "v"}),
            Expiry("z", noncurrent_days=1),
            Expiry(delete_markers=True),
        ]
    )
    days.advance(2)
    assert await expire(bucket) == Expired(versions=4, version_bytes=12, markers=1)
    assert await expire(bucket) == Expired(markers=1)
    assert await history(bucket) == [None, 3, None, 2, 5, 4, 9, 1, 3, 2, None]


async def test_batches_with_the_longest_names(bucket: aio.Bucket, days: Days) -> None:
    await bucket.set_versioning()
    for _ in range(3):
        for start in (0, 110):
            await fill(bucket, *(f"{number:01024}" for number in range(start, start + 110)))
    await bucket.set_rules([Expiry(noncurrent_days=1, keep_versions=1)])
    days.advance(2)
    assert (await expire(bucket)).versions == 220


@pytest.mark.parametrize(
    ("race", "keep", "remaining"),
    [("promote", None, [2]), ("promote", 1, [2, 1]), ("stop", None, [3, 2, 1]), ("", None, [3])],
)
async def test_changes_after_the_listing(
    bucket: aio.Bucket, days: Days, monkeypatch, race, keep, remaining
) -> None:
    await write(bucket, "b", 1)
    await write(bucket, "a", 1, 2, 3)
    hidden = await bucket.version_info("b")
    await bucket.delete("b")
    await bucket.delete_version("b", hidden.id)
    await bucket.set_rules([Expiry(noncurrent_days=1, keep_versions=keep, delete_markers=True)])
    days.advance(2)
    request = bucket._session.request

    async def intercept(op, *args):
        if isinstance(op, ChangeVersions):
            monkeypatch.setattr(bucket._session, "request", request)
            await write(bucket, "b", 4, None)  # The listed marker's slot now hides a version.
            if race == "promote":
                await bucket.delete_version("a", (await bucket.version_info("a")).id)
            elif race == "stop":
                await bucket.set_rules([])
        return await request(op, *args)

    monkeypatch.setattr(bucket._session, "request", intercept)
    assert (await bucket.expire()).stopped == (race == "stop")
    assert await history(bucket, "a") == remaining
    assert await history(bucket, "b") == [None, 4, None]


async def test_locked_versions_stay_until_their_date(bucket: aio.Bucket, days: Days) -> None:
    await write(bucket, "a", 1, 2)
    await bucket.set_lock()
    await bucket.set_legal_hold("a")
    for mode in ("governance", "compliance"):
        await bucket.put("a", b"123")
        await bucket.retain("a", mode, time.time() + 5 * DAY_SECONDS)
    await bucket.put("a", b"1234")
    await bucket.set_rules([Expiry(noncurrent_days=1)])
    days.advance(2)
    due = Expired(versions=1, version_bytes=1, locked=3)
    assert await bucket.expire(dry_run=True) == due
    # With a time that is ahead, the pass learns of the retentions only from the owner's refusals.
    assert await passes.run_pass(bucket._session, time.time() + 9 * DAY_SECONDS, LIMIT_SECONDS) == due
    days.advance(4)
    assert await bucket.expire(dry_run=True) == Expired(versions=2, version_bytes=6, locked=1)
    with trio.fail_after(LIMIT_SECONDS):  # The owner briefly reuses its last reading of the clocks.
        while (await bucket.expire()).locked > 1:
            pass
    assert await history(bucket) == [4, 2]


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_rules_for_objects_add_markers_and_can_be_undone(
    bucket: aio.Bucket, days: Days, is_enabled: bool
) -> None:
    await write(bucket, "a", 1)
    await bucket.set_versioning(is_enabled)
    await bucket.set_rules([Expiry(days=1)])
    days.advance(2)
    assert (await bucket.expire()).objects == 1
    assert await history(bucket) == [None, 1]
    assert (await bucket.undo_expiry()).objects == 1
    assert await names(bucket) == ["a"]


async def test_days_remove_a_sole_marker_of_that_age(bucket: aio.Bucket, days: Days) -> None:
    await write(bucket, "a", 1, None)
    await bucket.set_rules([Expiry(days=5, noncurrent_days=1)])
    for remaining in ([None], [None], []):
        days.advance(2)
        await expire(bucket)
        assert await history(bucket) == remaining


async def test_expiry_in_a_suspended_bucket_keeps_a_noncurrent_null_version(
    bucket: aio.Bucket, days: Days
) -> None:
    await bucket.put("a", b"null")
    await bucket.put("current", b"1")
    await write(bucket, "a", 2)
    await bucket.set_versioning(False)
    await bucket.set_rules([Expiry(days=1)])
    days.advance(3)
    for dry_run in (True, False):
        result = await bucket.expire(dry_run=dry_run)
        assert (result.objects, result.versions) == (2, 0)
    assert not await bucket.exists("a")
    await bucket.undo_expiry()
    assert (await bucket.get("a", version="null"), await bucket.get("current")) == (b"null", b"1")
    assert len(await bucket.get("a")) == 2
