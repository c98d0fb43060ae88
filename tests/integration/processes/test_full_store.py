"""A full store still accepts deletes and then becomes writable again.

The tests use real files and a patched disk capacity.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore import aio
from blockstore.errors import NoSpace, NotFound
from blockstore.ids import MiB
from blockstore.runtime.disk.real_disk import RealDisk
from blockstore.volume.chunks.table import ChunkTable
from blockstore.volume.maintenance import repair, tasks
from tests.support.waiting import LIMIT_SECONDS, wait_until

VALUE = os.urandom(1 * MiB // 10)
CONCURRENCY = 8


def used_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue  # The file was removed concurrently.
    return total


def limit(monkeypatch: pytest.MonkeyPatch, folder: Path, capacity: int) -> None:
    def free_bytes(_: RealDisk) -> int:
        return max(0, capacity - used_bytes(folder))

    monkeypatch.setattr(RealDisk, "free_bytes", free_bytes)


def fill(bucket: blockstore.Bucket, prefix: str = "") -> list[str]:
    """Put objects until the store is full, and return the names that were stored."""

    def put(name: str) -> str | None:
        try:
            bucket.put(name, VALUE)
        except NoSpace:
            return None
        return name

    names, n_tried, n_per_round = list[str](), 0, 4 * CONCURRENCY
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        while True:
            tried = [f"{prefix}{n_tried + i:05}" for i in range(n_per_round)]
            n_tried += n_per_round
            put_now = [name for name in pool.map(put, tried) if name is not None]
            if not put_now:
                return names
            names += put_now


def put_when_there_is_space(bucket: blockstore.Bucket) -> None:
    """Retry a put until background work has allocated or reclaimed space."""

    def try_put() -> bool:
        with suppress(NoSpace):
            bucket.put("again", VALUE)
            return True
        return False

    wait_until(try_put, "free space", poll_seconds=0.005)


def test_a_full_store_deletes_and_is_writable_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit(monkeypatch, tmp_path, 270 * MiB)
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        put_when_there_is_space(bucket)
        names = ["again", *fill(bucket)]
        assert len(names) > 100

        def fill_unless_reported() -> bool:
            if "disk-full" in {fact.code for fact in store.status().facts}:
                return True
            names.extend(fill(bucket, f"{len(names)} "))  # Use up the space that packing has reclaimed.
            return False

        wait_until(fill_unless_reported, poll_seconds=0)
    # After reopening, the journal needs a new chunk, which must come from the reserve.
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.bucket("b")
        names += fill(bucket, "more ")  # Use up the space that closing reclaimed.
        with pytest.raises(NoSpace):
            bucket.put("large", os.urandom(64 * MiB))
        assert bucket.get(names[0]) == VALUE
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            list(pool.map(bucket.delete, names))
        assert list(bucket.list()) == []
        with pytest.raises(NotFound):
            bucket.get(names[0])
        put_when_there_is_space(bucket)
    with blockstore.open(tmp_path / "store") as store:
        assert [entry.name for entry in store.bucket("b").list()] == ["again"]
        assert store.bucket("b").get("again") == VALUE


def test_mostly_dead_chunks_are_reclaimed_on_full_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every chunk still has live data, which must be moved using only the disk's reserve."""
    limit(monkeypatch, tmp_path, 400 * MiB)
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        names = fill(bucket)
        assert len(names) > 1_000
        bucket.delete_many([name for number, name in enumerate(names) if number % 10])
        put_when_there_is_space(bucket)
        more = list[str]()
        while len(more) < len(names) / 2:  # Space returns one chunk at a time, and puts fail in between.
            more += fill(bucket, f"more {len(more)} ")
        assert set(bucket.read_many([*names[::10], *more])) == {VALUE}


def put_soon(path: Path, name: str, value: bytes) -> None:
    """Reopen the store until the put succeeds. Each close reclaims space for up to two seconds."""

    def try_put() -> bool:
        try:
            with blockstore.open(path) as store:
                store.bucket("b").put(name, value)
        except NoSpace:
            return False
        return True

    wait_until(try_put, "free space")


async def test_close_frees_the_space_of_an_unfinished_put(tmp_path, monkeypatch):
    monkeypatch.setattr("blockstore.daemon.node.SHORTEN_SECONDS_MAX", LIMIT_SECONDS)

    async def read_and_fail():
        for _ in range(1500):
            yield VALUE
        assert used_bytes(tmp_path) > 100 * MiB
        raise EOFError

    async with aio.open(tmp_path / "store") as store:
        bucket = await store.create_bucket("b")
        with pytest.raises(EOFError):
            await bucket.put("unfinished", read_and_fail())
    assert used_bytes(tmp_path) < 50 * MiB


def test_put_that_fails_with_no_space_leaks_no_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This also holds for processes that open the store only briefly."""
    limit(monkeypatch, tmp_path, 270 * MiB)
    large = os.urandom(190 * MiB)
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        with pytest.raises(NoSpace):
            bucket.put("too large", large + large)
        put_when_there_is_space(bucket)
    for _ in range(2):
        put_soon(tmp_path / "store", "fits", large)
        with blockstore.open(tmp_path / "store") as store, pytest.raises(NoSpace):
            store.bucket("b").put("too much", large)
        with blockstore.open(tmp_path / "store") as store:
            assert store.bucket("b").get("fits") == large
            store.bucket("b").delete("fits")


def test_briefly_opened_store_deletes_strays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fragment becomes a stray if its owner stops between dropping the chunk and deleting it."""
    monkeypatch.setattr(repair, "SCAN_SECONDS", 3600.0)  # No owner lives until a periodic pass.
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 3600.0)
    with monkeypatch.context() as patch:
        patch.setattr(tasks.VolumeMaintenance, "_send_deletions", lambda _: None)
        with blockstore.open(tmp_path / "store") as store:
            bucket = store.create_bucket("b")
            bucket.put("kept", VALUE)
            bucket.put("large", os.urandom(65 * MiB))  # Fills and seals one chunk.
            bucket.delete("large")
    monkeypatch.setattr(ChunkTable, "take_dropped", lambda _: [])  # As if a checkpoint covered the drop.
    assert used_bytes(tmp_path) > 64 * MiB
    for _ in range(50):
        with blockstore.open(tmp_path / "store") as store:
            assert store.bucket("b").get("kept") == VALUE
        if used_bytes(tmp_path) < 64 * MiB:
            return
    pytest.fail("no space came back")
