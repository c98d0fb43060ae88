"""Clone creation, anchor release and flattening on an in-process node, with restarts at each step."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NoReturn

import pytest
import trio

from blockstore import aio
from blockstore.codec.files.run_file import ANCHOR_OPEN, Anchor
from blockstore.codec.messages import Ok, SnapshotClone, VolumeCall
from blockstore.errors import BlockStoreError, NotFound
from blockstore.ids import KiB, VolumeId
from blockstore.volume.journal import checkpoint_driver
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.maintenance import clones, flatten, tasks
from blockstore.volume.maintenance.clones import CloneManager
from blockstore.volume.maintenance.flatten import CloneFlattener
from blockstore.volume.maintenance.packing_driver import ValuePacker
from tests.support.node_harness import VOLUME, NodeHarness, running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until

LARGE = random.Random(1).randbytes(300 * KiB)
CLONE = VolumeId(2)


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "PACK_POLL_SECONDS", 0.02)
    monkeypatch.setattr(clones, "ANCHOR_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(flatten, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(flatten, "RETRY_SECONDS", 0.02)


async def filled(harness: NodeHarness) -> aio.Bucket:
    bucket = await harness.store.create_bucket("parent")
    for number in range(20):
        await bucket.put(f"small {number:02d}", b"%d" % number)
    await bucket.put("large", LARGE)
    await bucket.snapshot("s")
    return bucket


async def has_original_contents(bucket: aio.Bucket) -> bool:
    names = [entry.name async for entry in bucket.list()]
    values = await bucket.read_many(names)
    return dict(zip(names, values, strict=True)) == {
        "large": LARGE,
        **{f"small {number:02d}": b"%d" % number for number in range(20)},
    }


def anchors(harness: NodeHarness) -> tuple[Anchor, ...]:
    """Return the parent's anchors, or none during a takeover."""
    owned = harness.node.host._owned.get(VOLUME)
    if owned is None or owned.owner is None or not owned.owner.serving:
        return ()
    return tuple(owned.owner.serving.state.anchors.values())


async def until_named(harness: NodeHarness, name: str) -> None:
    await async_wait_until(lambda: harness.node.control.views.volume_by_name(name) is not None)


async def never(*_: object) -> NoReturn:
    """Block forever, as if the process had exited before this step."""
    await trio.sleep_forever()
    raise AssertionError


async def test_anchor_is_held_during_clone_creation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original, looked, n_looks = Checkpointer.write_base, CloneManager._reconcile_anchors, 0

    async def look(self: CloneManager) -> None:
        nonlocal n_looks
        await looked(self)
        n_looks += 1

    async def slowly(self: Checkpointer, anchor: Anchor, work: Callable[[], Awaitable[None]]) -> bytes:
        root = await original(self, anchor, work)
        until_looks = n_looks + 5
        await async_wait_until(lambda: n_looks > until_looks)
        return root

    monkeypatch.setattr(CloneManager, "_reconcile_anchors", look)
    monkeypatch.setattr(Checkpointer, "write_base", slowly)
    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        clone = await bucket.clone("s", "clone")
        assert [anchor.clone for anchor in anchors(harness)] == ["clone"]
        assert await has_original_contents(clone)


@pytest.mark.parametrize("step", ["write_base", "_commit"])
async def test_owner_crash_before_clone_commit_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(Checkpointer if step == "write_base" else CloneManager, step, never)
        async with running(tmp_path) as harness:
            bucket = await filled(harness)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bucket.clone, "s", "clone")
                await async_wait_until(lambda: len(anchors(harness)) == 1)
                nursery.cancel_scope.cancel()
    async with running(tmp_path) as harness:
        bucket = await harness.store.bucket("parent")
        await bucket.get("large")  # it has taken over
        await async_wait_until(lambda: anchors(harness) == ())
        with pytest.raises(NotFound):
            await harness.store.bucket("clone")
        assert await has_original_contents(await bucket.clone("s", "clone"))


