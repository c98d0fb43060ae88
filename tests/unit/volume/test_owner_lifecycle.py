"""An owner on an in-process node: restarts, checkpoints, snapshots and garbage collection.

The node, disk and clock are real; only the polling intervals are shortened.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, cast

import pytest
import trio

from blockstore import aio
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    ABSENT,
    ListKeys,
    Lookup,
    LookupMany,
    Put,
    SnapshotList,
)
from blockstore.errors import NotFound, Unavailable
from blockstore.ids import KiB, MiB, RequestId, SessionId
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.maintenance import packing, tasks
from tests.support.node_harness import running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "PACK_POLL_SECONDS", 0.02)


async def contents(bucket: aio.Bucket | aio.Snapshot) -> dict[str, bytes]:
    return {entry.name: await bucket.get(entry.name) async for entry in bucket.list()}


async def test_retry_gets_same_result_from_next_owner(tmp_path: Path) -> None:
    value, request = b"value", RequestId(SessionId(77), 5)
    op = Put(b"key", b"", len(value), crc32c(value), (), ABSENT)
    async with running(tmp_path) as harness:
        await harness.store.create_bucket("x")
        first = await harness.call(op, request, value)
        assert await harness.call(op, request, value) == first
    async with running(tmp_path) as harness:
        assert await harness.call(op, request, value) == first


async def test_retry_gets_same_result_after_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 1)
    value, request = b"value", RequestId(SessionId(77), 5)
    op = Put(b"key", b"", len(value), crc32c(value), (), ABSENT)
    async with running(tmp_path) as harness:
        await harness.store.create_bucket("x")
        first = await harness.call(op, request, value)
        await async_wait_until(lambda: harness.checkpointed() >= first.sequence)
    async with running(tmp_path) as harness:
        assert await harness.call(op, request, value) == first


async def test_a_checkpoint_and_a_restart_give_the_same_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 50)
    chance = random.Random(1)
    head: dict[str, bytes] = {}
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        snapshot_contents: dict[str, bytes] = {}
        for number in range(300):
            name = f"{chance.randrange(60):02d}"
            if name in head and chance.random() < 0.3:
                await bucket.delete(name)
                del head[name]
            else:
                head[name] = chance.randbytes(chance.choice((0, 10, 5_000)))
                await bucket.put(name, head[name])
            if number == 150:
                await bucket.snapshot("s")
                snapshot_contents = dict(head)
        await bucket.put("large", large := chance.randbytes(300 * KiB))
        head["large"] = large
        await async_wait_until(lambda: harness.checkpointed() > 200)
        assert await contents(bucket) == head
    for _ in range(2):
        async with running(tmp_path) as harness:
            bucket = await harness.store.bucket("x")
            assert await contents(bucket) == head
            assert await contents(await bucket.at("s")) == snapshot_contents
            assert (await bucket.facts())["keys"] == len(head)


@pytest.mark.parametrize("attempt", range(3))  # on a busy machine a checkpoint may find no write in flight
async def test_checkpoint_under_load_preserves_writes_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, attempt: int
) -> None:
    written: dict[str, bytes] = {}

    async def write(bucket: aio.Bucket, writer: int) -> None:
        for number in range(1_000_000):
            name = f"{writer}/{number}"
            await bucket.put(name, name.encode())
            written[name] = name.encode()

    def sync_slowly(descriptor: int) -> None:
        time.sleep(0.02)
        sync(descriptor)

    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        sync = os.fdatasync
        monkeypatch.setattr(os, "fdatasync", sync_slowly)  # keeps a batch in flight at all times
        async with trio.open_nursery() as nursery:
            for writer in range(8):
                nursery.start_soon(write, bucket, writer)
            await async_wait_until(lambda: len(written) > 50)
            monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 1)
            await async_wait_until(lambda: harness.checkpointed() > 0)
            monkeypatch.undo()  # no further checkpoints
            enough = len(written) + 50
            await async_wait_until(lambda: len(written) > enough)
            nursery.cancel_scope.cancel()
    async with running(tmp_path) as harness:
        stored = await contents(await harness.store.bucket("x"))
        assert {name: stored.get(name) for name in written} == written


async def test_owner_without_node_lease_rejects_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node may already own the volume and have changed it."""

    def lease_valid(_: float) -> bool:
        return False

    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        await bucket.put("key", b"value")
        monkeypatch.setattr(harness.node.control, "lease_valid", lease_valid)
        for op in (Lookup(b"key"), LookupMany((b"key",)), ListKeys(), SnapshotList()):
            with pytest.raises(Unavailable, match="lease"):
                await harness.ask(op)


async def test_deleting_snapshot_reclaims_its_fragments(tmp_path: Path) -> None:
    value = random.Random(1).randbytes(300 * KiB)
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        await bucket.put("large", value)
        await bucket.snapshot("s")
    async with running(tmp_path) as harness:  # the takeover seals the first session's chunk
        bucket = await harness.store.bucket("x")
        await bucket.delete("large")
        before = harness.n_fragments()
        assert await (await bucket.at("s")).get("large") == value
        await bucket.delete_snapshot("s")
        await async_wait_until(lambda: harness.n_fragments() < before)
        assert (await bucket.facts())["live_bytes"] == 0
        with pytest.raises(NotFound):
            await bucket.get("large")


