"""A handle to a deleted volume never reads or writes a new volume with the same name."""

from __future__ import annotations

import pickle
import random
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pytest

import blockstore
from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import NotFound, TakenOver
from blockstore.ids import KiB, MiB
from tests.support.store.variants import StoreVariant

LARGE = random.Random(7).randbytes(3 * MiB)
GONE = "for this handle"


@pytest.fixture
async def other(store: aio.Store, store_variant: StoreVariant) -> AsyncGenerator[aio.Store]:
    """The store that reuses the name: a second client for a cluster, otherwise the same store."""
    if "credentials" not in store_variant.arguments:
        yield store
        return
    async with store_variant.open() as second:
        yield second


@pytest.fixture
def name() -> str:
    return f"v-{uuid.uuid4().hex}"


async def load(store: aio.Store, name: str, value: bytes) -> aio.Bucket:
    """Create a bucket with the same keys, sequences and snapshot on every call."""
    bucket = await store.create_bucket(name)
    await bucket.put("a", value)
    await bucket.put("large", value + LARGE)
    await bucket.snapshot("v1")
    return bucket


async def all_of(listing: Any) -> list[Any]:
    return [entry async for entry in listing]


async def assert_not_found(message: str, calls: Sequence[Callable[[], Awaitable[object]]]) -> None:
    for number, call in enumerate(calls):
        with pytest.raises(NotFound) as raised:
            await call()
        assert message in str(raised.value), f"call {number}"


async def assert_old_data_or_not_found(read: Callable[[], Awaitable[bytes]], own: bytes) -> None:
    """Check that a read returns the old data or NotFound. Cached locations work until they are freed."""
    with suppress(NotFound):
        assert await read() == own


async def test_stale_device_handle_cannot_access_the_new_device(
    store: aio.Store, other: aio.Store, name: str
) -> None:
    old = await store.create_block_device(name, MiB)
    await old.write(0, b"old")
    before = await old.snapshot("s")
    reader = await store.block_device(name)
    await other.delete_block_device(name)
    new = await other.create_block_device(name, MiB)
    await new.write(0, b"new")
    await new.snapshot("s")
    await assert_not_found(
        f"block device {name!r} {GONE}",
        (
            lambda: old.write(0, b"OLD"),
            lambda: old.write(1, bytes(64 * KiB)),
            lambda: old.discard(0, MiB),
            lambda: old.resize(2 * MiB),
            lambda: old.snapshot("t"),
            lambda: old.clone("s", f"{name}-clone"),
            lambda: old.delete_snapshot("s"),
            lambda: old.flatten(),
            lambda: reader.read(0, 3),
            lambda: reader.facts(),
            lambda: all_of(old.diff("s")),
        ),
    )
    await assert_old_data_or_not_found(lambda: old.read(0, 3), b"old")
    await assert_old_data_or_not_found(lambda: before.read(0, 3), b"old")
    assert await new.read(0, 3) == b"new"
    assert [snapshot.name for snapshot in await new.snapshots()] == ["s"]
    newest = await store.block_device(name, writable=True)
    with pytest.raises(TakenOver):
        await new.write(0, b"NEW")
    assert await newest.read(0, 3) == b"new"


async def test_stale_bucket_handle_cannot_access_the_new_bucket(
    store: aio.Store, other: aio.Store, name: str
) -> None:
    old = await load(store, name, b"cat")
    unused = await store.bucket(name)
    snapshot = await old.at("v1")
    cached = await snapshot.cached()
    file = await old.open("large")
    batch = old.batch()
    batch.put("b", b"from a batch")
    await other.delete_bucket(name)
    new = await load(other, name, b"dog")
    await assert_not_found(
        f"bucket {name!r} {GONE}",
        (
            lambda: unused.put("a", b"CAT"),
            lambda: unused.get("a"),
            lambda: old.put("a", b"CAT"),
            lambda: old.put("large", LARGE),
            lambda: old.delete("a"),
            lambda: batch.commit(),
            lambda: old.read_many(["a", "large"]),
            lambda: old.stat("a"),
            lambda: old.open("a"),
            lambda: old.log("a"),
            lambda: all_of(old.list()),
            lambda: all_of(old.diff("v1")),
            lambda: old.snapshot("v2"),
            lambda: old.hold_snapshot("v1"),
            lambda: old.delete_snapshot("v1"),
            lambda: old.restore("a", at="v1"),
            lambda: old.rollback("v1"),
            lambda: old.clone("v1", f"{name}-clone"),
            lambda: old.flatten(),
            lambda: snapshot.get("a"),
            lambda: snapshot.read_many(["a"]),
            lambda: all_of(snapshot.list()),
            lambda: snapshot.cached(),
        ),
    )
    await assert_old_data_or_not_found(lambda: cached.get("a"), b"cat")
    await assert_old_data_or_not_found(lambda: cached.get("large"), b"cat" + LARGE)
    async with file:
        await assert_old_data_or_not_found(lambda: file.read(), b"cat" + LARGE)
    assert await new.read_many(["a", "large"]) == [b"dog", b"dog" + LARGE]
    assert [entry.name for entry in await all_of(new.list())] == ["a", "large"]
    assert [item.name for item in await new.snapshots()] == ["v1"]
    assert await (await store.bucket(name)).get("a") == b"dog"


