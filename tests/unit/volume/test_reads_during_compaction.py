"""A request that waits for an index block succeeds when compaction deletes the block's run."""

from __future__ import annotations

import itertools

import pytest
import trio

from blockstore.errors import Corrupt, QuorumLost
from blockstore.volume.journal import block_fetcher
from blockstore.volume.journal.block_fetcher import RunBlockFetcher
from blockstore.volume.maintenance import tasks
from tests.support.node_harness import running
from tests.support.waiting import async_wait_until

OUTCOMES = {"silent": None, "deleted": QuorumLost("Chunk 1", 0, 1), "damaged": Corrupt("Chunk 1", "reused")}


@pytest.mark.parametrize("outcome", OUTCOMES)
async def test_get_continues_on_the_merged_run(tmp_path, monkeypatch, outcome):
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 3)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.01)
    monkeypatch.setattr(block_fetcher, "OBSOLETE_CHECK_SECONDS", 0.01 if outcome == "silent" else 60)
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("b")
        for name in "abcd":
            await bucket.put(name, name.encode())
        await async_wait_until(harness.checkpointed)
    awaited, values = [], []

    async def read_late(_reader, ranges, _deadline):
        awaited.append(ranges[0].run)
        await async_wait_until(lambda: awaited[0].is_obsolete)
        if OUTCOMES[outcome] is None:
            await trio.sleep_forever()
        raise OUTCOMES[outcome]

    async def get():
        values.append(await bucket.get("a"))

    async with running(tmp_path) as harness, trio.open_nursery() as nursery:
        bucket = await harness.store.bucket("b")
        await bucket.put("z", b"")
        with monkeypatch.context() as remote:
            remote.setattr(RunBlockFetcher, "_find_local_disk", lambda *_: None)
            remote.setattr(block_fetcher, "read_blocks", read_late)
            nursery.start_soon(get)
            await async_wait_until(lambda: awaited)
        for number in itertools.count():
            await bucket.put(f"z{number}", b"")
            if awaited[0].is_obsolete:
                break
    assert values == [b"a"]
