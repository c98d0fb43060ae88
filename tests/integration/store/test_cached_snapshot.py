"""A snapshot whose index is cached on the client returns the same results without contacting the owner."""

from __future__ import annotations

import os
import pickle
import random
import shutil
import time
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import pytest

import blockstore
from blockstore import aio
from blockstore.client.reads import snapshot_index
from blockstore.client.reads.snapshot_index import ABANDONED_SECONDS, PART_PREFIX, PART_SUFFIX, SUFFIX
from blockstore.client.session import VolumeSession
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import Placement
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.volume.journal import writer_driver
from blockstore.volume.maintenance import packing, tasks
from tests.support.sparse_copies import copy_store

NAMES = [f"train/{number:04d}" for number in range(2_500)]


def content(name: str) -> bytes:
    rng = random.Random(name)
    return rng.randbytes(rng.randrange(2 * KiB))


LARGE = random.Random("large").randbytes(3 * MiB)


def fill(bucket: blockstore.Bucket) -> None:
    for first in range(0, len(NAMES), 500):
        with bucket.batch() as batch:
            for name in NAMES[first : first + 500]:
                batch.put(name, content(name), metadata={"kind": "sample"})
    bucket.put("large", LARGE)
    bucket.put("empty", b"")
    bucket.snapshot("v1")
    bucket.delete(NAMES[0])
    bucket.put(NAMES[1], b"changed since")
    bucket.put("train/new", b"after the snapshot")


@pytest.fixture(scope="module")
def connected(cluster: LocalCluster) -> Generator[blockstore.Store]:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        fill(store.create_bucket("cached", policy="ec(2,1)"))
        yield store


@pytest.fixture
def snapshot(connected: blockstore.Store) -> blockstore.Snapshot:
    return connected.bucket("cached").at("v1")


