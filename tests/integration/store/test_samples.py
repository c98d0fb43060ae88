"""`samples()` in the blocking and async APIs, in this process and in data loader workers."""

from __future__ import annotations

import multiprocessing
import pickle
import random
from collections.abc import Generator
from functools import partial
from multiprocessing.context import ForkContext, SpawnContext
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import KiB

NAMES = [f"train/{number:04d}" for number in range(200)]
WORKERS = 3


def content(name: str) -> bytes:
    rng = random.Random(name)
    return rng.randbytes(rng.randrange(8 * KiB))


def fill(bucket: blockstore.Bucket) -> None:
    for name in NAMES:
        bucket.put(name, content(name))
    bucket.put("README", b"not a sample")
    bucket.snapshot("v1")
    bucket.delete(NAMES[0])
    bucket.put(NAMES[1], b"changed since")


@pytest.fixture(scope="module")
def connected(cluster: LocalCluster) -> Generator[blockstore.Store]:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        fill(store.create_bucket("samples"))
        yield store


@pytest.fixture
def snapshot(connected: blockstore.Store) -> blockstore.Snapshot:
    return connected.bucket("samples").at("v1")


@pytest.mark.parametrize("prefetch", [0, 4])
def test_an_epoch_is_every_sample_of_the_snapshot_once(snapshot: blockstore.Snapshot, prefetch: int) -> None:
    samples = snapshot.samples(seed=1, epoch=2, batch=16, prefix="train/", prefetch=prefetch)
    assert len(samples) == 13
    batches = list(samples)
    assert [len(batch) for batch in batches] == [16] * 12 + [8]
    order = [name for batch in batches for name, _ in batch]
    assert sorted(order) == NAMES
    assert order != NAMES
    assert all(data == content(name) for batch in batches for name, data in batch)
    assert samples.position == 13
    assert list(samples) == []


def test_one_snapshot_gives_samples_below_several_prefixes(snapshot: blockstore.Snapshot) -> None:
    for prefix, expected in (("train/00", NAMES[:100]), ("train/01", NAMES[100:]), ("", ["README", *NAMES])):
        actual = [name for batch in snapshot.samples(prefix=prefix) for name, _ in batch]
        assert sorted(actual) == expected


@pytest.mark.parametrize("prefetch", [0, 2])
def test_failed_batch_is_retried_on_the_next_call(
    snapshot: blockstore.Snapshot, monkeypatch: pytest.MonkeyPatch, prefetch: int
) -> None:
    whole = list(snapshot.samples(batch=40))
    read, calls = snapshot.read_many, iter(range(100))

    def read_or_fail(names: list[str], **options: float) -> list[bytes]:
        if next(calls) in (0, 3):
            raise Unavailable("The owner is away.")
        return read(names, **options)

    monkeypatch.setattr(snapshot, "read_many", read_or_fail)
    samples = snapshot.samples(batch=40, prefetch=prefetch)
    actual = list[list[tuple[str, bytes]]]()
    n_failed = 0
    while samples.position < len(samples):
        try:
            actual.append(next(samples))
        except Unavailable:
            n_failed += 1
    assert (actual, n_failed) == (whole, 2)


def test_iteration_resumes_from_a_position(snapshot: blockstore.Snapshot) -> None:
    whole = list(snapshot.samples(seed=1, batch=16))
    with snapshot.samples(seed=1, batch=16) as samples:
        first = [next(samples) for _ in range(5)]
    rest = list(snapshot.samples(seed=1, batch=16, start=samples.position))
    assert first + rest == whole
    assert list(snapshot.samples(seed=1, batch=16, epoch=1)) != whole


def worker(samples: blockstore.Samples, queue: multiprocessing.Queue[list[str]]) -> None:
    queue.put([name for batch in samples for name, data in batch if data == content(name)])


@pytest.mark.parametrize("context", [multiprocessing.get_context(name) for name in ["fork", "spawn"]])
def test_loader_processes_share_an_epoch(
    snapshot: blockstore.Snapshot, context: ForkContext | SpawnContext
) -> None:
    queue: multiprocessing.Queue[list[str]] = context.Queue()
    workers = [
        context.Process(
            target=worker,
            args=(
                snapshot.samples(seed=3, rank=rank, world_size=WORKERS, batch=8, prefix="train/"),
                queue,
            ),
        )
        for rank in range(WORKERS)
    ]
    for entry in workers:
        entry.start()
    seen = [queue.get(timeout=60) for _ in workers]
    for entry in workers:
        entry.join(60)
        assert entry.exitcode == 0
    assert sorted(name for names in seen for name in names) == NAMES


def test_pickling_started_samples_suggests_the_start_option(snapshot: blockstore.Snapshot) -> None:
    with snapshot.samples(batch=16) as samples:
        next(samples)
        with pytest.raises(InvalidRequest, match="start=1"):
            pickle.dumps(samples)


def test_bad_arguments_are_refused_immediately(snapshot: blockstore.Snapshot) -> None:
    wrong = (
        partial(snapshot.samples, rank=1),
        partial(snapshot.samples, world_size=0),
        partial(snapshot.samples, batch=0),
        partial(snapshot.samples, start=-1),
        partial(snapshot.samples, prefetch=-1),
    )
    for call in wrong:
        with pytest.raises(InvalidRequest):
            call()


def test_samples_of_an_embedded_store_can_be_pickled(tmp_path: Path) -> None:
    with blockstore.open(tmp_path) as store:
        bucket = store.create_bucket("data")
        fill(bucket)
        snapshot = bucket.at("v1")
        batches = list(snapshot.samples(seed=1, batch=50, prefix="train/"))
        assert sorted(name for batch in batches for name, _ in batch) == NAMES
        again = pickle.loads(pickle.dumps(snapshot.samples(seed=1, batch=50, prefix="train/")))
        assert list(again) == batches


async def test_async_api_yields_the_same_batches(tmp_path: Path) -> None:
    def expected() -> list[list[tuple[str, bytes]]]:
        with blockstore.open(tmp_path) as store:
            fill(store.create_bucket("data"))
            return list(store.bucket("data").at("v1").samples(seed=9, batch=16, rank=1, world_size=2))

    blocking = await trio.to_thread.run_sync(expected)
    async with aio.open(tmp_path) as store:
        snapshot = await (await store.bucket("data")).at("v1")
        async with snapshot.samples(seed=9, batch=16, rank=1, world_size=2) as batches:
            assert [batch async for batch in batches] == blocking
        async with snapshot.samples(batch=16, prefetch=0) as batches:
            assert len(await anext(batches)) == 16
