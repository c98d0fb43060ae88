"""`exists`, `copy`, `rename` and `delete_many`, through both APIs, embedded and on a cluster."""

from __future__ import annotations

import random

import pytest

from blockstore import aio
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import KiB, MiB
from tests.api.named_errors import raises_for
from tests.support.store.variants import put_all

SIZES = (0, 5, 128 * KiB, 3 * MiB + 7)
"""The first three sizes are stored in the journal, the last in chunks."""


def some_bytes(size: int) -> bytes:
    return random.Random(size).randbytes(size)


async def names_in(bucket: aio.Bucket) -> list[str]:
    return [entry.name async for entry in bucket.list()]


async def test_exists(store: aio.Store, bucket: aio.Bucket) -> None:
    await bucket.put("a", b"")
    snapshot = await bucket.snapshot("s")
    await bucket.delete("a")
    assert (await bucket.exists("a"), await snapshot.exists("a")) == (False, True)
    assert (await bucket.exists("other"), await snapshot.exists("other")) == (False, False)
    await store.delete_bucket(bucket.name)
    with raises_for(NotFound, "bucket", bucket.name):
        await bucket.exists("a")


async def test_copy_preserves_data_and_metadata(bucket: aio.Bucket) -> None:
    for size in SIZES:
        original = await bucket.put("from", some_bytes(size), metadata={"size": str(size)})
        replaced = await bucket.put("to", b"replaced")
        await bucket.copy("from", "to")
        await bucket.put("from", b"changed since")
        copied = await bucket.stat("to")
        assert (copied.size, copied.metadata) == (size, {"size": str(size)})
        assert copied.modified > replaced.modified > original.modified
        assert await bucket.get("to") == some_bytes(size)
    assert await bucket.snapshots() == []


async def test_rename_removes_source(bucket: aio.Bucket) -> None:
    for size in SIZES:
        await bucket.put("from", some_bytes(size), metadata={"k": "v"})
        await bucket.rename("from", "to")
        assert await names_in(bucket) == ["to"]
        assert await bucket.get("to") == some_bytes(size)
        assert (await bucket.stat("to")).metadata == {"k": "v"}
    assert await bucket.snapshots() == []


async def test_large_objects_are_copied_by_reference(bucket: aio.Bucket) -> None:
    await bucket.put("large", some_bytes(8 * MiB))
    before = await bucket.facts()
    for index in range(4):
        await bucket.copy("large", f"{index}")
    await bucket.rename("large", "new")
    after = await bucket.facts()
    assert float(after["written_bytes"]) - float(before["written_bytes"]) < MiB
    assert await bucket.read_many(["0", "3", "new"]) == [some_bytes(8 * MiB)] * 3


async def test_copy_and_rename_of_missing_object_fail(bucket: aio.Bucket) -> None:
    await bucket.put("a", b"1")
    for method in (bucket.copy, bucket.rename):
        with raises_for(NotFound, "object", "never", match="bucket '"):
            await method("never", "a")
        with raises_for(NotFound, "object", "never", match="bucket '"):
            await method("never", "never")
        with pytest.raises(InvalidRequest):
            await method("a", "")
        await method("a", "a")
    assert await bucket.get("a") == b"1"


async def test_delete_many_skips_missing_objects(bucket: aio.Bucket) -> None:
    names = [f"{index:04}" for index in range(1_500)]
    await put_all(bucket, names, b"")
    assert await bucket.delete_many(["0000", "never", "0001", "0000"]) == 2
    assert await bucket.delete_many([]) == 0
    assert await bucket.delete_many(["never"]) == 0
    with pytest.raises(InvalidRequest, match=r"\['1499'\]"):
        await bucket.delete_many("1499")
    assert await bucket.delete_many(name for name in names if name != "1000") == 1_497
    assert await names_in(bucket) == ["1000"]


async def test_delete_many_accepts_maximum_length_names(bucket: aio.Bucket) -> None:
    names = [f"{index:04}" + "n" * 1_020 for index in range(900)]
    for start in range(0, len(names), 300):
        async with bucket.batch() as batch:
            for name in names[start : start + 300]:
                batch.put(name, b"")
    assert await bucket.delete_many(names) == 900
    assert await names_in(bucket) == []
