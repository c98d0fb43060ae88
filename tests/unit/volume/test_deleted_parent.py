"""Data of a deleted parent volume is retained for its clones, repaired and reclaimed across restarts."""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from blockstore import aio
from blockstore.codec.files.control_record import DELETED
from blockstore.codec.messages import Lookup, Put, SnapshotCreate, VolumeOp
from blockstore.errors import NotFound, NotOwner
from blockstore.ids import ChunkId, KiB, VolumeId
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.maintenance import clones, flatten, tasks
from blockstore.volume.maintenance.tasks import VolumeMaintenance
from tests.support.node_harness import VOLUME, NodeHarness, client, running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until

LARGE = random.Random(1).randbytes(300 * KiB)
LATER = random.Random(2).randbytes(300 * KiB)


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)
    monkeypatch.setattr(clones, "ANCHOR_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(flatten, "POLL_SECONDS", 0.02)


async def cloned(harness: NodeHarness, policy: str = "replicated(1)") -> tuple[aio.Bucket, aio.Bucket]:
    """Create a bucket and a clone of it."""
    bucket = await harness.store.create_bucket("parent", policy=policy)
    await bucket.put("large", LARGE)
    await bucket.put("small", b"value")
    await bucket.snapshot("s")
    return bucket, await bucket.clone("s", "clone")


async def put_later(harness: NodeHarness) -> frozenset[ChunkId]:
    """Write from a new session, and return its chunks, which no clone needs."""
    shared = harness.chunks()
    async with client(harness.backend) as other:
        await (await other.bucket("parent")).put("later", LATER)
    assert harness.chunks() > shared
    return harness.chunks() - shared


def has_deleted_parent(harness: NodeHarness) -> bool:
    record = harness.node.control.views.volume(VOLUME)
    return record is not None and record.kind == DELETED


async def is_intact(bucket: aio.Bucket) -> bool:
    return [await bucket.get(name) for name in ("large", "small")] == [LARGE, b"value"]


async def test_deleting_parent_reclaims_only_unshared_chunks(tmp_path: Path) -> None:
    async with running(tmp_path) as harness:
        _, clone = await cloned(harness)
        own = await put_later(harness)
        await harness.store.delete_bucket("parent")
        assert has_deleted_parent(harness)
        await async_wait_until(lambda: own.isdisjoint(harness.chunks()))
        assert harness.node.control.views.clones(), "it goes on sharing"
        assert await is_intact(clone)
    async with running(tmp_path) as harness:
        assert await is_intact(await harness.store.bucket("clone"))
        await harness.store.delete_bucket("clone")
        await async_wait_until(lambda: harness.n_fragments() == 0)
        assert not has_deleted_parent(harness)


async def call_owner(harness: NodeHarness, op: VolumeOp) -> None:
    """Send a request by volume ID, retrying until the volume has an owner."""

    async def try_call() -> bool:
        with suppress(NotOwner):
            await harness.ask(op)
            return True
        return False

    await async_wait_until(try_call)


async def test_deleted_parent_rejects_reads_and_writes(tmp_path: Path) -> None:
    """Both open handles and requests by volume ID raise `NotFound`."""
    async with running(tmp_path) as harness:
        bucket, _ = await cloned(harness)
        await harness.store.delete_bucket("parent")
        for attempt in (bucket.get("large"), bucket.put("small", b"new"), bucket.snapshot("t")):
            with pytest.raises(NotFound, match="bucket 'parent'"):
                await attempt
        for op in (Lookup(b"large"), Put(b"x", b"", 0, 0), SnapshotCreate("t")):
            with pytest.raises(NotFound, match="volume 1"):
                await call_owner(harness, op)
        assert [view.name for view in await harness.store.buckets()] == ["clone"]
        again = await harness.store.create_bucket("parent")
        assert [entry async for entry in again.list()] == []


async def test_next_owner_finishes_cleanup_after_crash_before_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(*_: object) -> None:
        await trio.sleep_forever()

    tidied, tidy = list[VolumeId](), VolumeMaintenance.clean_up_once

    async def tidying(self: VolumeMaintenance) -> None:
        await tidy(self)
        if has_deleted_parent(harness):
            tidied.append(self._record.volume)

    monkeypatch.setattr(VolumeMaintenance, "clean_up_once", tidying)
    async with running(tmp_path) as harness:
        await cloned(harness)
        await put_later(harness)
        with monkeypatch.context() as patched:
            patched.setattr(Checkpointer, "write", never)
            before = harness.chunks()
            await harness.store.delete_bucket("parent")
            await async_wait_until(lambda: harness.chunks() - before)  # the next owner's journal
            tidied.clear()
            await async_wait_until(lambda: tidied.count(VOLUME) > 5)
            assert harness.chunks() > before, "the checkpoint that control names refers to them"
    async with running(tmp_path) as harness:
        clone = await harness.store.bucket("clone")
        assert await is_intact(clone)
        await clone.flatten()
        await async_wait_until(lambda: not harness.chunks())
        assert await is_intact(clone)


async def test_lost_fragment_needed_only_by_clones_is_rebuilt(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as harness:
        _, clone = await cloned(harness, "replicated(3,domain=disk)")
        await harness.store.delete_bucket("parent")
        disks = list(harness.node.disks.values())
        entries = await clone._session.look_up_locations([b"large"], 0, LIMIT_SECONDS)
        assert entries[0] is not None
        chunk = entries[0].entry.extents[0].chunk
        assert chunk.volume == VOLUME
        await async_wait_until(lambda: has_deleted_parent(harness))
        await lose(harness, chunk)
        assert sum(chunk in disk.inventory.by_chunk for disk in disks) == 2
    async with running(tmp_path, 3) as harness:
        disks = list(harness.node.disks.values())
        await async_wait_until(lambda: all(chunk in disk.inventory.by_chunk for disk in disks))
        assert await is_intact(await harness.store.bucket("clone"))


async def lose(harness: NodeHarness, chunk: ChunkId) -> None:
    disk = next(iter(harness.node.disks.values()))
    done = trio.Event()
    disk.delete(chunk, disk.highest_epoch(VOLUME), lambda _: done.set(), has_moved=True)
    await done.wait()


async def test_clone_chain_retains_only_what_last_clone_needs(tmp_path: Path) -> None:
    async with running(tmp_path) as harness:
        _, clone = await cloned(harness)
        await clone.put("own", LATER)
        await clone.snapshot("t")
        second = await clone.clone("t", "second")
        for name in ("clone", "parent"):
            await harness.store.delete_bucket(name)
        # The deleted middle volume no longer refers to the first.
        views = harness.node.control.views
        await async_wait_until(lambda: views.clone(VolumeId(2)) is None)
        assert views.bases() == {1, 2}
        assert await is_intact(second)
        assert await second.get("own") == LATER
        await second.flatten()
        await async_wait_until(lambda: [volume.name for volume in views.volumes()] == ["second"])
        await async_wait_until(lambda: not harness.chunks())
        assert await is_intact(second)
        assert await second.get("own") == LATER


async def test_later_owners_do_not_discard_the_index_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forgotten, forget_runs = list[Checkpointer](), Checkpointer.forget_runs
    monkeypatch.setattr(Checkpointer, "forget_runs", lambda self: (forgotten.append(self), forget_runs(self)))
    async with running(tmp_path) as harness:
        await cloned(harness)
        await harness.store.delete_bucket("parent")
        # The volume's previous owner may also write a checkpoint, so only this one counts.
        await async_wait_until(lambda: forgotten and not forgotten[-1].is_obsolete)
    forgotten.clear()
    async with running(tmp_path) as harness:
        assert await is_intact(await harness.store.bucket("clone"))
        owned = harness.node.host._owned[VOLUME]
        await async_wait_until(lambda: owned.owner is not None and owned.owner.serving)
        assert not forgotten
