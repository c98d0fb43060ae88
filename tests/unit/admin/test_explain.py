"""`explain` reports exactly the chunks that hold an object."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from blockstore.codec.files.control_record import encode_record
from blockstore.control.state.views import disk_key
from blockstore.errors import NotFound
from blockstore.ids import KiB
from tests.support.node_harness import NodeHarness, running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until


async def test_each_object_has_its_own_chunks_and_an_empty_one_has_none(tmp_path: Path) -> None:
    rng = random.Random(1)
    async with running(tmp_path / "store", n_disks=2) as embedded:
        store = embedded.store
        bucket = await store.create_bucket("photos", policy="replicated(2)")
        for name, size in (("empty", 0), ("small", 10), ("large", 300 * KiB)):
            await bucket.put(name, rng.randbytes(size))
        assert await store.explain("photos") == (), "all of it is whole"
        [large] = await store.explain("photos:large")
        assert (large.policy, large.spare) == ("replicated(2)", 1)
        assert {fragment.disk for fragment in large.fragments} == set(embedded.node.disks)
        assert {fragment.state for fragment in large.fragments} == {"sound"}
        assert await store.explain(str(large.chunk)) == (large,)
        for nothing in ("photos:none", "phot", "9.1.1", "1.9.9"):
            with pytest.raises(NotFound):
                await store.explain(nothing)

        await store.create_bucket(str(large.chunk), policy="replicated(2)")
        assert await store.explain(str(large.chunk)) == (), "a bucket's name comes first"

        await let_a_disk_leave(embedded)  # no other disk can take its data
        await async_wait_until(lambda: store.explain("photos"), poll_seconds=0.05)
        assert {report.chunk for report in await store.explain("photos:large")} == {large.chunk}
        assert await store.explain("photos:empty") == ()


async def let_a_disk_leave(embedded: NodeHarness) -> None:
    control = embedded.node.control
    disk = control.views.disks()[0]
    put = (disk_key(disk.disk), encode_record(replace(disk, state="leaving")))
    request, deadline = control.next_request(), embedded.node.backend.clock.now() + LIMIT_SECONDS
    await control.transact((), (put,), request=request, deadline=deadline)
