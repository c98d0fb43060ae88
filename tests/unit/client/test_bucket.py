"""Bucket operations against the in-memory fake store."""

from __future__ import annotations

import io
import os
import random
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio

from blockstore.api.bucket import Bucket
from blockstore.api.store import Store
from blockstore.client.reads.batch_read import LOOKUP_KEYS_MAX
from blockstore.codec import messages as m
from blockstore.codec.checksum import crc32c
from blockstore.config import INLINE_BYTES_MAX
from blockstore.errors import (
    AlreadyExists,
    BlockStoreError,
    InvalidRequest,
    NotFound,
    PreconditionFailed,
    Unavailable,
)
from blockstore.ids import ChunkId, DiskId, KiB, MiB, NodeId
from blockstore.models.bucket import CommonPrefix, ObjectInfo
from tests.unit.client.fake_store import FakeStore, Version, opened_store, some_bytes

SIZES = (0, 1, 4 * KiB, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 5 * MiB + 3, 17 * MiB)


IN_VIRTUAL_TIME = True  # read by conftest.py


# --- round trips


@pytest.mark.parametrize("policy", ["replicated(3)", "ec(2,1)"])
async def test_put_and_get_round_trip(opened: tuple[FakeStore, Store], policy: str) -> None:
    bucket = await opened[1].create_bucket("any", policy=policy)
    for size in SIZES:
        data = some_bytes(size)
        info = await bucket.put(f"of {size}", data, metadata={"who": "me"})
        assert await bucket.get(f"of {size}") == data
        assert await bucket.stat(f"of {size}") == info
        assert (info.name, info.size, info.metadata) == (f"of {size}", size, {"who": "me"})


@pytest.mark.parametrize("size", [100, 5 * MiB])
async def test_ranges_are_clipped_to_the_object(bucket: Bucket, size: int) -> None:
    data = some_bytes(size)
    await bucket.put("x", data)
    for start, end in ((0, 0), (0, 10), (7, 7), (50, 90), (90, 2 * size), (3 * size, None), (99, None)):
        assert await bucket.get("x", start=start, end=end) == data[start:end]
    for start, end, why in ((-1, None, "-1"), (5, 4, r"5.*4")):
        with pytest.raises(InvalidRequest, match=why):
            await bucket.get("x", start=start, end=end)


async def test_not_found_names_the_missing_item(opened: tuple[FakeStore, Store], bucket: Bucket) -> None:
    for action in (bucket.get("a\nb"), bucket.stat("a\nb"), bucket.open("a\nb"), bucket.delete("a\nb")):
        with pytest.raises(NotFound, match=r"object 'a\\nb' in bucket 'photos'"):
            await action
    await bucket.put("a", b"")
    with pytest.raises(NotFound, match="object 'b' in bucket 'photos'"):
        await bucket.read_many(["a", "b", "c"])
    with pytest.raises(NotFound, match="bucket 'other'"):
        await opened[1].bucket("other")
    with pytest.raises(NotFound, match="snapshot 'x' of bucket 'photos'"):
        await bucket.at("x")
    with pytest.raises(NotFound, match="snapshot 'x' of bucket 'photos'"):
        await bucket.delete_snapshot("x")


@pytest.mark.parametrize("size", [0, 10, 300 * KiB, 17 * MiB])
@pytest.mark.parametrize("source", ["path", "file", "pipe"])
async def test_paths_and_file_objects_are_streamed(
    opened: tuple[FakeStore, Store], tmp_path: Path, source: str, size: int
) -> None:
    bucket = await opened[1].create_bucket("streamed", policy="replicated(1)")
    data = some_bytes(size)
    path = tmp_path / "file"
    path.write_bytes(data)
    if source == "path":
        await bucket.put("key", path)
    elif source == "file":
        with path.open("rb") as file:
            file.seek(min(size, 5))
            await bucket.put("key", file)
        data = data[5:]
    else:
        reader, writer = os.pipe()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, _write_all, writer, data)
            with os.fdopen(reader, "rb", buffering=0) as pipe:
                await bucket.put("key", pipe)
    assert await bucket.get("key") == data