async def test_clone_retried_after_owner_crash_is_created_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner crashes between the transaction and the journal record, and the client retries."""

    async def fall(self: CloneManager, call: VolumeCall, op: SnapshotClone) -> None:
        await self._create_clone(call.request, op, trio.current_time() + 10.0)
        await never()

    op = SnapshotClone("s", "clone")
    with monkeypatch.context() as patched:
        patched.setattr(CloneManager, "_serve", fall)
        patched.setattr(CloneManager, "_reconcile_anchors", never)
        async with running(tmp_path) as harness:
            await filled(harness)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(harness.ask, op)
                await until_named(harness, "clone")
                nursery.cancel_scope.cancel()
            assert [anchor.until for anchor in anchors(harness)] == [ANCHOR_OPEN]
    for _ in range(2):
        async with running(tmp_path) as harness:
            bucket = await harness.store.bucket("parent")
            await bucket.get("large")
            assert (await harness.ask(op)).message == Ok()
            await async_wait_until(lambda: [anchor.until > 0 for anchor in anchors(harness)] == [True])
            assert await has_original_contents(await harness.store.bucket("clone"))
            assert len(harness.node.control.views.clones()) == 1


async def test_shared_chunks_survive_restarts_and_are_reclaimed(tmp_path: Path) -> None:
    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        await bucket.clone("s", "clone")
        await harness.store.delete_bucket("parent")
    async with running(tmp_path) as harness:
        clone = await harness.store.bucket("clone")
        assert await has_original_contents(clone)
        await clone.flatten()
        await async_wait_until(lambda: not harness.node.control.views.clones())
        await async_wait_until(
            lambda: all(not disk.inventory.chunks_of(VOLUME) for disk in harness.node.disks.values())
        )
        assert await has_original_contents(clone)
    async with running(tmp_path) as harness:
        assert await has_original_contents(await harness.store.bucket("clone"))


async def test_anchors_of_two_clones_are_released_independently(tmp_path: Path) -> None:
    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        for name in ("first", "second"):
            await bucket.clone("s", name)
        assert len(anchors(harness)) == 2
        await harness.store.delete_bucket("first")
        await async_wait_until(lambda: [anchor.clone for anchor in anchors(harness)] == ["second"])


STEPS: list[tuple[type, str]] = [
    (ValuePacker, "_commit_moves"),
    (ValuePacker, "is_empty"),
    (Checkpointer, "merge"),
    (CloneFlattener, "_end"),
]


@pytest.mark.parametrize(("kind", "step"), STEPS, ids=lambda value: getattr(value, "__name__", value))
async def test_flatten_resumes_after_restart_at_each_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type, step: str
) -> None:
    reached = trio.Event()

    async def stop(*_: object, **__: object) -> NoReturn:
        reached.set()
        await trio.sleep_forever()
        raise AssertionError

    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        clone = await bucket.clone("s", "clone")
        with monkeypatch.context() as patched:
            patched.setattr(kind, step, stop)
            await clone.put("small 00", b"other")
            await clone.put("small 00", b"0")
            await clone.flatten()
            await reached.wait()
            if step == "merge":  # merges are requested continuously
                await async_wait_until(lambda: not foreign_chunks(harness))
    async with running(tmp_path) as harness:
        clone = await harness.store.bucket("clone")
        await async_wait_until(lambda: not harness.node.control.views.clones())
        assert (await clone.facts())["foreign_runs"] == 0
        await harness.store.delete_bucket("parent")
        await async_wait_until(
            lambda: all(not disk.inventory.chunks_of(VOLUME) for disk in harness.node.disks.values())
        )
        assert await has_original_contents(clone)


def foreign_chunks(harness: NodeHarness) -> int:
    owner = harness.node.host._owned[CLONE].owner
    return 1 if owner is None or not owner.serving else len(owner.serving.state.chunks.foreign)


def foreign_runs(harness: NodeHarness) -> int:
    owner = harness.node.host._owned[CLONE].owner
    return 1 if owner is None or not owner.serving else owner.serving.checkpointer.n_foreign_runs


async def test_flatten_copies_values_of_already_merged_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a merge the clone owns its runs, but their values are still in the parent's chunks."""
    monkeypatch.setattr(checkpoint_driver, "n_to_merge", lambda runs, is_idle: len(runs) * (len(runs) > 1))
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 10)
    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        clone = await bucket.clone("s", "clone")
        assert foreign_runs(harness)
        with trio.fail_after(LIMIT_SECONDS):
            while foreign_runs(harness):
                await clone.put("small 00", b"0")
        assert foreign_chunks(harness)
        await clone.flatten()
        await async_wait_until(lambda: not harness.node.control.views.clones())
        await harness.store.delete_bucket("parent")
        await async_wait_until(
            lambda: all(not disk.inventory.chunks_of(VOLUME) for disk in harness.node.disks.values())
        )
        assert await has_original_contents(clone)