async def test_stale_handle_cannot_access_a_clone_or_another_kind(
    store: aio.Store, other: aio.Store, name: str
) -> None:
    template = await load(other, f"{name}-template", b"dog")
    old = await load(store, name, b"cat")
    await other.delete_bucket(name)
    clone = await template.clone("v1", name)
    await assert_not_found(GONE, (lambda: old.put("a", b"CAT"), lambda: old.get("a")))
    assert await clone.get("a") == b"dog"
    await other.delete_bucket(name)
    await other.create_block_device(name, MiB)
    await assert_not_found(
        GONE, (lambda: old.get("a"), lambda: clone.get("a"), lambda: clone.put("a", b"DOG"))
    )


async def test_exist_ok_handle_is_bound_to_the_existing_bucket(store: aio.Store, name: str) -> None:
    first = await store.create_bucket(name, exist_ok=True)
    again = await store.create_bucket(name, exist_ok=True)
    await again.put("a", b"1")
    assert await first.get("a") == b"1"
    await store.delete_bucket(name)
    await assert_not_found(
        f"There is no bucket {name!r}.", (lambda: again.get("a"), lambda: first.put("a", b"2"))
    )
    new = await store.create_bucket(name, exist_ok=True)
    await assert_not_found(GONE, (lambda: again.get("a"), lambda: first.put("a", b"2")))
    assert await all_of(new.list()) == []


async def test_stale_snapshot_handle_cannot_read_the_new_snapshot(store: aio.Store, name: str) -> None:
    bucket = await load(store, name, b"cat")
    device = await store.create_block_device(f"{name}-device", MiB)
    await device.write(0, b"cat")
    old, old_of_device = await bucket.at("v1"), await device.snapshot("v1")
    await bucket.delete_snapshot("v1")
    await device.delete_snapshot("v1")
    await bucket.put("a", b"dog")
    await device.write(0, b"dog")
    new, new_of_device = await bucket.snapshot("v1"), await device.snapshot("v1")
    await assert_not_found(
        "it was deleted", (lambda: old.get("a"), lambda: all_of(old.list()), lambda: old.cached())
    )
    await assert_not_found("it was deleted", (lambda: old_of_device.read(0, 3),))
    assert (await new.get("a"), await new_of_device.read(0, 3)) == (b"dog", b"dog")


# --- sent to other processes


@pytest.fixture
def connected(cluster: LocalCluster) -> Generator[blockstore.Store]:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        yield store


def fill(store: blockstore.Store, name: str, value: bytes) -> blockstore.Snapshot:
    bucket = store.create_bucket(name)
    bucket.put("a", value)
    return bucket.snapshot("v1")


@contextmanager
def received(sent: bytes) -> Generator[Any]:
    """Unpickle a tuple that starts with a snapshot, and close its connection afterwards."""
    things = pickle.loads(sent)
    try:
        yield things
    finally:
        things[0]._bridge.close()


def test_pickled_handle_does_not_read_the_new_bucket(connected: blockstore.Store, name: str) -> None:
    snapshot = fill(connected, name, b"cat")
    sent = pickle.dumps((snapshot, connected.bucket(name), snapshot.samples(prefetch=0)))
    with received(sent) as (_, bucket, samples):
        assert (bucket.get("a"), dict(next(samples))) == (b"cat", {"a": b"cat"})
    connected.delete_bucket(name)
    fill(connected, name, b"dog")
    with received(sent) as (snapshot, bucket, samples):
        for call in (partial(snapshot.get, "a"), partial(bucket.get, "a"), partial(next, samples)):
            with pytest.raises(NotFound, match=GONE):
                call()