async def test_retried_put_rewinds_file_to_initial_position(
    bucket: Bucket, fake: FakeStore, tmp_path: Path
) -> None:
    """The owner changes after the data is written but before its extents are committed."""
    data = some_bytes(5 * MiB)
    path = tmp_path / "file"
    path.write_bytes(data)
    fake.before[m.Put] = lambda: fake.move("photos", 3)
    with path.open("rb") as file:
        file.seek(MiB + 5)
        await bucket.put("x", file)
    assert fake.count(m.Put) > 1
    assert await bucket.get("x") == data[MiB + 5 :]


def _write_all(descriptor: int, data: bytes) -> None:
    with open(descriptor, "wb") as file:
        file.write(data)


async def test_buffers_of_any_kind(bucket: Bucket) -> None:
    import array

    for data in (bytearray(b"abc"), memoryview(b"abc"), memoryview(b"xabcx")[1:-1]):
        await bucket.put("x", data)
        assert await bucket.get("x") == b"abc"
    numbers = array.array("I", range(100_000))
    await bucket.put("x", memoryview(numbers))
    assert await bucket.get("x") == numbers.tobytes()


@pytest.mark.parametrize(
    ("data", "says"),
    [
        ("text", r"\bstr\b"),
        (7, r"\bint\b"),
        (io.StringIO("text"), "binary"),
        (memoryview(b"abcdef")[::2], "contiguous"),
        (Path("/nowhere"), "/nowhere"),
    ],
)
async def test_data_that_cannot_be_put(bucket: Bucket, data: object, says: str) -> None:
    with pytest.raises(InvalidRequest, match=says):
        await bucket.put("x", data)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


# --- conditions


