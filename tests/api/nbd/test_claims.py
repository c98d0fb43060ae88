"""Claims on block devices: who uses a device, releases, forced operations and `nbd forget`."""

from __future__ import annotations

import pytest
import trio

from blockstore import errors
from blockstore.api.devices import claims
from blockstore.api.devices.writing import DeviceWriter

CLAIM = claims.DeviceClaim("host-1", "nbd.sock", 5.0)


async def test_claim_blocks_takeover_but_not_in_a_clone(store):
    async def agree(use):
        pass

    device = await store.create_block_device("disk", 4096)
    session = device._session
    writer = await claims.claim_device(session, b"12345678", CLAIM, agree, trio.Event, 30)
    assert writer.sequence == (await claims.fetch_use(session, 30)).sequence
    await store.snapshot_block_devices(["disk"], "one")
    assert await claims.fetch_claim((await device.clone("one", "copy"))._session, 30) is None
    with pytest.raises(errors.PreconditionFailed, match="host-1"):
        await claims.take_over_unclaimed(session, trio.Event, 30, force=False)
    await DeviceWriter(session, writer, 30).write(0, memoryview(b"1"))
    await claims.take_over_unclaimed(session, trio.Event, 30, force=True)
    await store.block_device("disk", writable=True)
    use = await claims.release_claim(session, writer.token, 30)
    assert (use.claim, use.fence) == (None, writer.token)
    await claims.lift_fence(session, writer.token, 30)
    assert (await claims.fetch_use(session, 30)).fence is None
