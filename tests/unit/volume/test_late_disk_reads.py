"""A disk read that outlives its volume's owner does no harm when it completes."""

from __future__ import annotations

import gc
import weakref
from contextlib import suppress

import trio

from blockstore.errors import NotFound
from blockstore.volume.journal.block_fetcher import RunBlockFetcher
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.lsm.sorted_run import BlocksMissing
from tests.support.node_harness import VOLUME, running
from tests.support.waiting import async_wait_until


async def test_index_block_for_a_write_arrives_after_the_owner_was_freed(tmp_path, monkeypatch):
    callbacks = []

    def miss(*_):
        raise BlocksMissing(())

    async def put():
        with suppress(NotFound):
            await bucket.put("late", b"")

    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("b")
        await bucket.put("a", b"")
        service = weakref.ref(harness.node.host._owned[VOLUME].owner.serving)
        monkeypatch.setattr(OwnerCore, "submit", miss)
        monkeypatch.setattr(RunBlockFetcher, "load_missing", lambda *args: callbacks.append(args[-1]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(put)
            await async_wait_until(lambda: callbacks)
            await harness.store.delete_bucket("b")
        await async_wait_until(lambda: gc.collect() >= 0 and service() is None)
        n_reads = len(callbacks)
        callbacks[0](None)
        assert len(callbacks) == n_reads, "the record is not submitted again"
