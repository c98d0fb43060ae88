"""Methods that take a point in time accept a snapshot name or a datetime."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from blockstore import aio
from blockstore.client import history
from blockstore.codec.messages import SnapshotList, SnapshotRecord, SnapshotRecords
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import MiB
from tests.support.store.variants import StoreVariant


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request, tmp_path):
    return StoreVariant(request.param, {"location": tmp_path / "store"})


def snapshot_selectors(snapshot):
    """Return equivalent ways to select `snapshot`."""
    when = snapshot.created
    return [
        snapshot.name,
        datetime.fromtimestamp(when + 0.001, UTC),
        datetime.fromtimestamp(when + 0.001, timezone(timedelta(hours=5, minutes=30))),
        datetime.fromtimestamp(when + 0.001),
    ]


async def create_bucket_with_history(store):
    """Create a bucket with the snapshots "one" and "two" and later changes."""
    bucket = await store.create_bucket("b")
    await bucket.put("x", b"1")
    await bucket.put("gone", b"1")
    first = await bucket.snapshot("one")
    await bucket.put("x", b"22")
    await bucket.delete("gone")
    while (second := await bucket.snapshot("two")).created < first.created + 0.002:  # The times must differ.
        await bucket.delete_snapshot("two")
    await bucket.put("x", b"333")
    await bucket.put("new", b"3")
    return bucket, first, second


async def test_bucket_methods_accept_datetimes(store):
    bucket, older, newer = await create_bucket_with_history(store)
    for number, (first, second) in enumerate(
        zip(snapshot_selectors(older), snapshot_selectors(newer), strict=True)
    ):
        assert (await bucket.at(first)).name == "one"
        assert (await bucket.at(second)).name == "two"
        changes = [(change.kind, change.name) async for change in bucket.diff(first, second)]
        assert changes == [("removed", "gone"), ("changed", "x")]
        changes = [(change.kind, change.name) async for change in bucket.diff(second)]
        assert changes == [("added", "new"), ("changed", "x")]
        clone = await bucket.clone(first, f"clone-{number}")
        assert await clone.read_many(["x", "gone"]) == [b"1", b"1"]
        planned = await bucket.restore("x", at=second, dry_run=True)
        assert (planned.snapshot, planned.changed) == ("two", 1)
        restored = await bucket.restore("x", at=first)
        assert (restored.snapshot, await bucket.get("x")) == ("one", b"1")
        rolled_back = await bucket.rollback(second)
        assert (rolled_back.snapshot, await bucket.get("x"), await bucket.exists("new")) == (
            "two",
            b"22",
            False,
        )
        await bucket.put("x", b"333")
        await bucket.put("new", b"3")
        for name in (restored.safety, rolled_back.safety):
            await bucket.delete_snapshot(name)


async def test_device_methods_accept_datetimes(store):
    device = await store.create_block_device("d", MiB)
    await device.write(0, b"1")
    snapshot = await device.snapshot("one")
    await device.write(0, b"2")
    for number, selector in enumerate(snapshot_selectors(snapshot)):
        assert await (await device.at(selector)).read(0, 1) == b"1"
        assert await (await device.clone(selector, f"clone-{number}")).read(0, 1) == b"1"
        assert len([change async for change in device.diff(selector)]) == 1


async def test_time_before_first_snapshot_raises_not_found(store):
    bucket, snapshot, _ = await create_bucket_with_history(store)
    before = datetime.fromtimestamp(snapshot.created - 0.001, UTC)
    with pytest.raises(NotFound, match="at or before"):
        await bucket.at(before)
    with pytest.raises(NotFound, match="at or before"):
        await bucket.clone(before, "clone")
    with pytest.raises(NotFound, match="at or before"):
        await bucket.restore("x", at=before)
    for wrong in (snapshot.created, None, b"one", snapshot):
        with pytest.raises(InvalidRequest, match="datetime"):
            await bucket.at(wrong)


async def test_snapshot_order_survives_clock_going_backward(tmp_path, monkeypatch):
    clocks = {"a": 500.0, "b": 100.0, "c": 200.0}
    async with aio.open(tmp_path) as store:
        bucket = await store.create_bucket("b")
        for name in clocks:
            await bucket.put(name, b"")
            await bucket.snapshot(name)
        ask = type(bucket._session).request

        async def ask_with_other_clocks(session, op, *rest):
            response = await ask(session, op, *rest)
            if isinstance(op, SnapshotList):
                records = [
                    SnapshotRecord(snapshot.name, snapshot.sequence, clocks[snapshot.name])
                    for snapshot in response.snapshots
                ]
                return SnapshotRecords(tuple(records[::-1]))
            return response

        monkeypatch.setattr(type(bucket._session), "request", ask_with_other_clocks)
        assert [snapshot.name for snapshot in await bucket.snapshots()] == ["a", "b", "c"]
        assert [snapshot.name for snapshot in await history.fetch_snapshots(bucket._session, None)] == [
            "a",
            "b",
            "c",
        ]
        for when, name in ((150.0, "b"), (200.0, "c"), (600.0, "c")):
            assert (await bucket.at(datetime.fromtimestamp(when, UTC))).name == name


async def test_log_reports_snapshot_range_of_each_version(store):
    bucket = await store.create_bucket("b")
    await bucket.put("x", b"1")
    taken = [await bucket.snapshot(f"s{number}") for number in range(3)]
    second = await bucket.put("x", b"22", metadata={"k": "v"})
    await bucket.put("other", b"")
    taken.append(await bucket.snapshot("s3"))
    await bucket.delete("x")
    await bucket.snapshot("s4")
    await bucket.put("x", b"333")
    versions = [
        (
            version.info and version.info.size,
            version.is_current,
            version.n_snapshots,
            version.first_snapshot,
            version.last_snapshot,
        )
        for version in await bucket.log("x")
    ]
    assert versions == [
        (3, True, 0, "", ""),
        (None, False, 1, "s4", "s4"),
        (2, False, 1, "s3", "s3"),
        (1, False, 3, "s0", "s2"),
    ]
    now, _, before, oldest = await bucket.log("x")
    assert before.info == second
    assert [version.first_taken for version in (now, before, oldest)] == [
        0.0,
        taken[3].created,
        taken[0].created,
    ]
    assert {version.name for version in await bucket.log("x")} == {"x"}


@pytest.mark.parametrize("prefix", ["a/", "a", "é", "\U0010ffff", "a/b/"])
async def test_prefix_matches_exactly_the_names_that_start_with_it(store, prefix):
    names = [
        "a",
        "a/",
        "a/b",
        "a/b/c",
        "a0",
        "b",
        "A/",
        "e\u0301",
        "é",
        "é/x",
        "ê",
        "\U0010ffff",
        "\U0010ffffz",
    ]
    expected = sorted(name for name in names if name.startswith(prefix))
    bucket = await store.create_bucket("b")
    await bucket.snapshot("empty")
    async with bucket.batch() as batch:
        for name in names:
            batch.put(name, name.encode())
    full = await bucket.snapshot("full")
    cached = await full.cached(prefix=prefix)
    for reading in (bucket, full, cached):
        assert [entry.name async for entry in reading.list(prefix)] == expected
        assert await reading.read_many(names) == [name.encode() for name in names]
    assert [change.name async for change in bucket.diff("empty", prefix=prefix)] == expected
    assert (await bucket.restore(prefix=prefix, at="empty")).removed == len(expected)
    assert [entry.name async for entry in bucket.list()] == sorted(set(names) - set(expected))
    assert (await bucket.restore(prefix=prefix, at="full", to="new/")).added == len(expected)
    assert [entry.name async for entry in bucket.list("new/")] == [
        f"new/{name[len(prefix) :]}" for name in expected
    ]