async def test_flatten_copies_values_restored_during_the_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that the pass has already visited is restored to a foreign value."""
    original = ValuePacker.is_empty
    restored = False

    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        clone = await bucket.clone("s", "clone")
        await clone.snapshot("t")

        async def behind(self: ValuePacker, chunks: frozenset[object]) -> bool:
            nonlocal restored
            if not restored:
                restored = True
                owner = harness.node.host._owned[CLONE].owner
                assert owner is not None
                owner.serving.state.n_foreign_restored += 1  # one that the pass has not seen
                return True
            return await original(self, chunks)  # type: ignore[arg-type]

        monkeypatch.setattr(ValuePacker, "is_empty", behind)
        n_passes = 0
        emptied = ValuePacker.empty

        async def empty(self: ValuePacker, *args, **options) -> int:
            nonlocal n_passes
            n_passes += 1
            return await emptied(self, *args, **options)

        monkeypatch.setattr(ValuePacker, "empty", empty)
        await clone.flatten()
        await async_wait_until(lambda: not harness.node.control.views.clones())
        assert n_passes == 2


async def test_clone_is_retried_if_parent_is_flattened_concurrently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit compares the parent's bases, so the clone cannot record outdated ones."""
    original, original_end = CloneManager._commit, CloneFlattener._end
    refused: list[BlockStoreError] = []
    may_end = trio.Event()

    async def end(self: CloneFlattener) -> None:
        if may_end.is_set():
            await original_end(self)

    monkeypatch.setattr(CloneFlattener, "_end", end)

    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        clone = await bucket.clone("s", "clone")
        await clone.snapshot("t")
        await clone.flatten()
        await async_wait_until(lambda: not foreign_chunks(harness) and not foreign_runs(harness))

        async def late(self: CloneManager, *arguments: object) -> None:
            if not refused:
                may_end.set()
                await async_wait_until(lambda: not harness.node.control.views.clone(CLONE))
            try:
                await original(self, *arguments)  # type: ignore[arg-type]
            except BlockStoreError as error:
                refused.append(error)
                raise

        monkeypatch.setattr(CloneManager, "_commit", late)
        second = await clone.clone("t", "second")
        assert [type(error).__name__ for error in refused] == ["Busy"]
        assert await has_original_contents(second)
        (record,) = harness.node.control.views.clones()
        assert [base.volume for base in record.bases] == [CLONE]


async def test_deleting_one_clone_leaves_the_other_intact(tmp_path: Path) -> None:
    async with running(tmp_path) as harness:
        bucket = await filled(harness)
        for name in ("a", "b"):
            await bucket.clone("s", name)
        await async_wait_until(lambda: len(anchors(harness)) == 2)
        await harness.store.delete_bucket("a")
        await async_wait_until(lambda: len(anchors(harness)) == 1)
        assert await has_original_contents(await harness.store.bucket("b"))
