"""A store opens after more volumes were deleted than its initial fence files hold."""

from __future__ import annotations

import math

from blockstore import aio
from blockstore.codec.files.control_record import CounterRecord, encode_record
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.control.state.views import counter_key
from blockstore.ids import VolumeId
from tests.support.node_harness import running
from tests.support.waiting import async_wait_until

VOLUMES = [VolumeId(number) for number in range(100, 20_000)]


async def test_store_with_a_long_fence_file_opens_for_reading_and_writing(tmp_path):
    outcomes = []
    async with running(tmp_path) as harness:
        await (await harness.store.create_bucket("b")).put("a", b"value")
        control = harness.node.control  # Only a volume whose ID was issued can have a fence.
        issued = (counter_key("volume"), encode_record(CounterRecord(VOLUMES[-1] + 1)))
        await control.transact((), (issued,), request=control.next_request(), deadline=math.inf)
        [disk] = harness.node.disks.values()
        for volume in VOLUMES:
            disk.fence(volume, LAST_EPOCH, (), outcomes.append)
        await async_wait_until(lambda: len(outcomes) == len(VOLUMES))
    assert set(outcomes) == {()}
    for read_only in (True, False):
        async with aio.open(tmp_path, read_only=read_only) as store:
            assert await (await store.bucket("b")).get("a") == b"value"