async def test_if_absent(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", b"1", if_absent=True)
    with pytest.raises(PreconditionFailed, match=r"'x'.* exists"):
        await bucket.put("x", b"2", if_absent=True)
    assert await bucket.get("x") == b"1"
    await bucket.delete("x")
    await bucket.put("x", b"3", if_absent=True)
    assert await bucket.get("x") == b"3"


async def test_if_etag(bucket: Bucket) -> None:
    first = await bucket.put("x", b"1")
    second = await bucket.put("x", b"2", if_etag=first.etag)
    for action in (bucket.put("x", b"3", if_etag=first.etag), bucket.delete("x", if_etag=first.etag)):
        with pytest.raises(PreconditionFailed, match=r"object 'x' in bucket 'photos'.* etag"):
            await action
    assert await bucket.get("x") == b"2"
    await bucket.delete("x", if_etag=second.etag)
    with pytest.raises(NotFound):
        await bucket.get("x")
    with pytest.raises(InvalidRequest, match=r"if_absent.*if_etag"):
        await bucket.put("x", b"", if_etag=first.etag, if_absent=True)


async def test_bytes_that_moved_are_looked_up_again(bucket: Bucket, fake: FakeStore) -> None:
    data = some_bytes(3 * MiB)
    await bucket.put("x", data)
    file = await bucket.open("x")
    (version,) = fake.volumes["photos"].keys[b"x"]
    fake.fragments.clear()
    version.value, version.extents = data, ()
    assert await file.read() == data


async def test_wrong_bytes_are_never_returned(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("small", b"abc")
    fake.volumes["photos"].keys[b"small"][0].value = b"abd"
    for action in (bucket.get("small"), bucket.read_many(["small"])):
        with pytest.raises(BlockStoreError, match="damaged"):
            await action


# --- reading many


async def test_read_many_keeps_the_order(bucket: Bucket) -> None:
    values = {f"{index:04}": some_bytes(index % 50) for index in range(3 * LOOKUP_KEYS_MAX // 2)}
    values["big"] = some_bytes(300 * KiB)
    values["bigger"] = some_bytes(2 * MiB)
    async with trio.open_nursery() as nursery:
        for name, value in values.items():
            nursery.start_soon(bucket.put, name, value)
    names = list(values)
    random.Random(3).shuffle(names)
    assert await bucket.read_many(names) == [values[name] for name in names]
    assert await bucket.read_many(iter([*names, *names])) == [values[name] for name in [*names, *names]]
    assert await bucket.read_many([]) == []
    ranged = await bucket.read_many(
        ["big", ("big", 5, 9), ("0049", 3, None), ("bigger", 7, 8), ("0007", 9, 20)]
    )
    expected = [values["big"], values["big"][5:9], values["0049"][3:], values["bigger"][7:8], b""]
    assert ranged == expected


async def test_read_many_returns_complete_value_after_concurrent_replace(
    bucket: Bucket, fake: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bucket.put("x", some_bytes(MiB))
    await bucket.put("y", some_bytes(MiB))
    volume, read, longer = fake.volumes[bucket.name], fake._fragments, some_bytes(MiB + 5)

    def replace_first(message: m.AppendFragment | m.ReadFragments, payload: memoryview) -> object:
        """Replace x and delete y before the nodes serve the read."""
        if fake.fragments:
            fake.fragments.clear()
            meta = volume.keys[b"x"][-1].meta
            volume.keys[b"x"].append(Version(volume.sequence + 1, meta, len(longer), crc32c(longer), longer))
            volume.keys[b"y"].append(Version(volume.sequence + 2, None))
            volume.sequence += 2
        return read(message, payload)

    monkeypatch.setattr(fake, "_fragments", replace_first)
    with pytest.raises(NotFound, match="'y'"):
        await bucket.read_many(["x", "y"])
    volume.keys[b"x"].pop()
    fake.fragments[DiskId(1), ChunkId(volume.volume, 9, 9)] = bytearray()
    assert await bucket.read_many(["x"]) == [longer]


async def test_read_many_of_small_objects_is_one_request(bucket: Bucket, fake: FakeStore) -> None:
    for index in range(64):
        await bucket.put(str(index), b"x")
    before = len(fake.heard)
    await bucket.read_many([str(index) for index in range(64)])
    assert len(fake.heard) == before + 1


# --- listings


async def test_listing_pages_and_folds(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blockstore.objects.reading.PAGE_KEYS", 3)
    names = sorted(
        [f"cats/{index}" for index in range(7)] + ["cats/old/a", "cats/old/b", "dogs", "cats", "z/z"]
    )
    for name in names:
        await bucket.put(name, b"x", metadata={"n": name})
    assert [entry.name async for entry in bucket.list()] == names
    assert [entry.name async for entry in bucket.list("cats/")] == [n for n in names if n.startswith("cats/")]
    top = [entry async for entry in bucket.list(delimiter="/")]
    assert [entry.name for entry in top] == ["cats", "cats/", "dogs", "z/"]
    assert [type(entry) for entry in top] == [ObjectInfo, CommonPrefix, ObjectInfo, CommonPrefix]
    inside = [entry async for entry in bucket.list("cats/", delimiter="/")]
    assert [entry.name for entry in inside] == [*(f"cats/{index}" for index in range(7)), "cats/old/"]
    assert inside[0] == await bucket.stat("cats/0")
    assert [entry async for entry in bucket.list("nothing")] == []


# --- snapshots


async def test_snapshot_shows_earlier_state(bucket: Bucket) -> None:
    await bucket.put("kept", b"1")
    await bucket.put("large", some_bytes(MiB))
    await bucket.put("gone", b"1")
    taken = await bucket.snapshot("before")
    await bucket.put("kept", b"2")
    await bucket.put("large", b"")
    await bucket.delete("gone")
    await bucket.put("new", b"2")
    with pytest.raises(AlreadyExists):
        await bucket.snapshot("before")
    for old in (taken, await bucket.at("before"), (await bucket.snapshots())[0]):
        assert (old.name, old.bucket, old.sequence) == ("before", "photos", taken.sequence)
        assert await old.get("kept") == b"1"
        assert await old.read_many(["gone", "large"]) == [b"1", some_bytes(MiB)]
        assert [entry.name async for entry in old.list()] == ["gone", "kept", "large"]
        assert (await old.stat("large")).size == MiB
        assert await (await old.open("large")).read() == some_bytes(MiB)
        with pytest.raises(NotFound, match="'new'"):
            await old.get("new")
    await bucket.delete_snapshot("before")
    assert await bucket.snapshots() == []
    with pytest.raises(NotFound, match="deleted"):
        await taken.get("kept")


async def test_snapshot_is_selected_by_time(bucket: Bucket) -> None:
    first = await bucket.snapshot("first")
    second = await bucket.snapshot("second")
    instant = datetime.fromtimestamp(second.created - 0.5, UTC)
    assert (await bucket.at(instant)).name == "first"
    assert (await bucket.at(datetime.fromtimestamp(second.created))).name == "second"
    with pytest.raises(NotFound, match="at or before"):
        await bucket.at(datetime.fromtimestamp(first.created - 0.5, UTC))


# --- files


@pytest.mark.parametrize("size", [1_000, 3 * MiB])
async def test_an_object_reads_like_a_file(bucket: Bucket, size: int) -> None:
    data = some_bytes(size)
    await bucket.put("x", data)
    model = io.BytesIO(data)
    rng = random.Random(size)
    async with await bucket.open("x") as file:
        assert file.info.size == size
        for _ in range(200):
            if rng.random() < 0.3:
                where = rng.randrange(size + 10)
                assert file.seek(where) == model.seek(where)
            length = rng.choice([0, 1, 100, 70_000, -1])
            assert await file.read(length) == model.read(length)
            assert file.tell() == model.tell()
        assert file.seek(-5, io.SEEK_END) == size - 5
        assert await file.read() == data[-5:]
        with pytest.raises(InvalidRequest, match="-1"):
            file.seek(-1)


async def test_a_scan_fetches_ahead(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", some_bytes(8 * MiB))
    file = await bucket.open("x")
    before = len(fake.heard)
    while await file.read(10_000):
        pass
    assert len(fake.heard) - before < 25


async def test_a_file_keeps_its_version(bucket: Bucket, fake: FakeStore) -> None:
    data = some_bytes(3 * MiB)
    await bucket.put("x", data)
    file = await bucket.open("x")
    await bucket.put("x", b"new")
    assert await file.read(100) == data[:100]
    file.seek(-100, io.SEEK_END)
    assert await file.read() == data[-100:]
    file.seek(0)
    fake.fragments.clear()
    with pytest.raises(PreconditionFailed, match=r"'x'.* replaced"):
        await file.read(10)


# --- the store


async def test_buckets(opened: tuple[FakeStore, Store]) -> None:
    _, store = opened
    created = await store.create_bucket("b", policy="ec(2,1)")
    await store.create_bucket("a")
    assert (created.name, created.policy) == ("b", "ec(2,1)")
    assert [(entry.name, entry.policy) for entry in await store.buckets()] == [
        ("a", "replicated(3)"),
        ("b", "ec(2,1)"),
    ]
    with pytest.raises(AlreadyExists, match="bucket 'a'"):
        await store.create_bucket("a")
    await store.create_bucket("a", exist_ok=True)
    await store.delete_bucket("a")
    with pytest.raises(NotFound, match="bucket 'a'"):
        await store.delete_bucket("a")
    with pytest.raises(InvalidRequest, match=r"'safe'.*'9 nines'"):
        await store.create_bucket("c", durability="safe")
    with pytest.raises(InvalidRequest, match="name"):
        await store.create_bucket("a/b")


async def test_control_requests_follow_the_leader(opened: tuple[FakeStore, Store]) -> None:
    fake, store = opened
    await store.create_bucket("a")
    fake.kill(NodeId(1))
    fake.leader = NodeId(3)
    fake.revision += 1
    await store.create_bucket("b")
    assert (await store.status()).severity == 0
    assert (await store.events(after=5)).next == 6
    assert {event.node for event in await store.past_events()} == {2, 3}
    assert [node.node for node in await store.nodes()] == [1, 2, 3]


async def test_unreachable_store_raises_unavailable() -> None:
    async with opened_store() as (fake, store):
        for node in (1, 2, 3):
            fake.kill(NodeId(node))
        with pytest.raises(Unavailable, match=r"control plane.*tried"):
            await store.status(timeout=2.0)
        with pytest.raises(Unavailable, match="any node"):
            await store.nodes(timeout=2.0)


async def test_store_is_closed_outside_its_context() -> None:
    async with opened_store() as (_, store):
        pass
    with pytest.raises(InvalidRequest, match="async with"):
        await store.status()
