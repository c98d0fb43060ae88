"""The conveniences for caches: defaults, `in` and `[]`, `put_many`, sizes as text and temporary stores."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import io
import os
import pickle
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import fsspec
import pytest
import trio

import blockstore
import blockstore.asyncio
from blockstore import aio
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import GiB, KiB, MiB
from blockstore.version import RELEASE


@pytest.fixture
def blocking(tmp_path: Path) -> Iterator[blockstore.Store]:
    with blockstore.open(tmp_path / "blocking") as store:
        yield store


async def test_default_and_missing_ok_cover_only_a_missing_object(
    store: aio.Store, bucket: aio.Bucket
) -> None:
    await bucket.put("empty", b"")
    snapshot = await bucket.snapshot("first")
    for source in (bucket, snapshot):
        assert await source.get("empty", default=None) == b""
        assert await source.get("missing", default=None) is None
        assert await source.get("missing", start=1, default=7) == 7
    for _ in range(2):
        await bucket.delete("empty", missing_ok=True)
    assert not await bucket.exists("empty")
    await bucket.delete_snapshot("first")
    with pytest.raises(NotFound, match="snapshot"):
        await snapshot.get("missing", default=None)
    await store.delete_bucket(bucket.name)
    with pytest.raises(NotFound):
        await bucket.get("missing", default=None)
    with pytest.raises(NotFound):
        await bucket.delete("missing", missing_ok=True)


async def test_missing_ok_keeps_the_condition(bucket: aio.Bucket) -> None:
    old = await bucket.put("a", b"1")
    await bucket.put("a", b"2")
    with pytest.raises(PreconditionFailed):
        await bucket.delete("a", if_etag=old.etag, missing_ok=True)
    assert await bucket.get("a") == b"2"


def test_blocking_bucket_has_subscripts_but_is_no_collection(blocking: blockstore.Store) -> None:
    bucket: Any = blocking.create_bucket("cache")
    assert bucket
    bucket["a"] = b"1"
    snapshot = bucket.snapshot("first")
    for source in (bucket, snapshot, snapshot.cached(), pickle.loads(pickle.dumps(bucket))):
        assert (source["a"], "a" in source, "b" in source) == (b"1", True, False)
        with pytest.raises(KeyError):
            source["b"]
        for function in (iter, len):
            with pytest.raises(TypeError):
                function(source)
    with pytest.raises(TypeError):
        snapshot["a"] = b"2"
    del bucket["a"]
    with pytest.raises(KeyError):
        del bucket["a"]
    bucket.delete_snapshot("first")
    with pytest.raises(NotFound):
        _ = "a" in snapshot
    blocking.delete_bucket("cache")
    with pytest.raises(NotFound):
        _ = "a" in bucket


async def test_async_bucket_refuses_subscripts(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        bucket: Any = await store.create_bucket("cache")
        for source in (bucket, await bucket.snapshot("first")):
            with pytest.raises(TypeError, match="exists"):
                _ = "a" in source
            with pytest.raises(TypeError, match="get"):
                source["a"]
            with pytest.raises(TypeError):
                iter(source)
        with pytest.raises(TypeError, match="put"):
            bucket["a"] = b"1"
        with pytest.raises(TypeError, match="delete"):
            del bucket["a"]


async def test_put_many_splits_batches_and_keeps_the_order(bucket: aio.Bucket) -> None:
    large = bytes(200 * KiB)
    pairs: list[tuple[str, Any]] = [(f"tiny/{n}", b"%d" % n) for n in range(1001)]
    pairs += [(f"medium/{n}", bytes([n]) * 128 * KiB) for n in range(7)]
    pairs += [("a", b"1"), ("a", b"2"), ("b", b"1"), ("b", large), ("c", large), ("c", b"")]
    assert await bucket.put_many([*pairs, ("file", io.BytesIO(b"read"))]) == len(pairs) + 1
    expected = dict(pairs) | {"file": b"read"}
    assert await bucket.read_many(expected) == list(expected.values())
    assert await bucket.put_many({"ab": b"mapping"}) == 1
    assert await bucket.get("ab") == b"mapping"
    assert await bucket.put_many([]) == 0
    for wrong in ("ab", ["ab"], [("a", "text")], [(1, b"")], None):
        with pytest.raises(InvalidRequest):
            await bucket.put_many(wrong)


def test_put_many_streams_an_iterator_that_reuses_its_buffer(blocking: blockstore.Store) -> None:
    bucket, buffer = blocking.create_bucket("cache"), bytearray()

    def pairs() -> Iterator[tuple[str, bytearray]]:
        for n in range(1002):
            buffer[:] = b"%d" % n
            yield str(n), buffer
        assert "0" in bucket

    bucket.put_many(pairs())
    assert bucket.read_many(map(str, range(1002))) == [b"%d" % n for n in range(1002)]


def test_put_many_stores_the_pairs_before_an_exception(blocking: blockstore.Store) -> None:
    bucket = blocking.create_bucket("results")

    def pairs() -> Iterator[tuple[str, bytes]]:
        yield "a", b"1"
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        bucket.put_many(pairs())
    with pytest.raises(InvalidRequest):
        bucket.put_many([("b", b"2"), ("c", "text"), ("d", b"4")])
    assert [info.name for info in bucket.list()] == ["a", "b"]


@pytest.mark.parametrize("references", [(ctypes.py_object * 64)(*["a"] * 64), (ctypes.c_char_p * 64)()])
def test_array_of_references_is_refused(blocking: blockstore.Store, tmp_path: Path, references: Any) -> None:
    class Point(ctypes.Structure):
        _fields_ = (("Origin", ctypes.c_uint8),)

    files = fsspec.filesystem("blockstore", store=str(tmp_path / "blocking"), skip_instance_cache=True)
    bucket, tree = blocking.create_bucket("cache"), blocking.create_file_tree("tree")
    device = blocking.create_block_device("disk", "1M")
    with bucket.open("file", "wb") as file, tree.open("/file", "wb") as tree_file:
        for write in (
            partial(bucket.put, "a"),
            lambda data: bucket.put_many({"a": data}),
            (tree / "a").write_bytes,
            partial(device.write, 0),
            partial(files.pipe_file, "cache/a"),
            file.write,
            tree_file.write,
        ):
            with pytest.raises(InvalidRequest, match="references"):
                write(references)
    bucket.put("point", Point(7))
    bucket.put("empty", (ctypes.c_double * 3 * 0)())
    assert bucket.read_many(["file", "point", "empty"]) == [b"", b"\7", b""]


async def test_sizes_can_be_text(store: aio.Store, bucket: aio.Bucket) -> None:
    await bucket.set_quota("1.5G")
    assert (await bucket.usage()).quota_bytes == 3 * GiB // 2
    rule = await bucket.add_rule(aio.Expiry(days=1, larger_than="1K", smaller_than="1 MiB"))
    assert (rule.larger_than, rule.smaller_than) == (KiB, MiB)
    device = await store.create_block_device(f"{bucket.name}-device", "1M")
    assert device.size == MiB
    await device.resize("2M")
    assert device.size == 2 * MiB
    tree = await store.create_file_tree(f"{bucket.name}-tree")
    await tree.write("/a", b"")
    await tree.truncate("/a", "1K")
    assert (await tree.stat("/a")).st_size == KiB
    for wrong in ("big", "-1G", "1.5", True):
        with pytest.raises(InvalidRequest):
            await device.resize(wrong)


def test_only_a_forgotten_batch_warns(blocking: blockstore.Store) -> None:
    bucket = blocking.create_bucket("cache")
    with pytest.warns(RuntimeWarning, match="'forgotten'"):
        bucket.batch().put("forgotten", b"")
    with warnings.catch_warnings(record=True, action="always") as caught:
        bucket.batch()
        batch = bucket.batch()
        batch.put("cleared", b"")
        batch.clear()
        with suppress(ZeroDivisionError), bucket.batch() as batch:
            batch.put("abandoned", b"")
            raise ZeroDivisionError
        batch = bucket.batch()
        batch.delete("missing")
        with pytest.raises(NotFound):
            batch.commit()
        del batch
        gc.collect()
    assert [item for item in caught if item.category is RuntimeWarning] == []
    assert list(bucket.list()) == []


async def test_forgotten_async_batch_warns(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        bucket = await store.create_bucket("cache")
        with pytest.warns(RuntimeWarning, match="'forgotten'"):
            bucket.batch().put("forgotten", b"")


@pytest.fixture
def temporary_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", os.fspath(tmp_path))
    return tmp_path


def test_temporary_stores_are_separate_and_deleted(temporary_root: Path) -> None:
    with suppress(ZeroDivisionError), blockstore.temporary() as first, blockstore.temporary() as second:
        first.create_bucket("cache")["a"] = b"1"
        assert len(list(temporary_root.iterdir())) == 2
        assert second.buckets() == []
        raise ZeroDivisionError
    assert list(temporary_root.iterdir()) == []


@pytest.mark.parametrize("api", ["trio", "asyncio"])
def test_async_temporary_store_is_deleted(temporary_root: Path, api: str) -> None:
    async def main(module: Any) -> None:
        async with module.temporary() as store:
            await (await store.create_bucket("cache")).put("a", b"1")
            assert len(os.listdir(temporary_root)) == 1

    if api == "trio":
        trio.run(main, aio)
    else:
        asyncio.run(main(blockstore.asyncio))
    assert list(temporary_root.iterdir()) == []


def test_version_and_disk_failed_are_exported() -> None:
    assert blockstore.__version__ == RELEASE
    assert blockstore.DiskFailed is aio.DiskFailed is blockstore.errors.DiskFailed