@pytest.fixture
def no_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the test on any request to the owner."""

    def refuse(*_: object) -> NoReturn:
        raise AssertionError("the owner was asked")

    monkeypatch.setattr(VolumeSession, "call", refuse)
    monkeypatch.setattr(VolumeSession, "_call_many", refuse)


@pytest.mark.parametrize("kept", [False, True])
def test_everything_is_read_without_the_owner(
    kept: bool, snapshot: blockstore.Snapshot, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    listed = list(snapshot.list())
    folded = list(snapshot.list("tr", delimiter="/"))
    cached = snapshot.cached(tmp_path if kept else None)
    request.getfixturevalue("no_owner")
    assert [info.name for info in listed] == ["empty", "large", *NAMES]
    assert list(cached.list()) == listed
    assert list(cached.list("tr", delimiter="/")) == folded
    assert cached.read_many(NAMES) == [content(name) for name in NAMES]
    assert cached.read_many([(NAMES[5], 3, 9), ("large", MiB, None), ("empty", 0, 7)]) == [
        content(NAMES[5])[3:9],
        LARGE[MiB:],
        b"",
    ]
    assert cached.get("large") == LARGE
    assert cached.get("large", start=10, end=20) == LARGE[10:20]
    assert cached.get("empty") == b""
    assert cached.stat(NAMES[0]) == listed[2]
    assert cached.stat(NAMES[0]).metadata == {"kind": "sample"}
    with cached.open("large") as file:
        file.seek(2 * MiB)
        assert file.read() == LARGE[2 * MiB :]
    assert sorted(name for batch in cached.samples(prefix="train/") for name, _ in batch) == NAMES
    missing = pytest.raises(NotFound, match=r"'train/new'.*'cached'")
    for call in (cached.get, cached.stat, cached.open):
        with missing:
            call("train/new")
    with missing:
        cached.read_many([NAMES[4], "train/new"])


async def test_async_api_reads_without_the_owner(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    progress: list[int] = []
    async with aio.open(tmp_path) as store:
        bucket = await store.create_bucket("data")
        async with bucket.batch() as batch:
            for name in NAMES[:500]:
                batch.put(name, content(name))
        await bucket.put("large", LARGE)
        plain = await bucket.snapshot("v1")
        cached = await plain.cached(on_progress=progress.append)
        listed = [info async for info in plain.list()]
        request.getfixturevalue("no_owner")
        assert await cached.read_many(NAMES[:500]) == [content(name) for name in NAMES[:500]]
        assert await cached.get("large") == LARGE
        assert [info async for info in cached.list()] == listed
    assert progress[-1] == 501


def test_index_file_is_reused_and_refetched_if_damaged(snapshot: blockstore.Snapshot, tmp_path: Path) -> None:
    fetched: list[int] = []
    cached = partial(snapshot.cached, tmp_path / "maps", on_progress=fetched.append)
    cached()
    (file,) = (tmp_path / "maps").iterdir()
    assert fetched[-1] == len(NAMES) + 2
    fetched.clear()
    assert cached().get(NAMES[7]) == content(NAMES[7])
    assert not fetched
    intact = file.read_bytes()
    for at in (-40, 40, len(intact) // 2):  # in the tail, the first block and a middle block
        damaged = bytearray(intact)
        damaged[at] ^= 1
        file.write_bytes(damaged)
        fetched.clear()
        assert cached().get(NAMES[7]) == content(NAMES[7])
        assert fetched
        assert file.read_bytes() == intact


def test_restored_store_does_not_use_a_stale_index_file(tmp_path: Path) -> None:
    """The restored store reuses sequences and locations for different values."""
    location, copy, maps = tmp_path / "store", tmp_path / "yesterday", tmp_path / "maps"
    with blockstore.open(location) as store:
        store.create_bucket("b").put("old", b"old")
        store.bucket("b").snapshot("before")
    copy_store(location, copy)
    for word in ("wrong", "right"):
        with blockstore.open(location) as store:
            bucket = store.bucket("b")
            for number in range(3):
                bucket.put(f"{word}/{number}", LARGE + word.encode())
            now = bucket.snapshot("now")
            names = [entry.name for entry in now.list()]
            assert [entry.name for entry in now.cached(maps).list()] == names
            assert now.cached(maps).read_many(names) == now.read_many(names)
            with_extents = bucket.at("before").cached(maps)
            assert with_extents.get("old") == b"old"
        if word == "wrong":
            shutil.rmtree(location)
            copy_store(copy, location)


def test_stale_location_is_not_reported_as_corruption(tmp_path: Path) -> None:
    with blockstore.open(tmp_path) as store:
        bucket = store.create_bucket("b")
        for name in ("one", "two"):
            bucket.put(name, LARGE + name.encode())
        cached = bucket.snapshot("s").cached()
        first, two = cached._known.find_many((b"one", b"two"))
        assert first is not None
        assert two is not None
        locations = cached._known.placements_of(two)
        assert locations is not None
        cached._known.note_moved(
            b"one", first, msgspec.structs.replace(first, extents=two.extents), locations
        )
        assert cached.get("one") == LARGE + b"one"
        assert cached.read_many(["two", "one"]) == [LARGE + b"two", LARGE + b"one"]


def test_cache_directory_size_is_bounded(
    snapshot: blockstore.Snapshot, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = snapshot.cached(tmp_path, prefix="train/00")
    (oldest,) = tmp_path.iterdir()
    monkeypatch.setattr(snapshot_index, "DIRECTORY_BYTES_MAX", oldest.stat().st_size + 1_000)
    second = snapshot.cached(tmp_path, prefix="train/01")
    assert not oldest.exists()
    assert [path.suffix for path in tmp_path.iterdir()] == [SUFFIX]
    assert first.get(NAMES[7]) == content(NAMES[7])
    assert second.get(NAMES[100]) == content(NAMES[100])


def test_eviction_spares_the_files_of_the_user(
    snapshot: blockstore.Snapshot, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot.cached(tmp_path, prefix="train/00")
    saved = next(tmp_path.iterdir()).rename(tmp_path / "saved.map")
    paths = [tmp_path / name for name in ("film.part", "0" * 16 + ".part", "app.js.map", "0" * 32 + ".map")]
    for path in paths:
        path.write_bytes(b"mine" * 100)
        os.utime(path, (0, 0))
    monkeypatch.setattr(snapshot_index, "DIRECTORY_BYTES_MAX", 0)
    snapshot.cached(tmp_path, prefix="train/01")
    assert {saved, *paths} < set(tmp_path.iterdir())


def test_only_old_temporary_files_are_removed(snapshot: blockstore.Snapshot, tmp_path: Path) -> None:
    left, written = (tmp_path / f"{PART_PREFIX}{digit * 16}{PART_SUFFIX}" for digit in "01")
    for path in (left, written):
        path.touch()
    long_ago = time.time() - ABANDONED_SECONDS - 60
    os.utime(left, (long_ago, long_ago))
    snapshot.cached(tmp_path, prefix="train/00")
    assert not left.exists()
    assert written.exists()


def test_index_too_large_for_memory_suggests_a_directory(
    snapshot: blockstore.Snapshot, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_index, "INDEX_BYTES_MAX", 100_000)
    with pytest.raises(InvalidRequest, match="directory"):
        snapshot.cached()
    assert len(snapshot.cached(prefix="train/00")._known) == 100
    assert len(snapshot.cached(tmp_path)._known) == len(NAMES) + 2


def test_a_directory_that_cannot_be_used_is_refused(snapshot: blockstore.Snapshot, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(InvalidRequest, match=str(tmp_path / "file")):
        snapshot.cached(tmp_path / "file")


def test_store_error_is_not_reported_as_a_directory_error(
    connected: blockstore.Store, tmp_path: Path
) -> None:
    bucket = connected.create_bucket("shrinking")
    taken = bucket.snapshot("v1")
    bucket.delete_snapshot("v1")
    with pytest.raises(NotFound, match="snapshot"):
        taken.cached(tmp_path)
    assert not list(tmp_path.iterdir())


def test_objects_outside_the_cached_prefix_are_readable(snapshot: blockstore.Snapshot) -> None:
    cached = snapshot.cached(prefix="train/1")
    names = [NAMES[3], NAMES[1_003], "large"]
    assert cached.read_many(names) == [content(NAMES[3]), content(NAMES[1_003]), LARGE]
    assert cached.get(NAMES[3]) == content(NAMES[3])
    assert [info.name for info in cached.list("train/0")] == NAMES[:1_000]
    with pytest.raises(NotFound, match="'nothing'"):
        cached.get("nothing")


@pytest.mark.parametrize("kept", [False, True])
def test_a_cached_snapshot_may_be_sent_to_another_process(
    kept: bool, snapshot: blockstore.Snapshot, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    sent = pickle.dumps(snapshot.cached(tmp_path if kept else None, prefix="train/"))
    assert (len(sent) < 10_000) == kept
    request.getfixturevalue("no_owner")
    received = pickle.loads(sent)
    try:
        assert received.read_many(NAMES) == [content(name) for name in NAMES]
    finally:
        received._bridge.close()  # normally done at process exit


def test_values_moved_by_packing_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer_driver, "CHUNK_BYTES_MAX", 4 * MiB)
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 20)
    for name in ("CHECKPOINT_POLL_SECONDS", "CLEANUP_SECONDS", "PACK_POLL_SECONDS"):
        monkeypatch.setattr(tasks, name, 0.05)
    for name in ("RETIRED_JOURNAL_BYTES_MIN", "GAIN_BYTES_MIN"):
        monkeypatch.setattr(packing, name, 1_000)
    monkeypatch.setattr(
        snapshot_index, "STALE_READS_MIN", 10**9
    )  # This test covers the time before a refetch.
    moved: list[object] = []
    note_moved = snapshot_index.SnapshotIndex.note_moved

    def note(cached: snapshot_index.SnapshotIndex, key: bytes, *rest: Any) -> None:
        moved.append((key, rest[1].extents))
        note_moved(cached, key, *rest)

    monkeypatch.setattr(snapshot_index.SnapshotIndex, "note_moved", note)
    with blockstore.open([tmp_path / str(number) for number in range(3)]) as store:
        bucket = store.create_bucket("data", policy="ec(2,1)")
        fill(bucket)
        cached = bucket.at("v1").cached()
        number = 0
        while not moved:
            bucket.put(f"more/{number}", bytes(64 * KiB))
            number += 1
            assert cached.get(NAMES[0]) == content(NAMES[0])
        assert cached.read_many(NAMES) == [content(name) for name in NAMES]
        assert cached.get("large") == LARGE
        n_moved = len(moved)
        assert cached.read_many(NAMES[:100]) == [content(name) for name in NAMES[:100]]
        # Packing continues, so a value may have moved again, but no location is fetched twice.
        assert not set(moved[n_moved:]) & set(moved[:n_moved]), "the new locations were not cached"
        for name in NAMES:
            cached._known.note_moved(name.encode(), *_nowhere(cached, name))
        bucket.delete_snapshot("v1")
        with pytest.raises(NotFound, match=r"snapshot.*deleted"):
            cached.get(NAMES[0])


def _nowhere(
    cached: blockstore.CachedSnapshot, name: str
) -> tuple[StoredVersion, StoredVersion, dict[ChunkId, Placement]]:
    """Return arguments for `note_moved` that place the value in a nonexistent chunk."""
    (version,) = cached._known.find_many((name.encode(),))
    assert version is not None
    gone = ChunkId(cached._known.tail.volume, 1, 10**6)
    extents = (msgspec.structs.replace(version.extents[0], chunk=gone),) if version.size else ()
    return version, msgspec.structs.replace(version, extents=extents), {gone: Placement(1, 0, (DiskId(1),))}
