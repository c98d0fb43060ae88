"""Reclaiming the space of deleted buckets, on running nodes and after downtime."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.transactions.deleted_parents import drop_volume
from blockstore.daemon import node
from blockstore.errors import NotFound
from blockstore.ids import KiB
from blockstore.volume.maintenance.flatten import CloneFlattener
from tests.support.node_harness import VOLUME, NodeHarness, running
from tests.support.waiting import async_wait_until

VALUE = random.Random(1).randbytes(300 * KiB)


async def fill(embedded: NodeHarness, name: str) -> None:
    bucket = await embedded.store.create_bucket(name)
    for number in range(5):
        await bucket.put(f"large {number}", VALUE)
        await bucket.put(f"small {number}", b"value")


async def delete_as_before(embedded: NodeHarness, name: str) -> None:
    """Delete a bucket as older releases did, leaving no owner for the data that clones need."""
    control = embedded.node.control
    draft = TransactionBuilder(control.views)
    record = control.views.volume_by_name(name)
    assert record is not None
    drop_volume(draft, control.views, record)
    planned = draft.finish(control.next_request())
    await control.transact(
        planned.compares, planned.puts, planned.deletes, request=planned.request, deadline=float("inf")
    )


async def forever(*_: object) -> None:
    """Do nothing, as if the node had stopped right after the deletion."""


async def test_only_fragments_of_deleted_bucket_are_reclaimed(tmp_path: Path) -> None:
    async with running(tmp_path) as embedded:
        await fill(embedded, "kept")
        n_kept = embedded.n_fragments()
        await fill(embedded, "dropped")
        assert embedded.n_fragments() > n_kept
        await embedded.store.delete_bucket("dropped")
        await async_wait_until(lambda: embedded.n_fragments() == n_kept)
        bucket = await embedded.store.bucket("kept")
        assert await bucket.get("large 3") == VALUE
        with pytest.raises(NotFound):
            await embedded.store.bucket("dropped")
        await fill(embedded, "dropped")  # a new bucket of the same name is unaffected
        assert await (await embedded.store.bucket("dropped")).get("large 3") == VALUE
        n_both = embedded.n_fragments()
    async with running(tmp_path) as embedded:
        assert await (await embedded.store.bucket("dropped")).get("small 3") == b"value"
        assert embedded.n_fragments() >= n_both


async def test_offline_node_reclaims_after_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(node, "reclaim", forever)
        async with running(tmp_path) as embedded:
            await fill(embedded, "dropped")
            before = embedded.n_fragments()
            await embedded.store.delete_bucket("dropped")
            assert embedded.n_fragments() == before > 0
    for _ in range(2):
        async with running(tmp_path) as embedded:
            await async_wait_until(lambda: embedded.n_fragments() == 0)


async def test_deleted_parent_is_fenced_and_retained_for_its_clone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CloneFlattener, "_step", forever)
    async with running(tmp_path) as embedded:
        await fill(embedded, "parent")
        bucket = await embedded.store.bucket("parent")
        await bucket.snapshot("s")
        clone = await bucket.clone("s", "clone")
        before = embedded.n_fragments()
        await delete_as_before(embedded, "parent")
        (disk,) = embedded.node.disks.values()
        await async_wait_until(lambda: disk.highest_epoch(VOLUME) == LAST_EPOCH)
        assert await clone.get("large 3") == VALUE
    async with running(tmp_path) as embedded:
        clone = await embedded.store.bucket("clone")
        assert await clone.get("large 3") == VALUE
        assert embedded.n_fragments() >= before
        await embedded.store.delete_bucket("clone")
        await async_wait_until(lambda: embedded.n_fragments() == 0)


async def test_empty_clone_checkpoints_before_parent_is_reclaimed(tmp_path: Path) -> None:
    """The clone has no foreign runs, but its first checkpoint head is in the parent (simulation seed 384)."""
    async with running(tmp_path) as embedded:
        bucket = await embedded.store.create_bucket("parent")
        await bucket.snapshot("s")
        clone = await bucket.clone("s", "clone")
        await clone.put("name", b"value")
        await delete_as_before(embedded, "parent")
        await async_wait_until(lambda: not embedded.chunks())
    async with running(tmp_path) as embedded:
        assert await (await embedded.store.bucket("clone")).get("name") == b"value"