async def test_checkpointed_journal_is_deleted_once_its_values_are_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        for number in range(20):
            await bucket.put(f"{number}", b"v" * 1_000)
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 1)
    async with running(tmp_path) as harness:
        bucket = await harness.store.bucket("x")
        for number in range(20):
            await bucket.put(f"{number}", b"w" * 1_000)  # nothing refers to the first chunk any more
        await async_wait_until(lambda: harness.checkpointed() >= 40)
        chunks = int((await bucket.facts())["chunks"])
        await async_wait_until(lambda: harness.n_fragments() <= chunks)
        assert await contents(bucket) == {f"{number}": b"w" * 1_000 for number in range(20)}
    async with running(tmp_path) as harness:
        bucket = await harness.store.bucket("x")
        assert await contents(bucket) == {f"{number}": b"w" * 1_000 for number in range(20)}


async def test_multi_chunk_value_survives_collection_during_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    n_tidied = 0
    end_idle_grants = OwnerCore.end_idle_grants

    def counted(self: OwnerCore, now: float) -> None:
        nonlocal n_tidied
        n_tidied += 1
        end_idle_grants(self, now)

    monkeypatch.setattr(OwnerCore, "end_idle_grants", counted)

    async def two_tidyings() -> None:
        enough = n_tidied + 2
        await async_wait_until(lambda: n_tidied >= enough)

    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        await bucket.put("small", b"wakes the volume")
        source = _Source(80 * MiB, two_tidyings)  # a chunk is 64 MiB
        await bucket.put("large", cast("BinaryIO", source))
        assert await bucket.get("large", start=70 * MiB, end=70 * MiB + 8) == b"70707070"


async def test_small_values_are_packed_into_stripes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "RETIRED_JOURNAL_BYTES_MIN", 1)
    chance = random.Random(1)
    head = {f"{number:03d}": chance.randbytes(chance.randrange(20 * KiB)) for number in range(300)}
    async with running(tmp_path / "disk", 3) as harness:
        bucket = await harness.store.create_bucket("x", policy="ec(2,1)")
        for name, value in head.items():
            await bucket.put(name, value)
        await bucket.snapshot("s")
        snapshot_contents = dict(head)
        for number in range(0, 300, 3):
            name = f"{number:03d}"
            head[name] = b"new" + head[name]
            await bucket.put(name, head[name])
    n_bytes = sum(map(len, snapshot_contents.values())) + sum(
        len(head[name]) for name in head if head[name] != snapshot_contents[name]
    )
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 1)

    async def is_there(bucket: aio.Bucket) -> None:
        assert await contents(bucket) == head
        assert await contents(await bucket.at("s")) == snapshot_contents
        many = await bucket.read_many([(name, 1, 3) for name in head])
        assert many == [value[1:3] for value in head.values()]

    async with running(tmp_path / "disk") as harness:
        bucket = await harness.store.bucket("x")
        await bucket.put("last", b"")  # so that a checkpoint leaves the first journal behind
        head["last"] = b""
        with trio.fail_after(LIMIT_SECONDS):
            while int((await bucket.facts())["packed_bytes"]) < n_bytes:
                await is_there(bucket)
        await is_there(bucket)
    async with running(tmp_path / "disk") as harness:
        await is_there(await harness.store.bucket("x"))


async def test_mostly_dead_chunk_is_reclaimed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "GAIN_BYTES_MIN", MiB)
    chance = random.Random(1)
    head = {f"{number}": chance.randbytes(300 * KiB) for number in range(20)}
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        for name, value in head.items():
            await bucket.put(name, value)
    async with running(tmp_path) as harness:  # the takeover seals the first session's chunk
        bucket = await harness.store.bucket("x")
        for number in range(15):
            await bucket.delete(f"{number}")
            del head[f"{number}"]
        with trio.fail_after(LIMIT_SECONDS):
            while int((await bucket.facts())["stored_bytes"]) > 2 * 5 * 300 * KiB:
                assert await contents(bucket) == head
        assert await contents(bucket) == head
    async with running(tmp_path) as harness:
        assert await contents(await harness.store.bucket("x")) == head


class _Source:
    """A slow, non-seekable stream."""

    def __init__(self, n_bytes: int, wait: Callable[[], Awaitable[None]]) -> None:
        self._n_bytes, self._wait, self._position = n_bytes, wait, 0

    def read(self, n_bytes: int) -> bytes:
        trio.from_thread.run(self._wait)
        n_bytes = min(n_bytes, self._n_bytes - self._position, MiB)
        self._position += n_bytes
        return b"%02d" % ((self._position - n_bytes) // MiB) * (n_bytes // 2)

    def seekable(self) -> bool:
        return False
