"""Several volumes on one node, and paginated fragment lists."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.maintenance import disk_inventory, tasks
from tests.support.node_harness import running
from tests.support.waiting import async_wait_until

NAMES = [f"{number:03}" for number in range(50)]


async def test_volumes_on_one_node_are_isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their indexes are on disk and share one block cache."""
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 20)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    async with running(tmp_path) as harness:
        buckets = [await harness.store.create_bucket(name) for name in "ab"]
        for bucket in buckets:
            for name in NAMES:
                await bucket.put(name, f"{name} of {bucket.name}".encode())

        def are_in_runs() -> bool:
            owners = [harness.node.host._owned[volume].owner for volume in (1, 2)]
            return all(
                owner is not None and owner.serving and owner.serving.state.map.runs for owner in owners
            )

        await async_wait_until(are_in_runs)
    async with running(tmp_path) as harness:
        for bucket in [await harness.store.bucket(name) for name in "abab"]:
            assert [entry.name async for entry in bucket.list()] == NAMES
            assert await bucket.read_many(NAMES) == [f"{name} of {bucket.name}".encode() for name in NAMES]


async def test_paginated_inventory_reports_no_missing_fragments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_inventory, "PAGE_FRAGMENTS", 1)
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 20)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("b")
        for name in NAMES:
            await bucket.put(name, b"x" * 200_000)
        await async_wait_until(lambda: harness.checkpointed() > 0)
    async with running(tmp_path) as harness:
        assert len(harness.chunks()) > 1
        bucket = await harness.store.bucket("b")
        await bucket.put("new", b"x" * 200_000)  # this seals the previous owner's chunks
        with trio.move_on_after(2.5):  # the disk is examined within two seconds
            while True:
                facts = await bucket.facts()
                assert (facts["chunks_under_protected"], facts["fragments_to_repair"]) == (0, 0)
                await trio.sleep(0.1)


def test_indexes_that_share_a_cache_find_only_their_own_blocks():
    shared = BlockCache()
    first, second = BlockCache(share_with=shared), BlockCache(share_with=shared)
    first_run, second_run = first.new_run(), second.new_run()
    first.put(first_run, 0, b"first")
    assert second.find(second_run, 0) is None
    second.put(second_run, 0, b"second")
    assert first.find(first_run, 0) == b"first"
