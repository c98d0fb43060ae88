"""A concurrent write during a copy, rename or delete is not lost, and the result is a single version."""

import pytest

from blockstore import aio
from blockstore.client.session import VolumeSession
from blockstore.codec import messages as m
from blockstore.errors import NotFound
from blockstore.ids import MiB
from blockstore.objects import restoring

SMALL, LARGE, NEWER = b"old", b"old!" * (MiB // 4), b"newer"


@pytest.fixture
async def bucket(tmp_path):
    async with aio.open(tmp_path / "store") as store:
        yield await store.create_bucket("b")


@pytest.fixture
def meet(monkeypatch):
    """A function that runs a callback before the next `times` requests of a given type."""

    def prepare(kind, meddle, times=1):
        call, left = VolumeSession.call, [times]

        async def meddled(session, op, payload, deadline):
            if isinstance(op, kind) and left[0]:
                left[0] -= 1
                remaining, left[0] = left[0], 0  # do not intercept the callback's own requests
                await meddle()
                left[0] = remaining
            return await call(session, op, payload, deadline)

        monkeypatch.setattr(VolumeSession, "call", meddled)
        return left

    return prepare


@pytest.mark.parametrize("value", [SMALL, LARGE])
@pytest.mark.parametrize("method", ["copy", "rename"])
async def test_changed_source_is_copied_in_its_new_version(bucket, meet, method, value):
    await bucket.put("from", value, metadata={"k": "old"})
    left = meet(m.ChangeKeys, lambda: bucket.put("from", NEWER, metadata={"k": "new"}))
    await getattr(bucket, method)("from", "to")
    assert left == [0]
    assert (await bucket.get("to"), (await bucket.stat("to")).metadata) == (NEWER, {"k": "new"})
    assert await bucket.exists("from") == (method == "copy")
    assert await bucket.snapshots() == []


@pytest.mark.parametrize("value", [SMALL, LARGE])
@pytest.mark.parametrize("method", ["copy", "rename"])
async def test_a_source_that_is_deleted_first_leaves_the_target(bucket, meet, method, value):
    await bucket.put("from", value)
    await bucket.put("to", b"kept")
    meet(m.ChangeKeys, lambda: bucket.delete("from"))
    with pytest.raises(NotFound, match=r"'from'.*'b'"):
        await getattr(bucket, method)("from", "to")
    assert await bucket.get("to") == b"kept"
    assert await bucket.snapshots() == []


async def test_snapshot_with_exist_ok_returns_the_existing_one(bucket, meet):
    await bucket.put("x", b"1")
    taken = await bucket.snapshot("s")
    await bucket.put("x", b"2")
    assert (await bucket.snapshot("s", exist_ok=True)).sequence == taken.sequence
    meet(m.SnapshotList, lambda: bucket.delete_snapshot("s"))
    new = await bucket.snapshot("s", exist_ok=True)
    assert (new.sequence > taken.sequence, await new.get("x")) == (True, b"2")


async def test_delete_many_tolerates_concurrent_deletes(bucket, meet):
    async with bucket.batch() as batch:
        for number in range(10):
            batch.put(f"{number}", b"")
    meet(m.WriteMany, lambda: bucket.delete("3"))
    assert await bucket.delete_many([f"{number}" for number in range(9)]) == 8
    assert [entry.name async for entry in bucket.list()] == ["9"]


@pytest.mark.parametrize("where", ["names", "prefix", "elsewhere"])
async def test_paginated_restore_handles_each_object_once(bucket, monkeypatch, where):
    monkeypatch.setattr(restoring, "PAGE_KEYS", 4)
    monkeypatch.setattr(restoring, "RESTORE_KEYS_MAX", 3)
    names = [f"a/{number:02}" for number in range(11)]
    async with bucket.batch() as batch:
        for name in names:
            batch.put(name, name.encode())
    await bucket.snapshot("s")
    await bucket.delete_many(names[:10])
    pages = []
    options = {
        "names": {"names": [*names, *names]},
        "prefix": {"prefix": "a/"},
        "elsewhere": {"prefix": "a/", "to": "c/"},
    }[where]
    for dry_run in (True, False):
        pages.clear()
        result = await bucket.restore(**options, at="s", dry_run=dry_run, on_changes=pages.append)
        n_done = 11 if where == "elsewhere" else 10
        assert (result.added, result.changed, result.removed) == (n_done, 0, 0)
        reported = [change.name for page in pages for change in page]
        restored = [name.replace("a/", "c/") if where == "elsewhere" else name for name in names[:n_done]]
        assert reported == restored
    assert await bucket.read_many(restored) == [name.encode() for name in names[:n_done]]
    assert (await bucket.restore(**options, at="s")).safety == ""


async def test_each_safety_snapshot_gets_a_unique_name(bucket):
    await bucket.put("x", b"1")
    await bucket.snapshot("s")
    names = []
    for number in range(4):
        await bucket.put("x", b"%d" % (number + 2))
        names.append((await bucket.restore("x", at="s")).safety)
    assert len(set(names)) == 4
    assert [await (await bucket.at(name)).get("x") for name in names] == [b"2", b"3", b"4", b"5"]


async def test_snapshot_reads_ignore_cached_latest_versions(bucket):
    """Repeated reads make the client cache the latest versions under a read lease."""
    names = ["a", "b", "c"]
    for name in names:
        await bucket.put(name, LARGE)
    old = await bucket.snapshot("s")
    for number, name in enumerate(names):
        await bucket.put(name, LARGE[::-1] + bytes(number))
    newest = [LARGE[::-1] + bytes(number) for number in range(3)]
    for _ in range(5):
        assert await bucket.read_many(names) == newest
        assert await old.read_many(names) == [LARGE] * 3
        assert await old.read_many([("b", 5, 9), "c"]) == [LARGE[5:9], LARGE]
        assert [await bucket.get(name) for name in names] == newest
        assert [await old.get(name) for name in names] == [LARGE] * 3


async def test_metadata_is_copied_when_passed(bucket):
    metadata = {"number": "0"}
    batch = bucket.batch()
    infos = []
    for number in range(3):
        metadata["number"] = f"{number}"
        batch.put(f"in batch {number}", b"", metadata=metadata)
        infos.append(await bucket.put(f"{number}", b"", metadata=metadata))
    infos += await batch.commit()
    assert [info.metadata["number"] for info in infos] == ["0", "1", "2"] * 2
    assert [await bucket.stat(info.name) for info in infos] == infos


async def test_metadata_alone_is_a_change_and_is_restored(bucket):
    for name in ("old/x", "new/x"):
        await bucket.put(name, b"same", metadata={"k": "then"})
    earlier = await bucket.snapshot("s")
    for name in ("old/x", "new/x"):
        await bucket.put(name, b"same", metadata={"k": "now"})
    assert [change.name async for change in bucket.diff("s")] == ["new/x", "old/x"]
    for options in ({"names": "old/x", "to": "new/x"}, {"prefix": "old/", "to": "new/"}, {"names": "new/x"}):
        result = await bucket.restore(**options, at="s")
        assert (result.added, result.changed, result.removed) == (0, 1, 0)
        assert (await bucket.stat("new/x")).metadata == {"k": "then"}
        await bucket.put("new/x", b"same", metadata={"k": "now"})
    assert (await earlier.stat("new/x")).metadata == {"k": "then"}
