"""NBD exports of devices that are not the primary."""

from __future__ import annotations

import pytest

from blockstore import aio
from blockstore.ids import MiB
from tests.support import volume_pair
from tests.support.nbd.harness import EPERM, NbdRejected, nbd_gateway

READ_ONLY_FLAG = 2


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        await opened.create_block_device("vm", 2 * MiB)
        yield opened


@pytest.fixture
async def connect(store, tmp_path):
    async with nbd_gateway(store, tmp_path / "gateway") as connect:
        yield connect


async def assert_write_refused(client):
    with pytest.raises(NbdRejected) as refusal:
        await client.write(0, b"refused")
    assert refusal.value.args == (EPERM,)


async def test_mirror_is_read_only_and_shows_each_publication(store, connect):
    await volume_pair.create_mirror(store, "vm", "copy")
    with pytest.raises(NbdRejected, match="first copy"):
        await connect("copy")
    guest = await connect("vm")
    await guest.write(0, b"a" * MiB)
    await volume_pair.copy(store, "vm", "copy")
    reader = await connect("copy")
    assert reader.flags & READ_ONLY_FLAG
    await assert_write_refused(reader)
    expected = b"a" * MiB
    for data in (b"b" * 4096, b"c" * MiB):
        await guest.write(0, data)
        assert await reader.read(0, MiB) == expected
        await volume_pair.copy(store, "vm", "copy")
        expected = data + expected[len(data) :]
        assert await reader.read(0, MiB) == expected


async def test_demotion_fails_the_writes_of_open_connections(store, connect):
    guest, idle = await connect("vm"), await connect("vm")
    await guest.write(0, b"stored!")
    await volume_pair.demote(store, "vm")
    await assert_write_refused(guest)
    await assert_write_refused(idle)
    assert await guest.read(0, 7) == b"stored!"
    assert (await connect("vm")).flags & READ_ONLY_FLAG


async def test_connection_from_before_a_switchover_and_back_cannot_write(store, connect):
    stale = await connect("vm")
    await volume_pair.create_mirror(store, "vm", "copy")
    await volume_pair.switch_over(store, "vm", "copy")
    await (await store.block_device("copy", writable=True)).write(0, b"changed")
    await volume_pair.switch_over(store, "copy", "vm")
    await assert_write_refused(stale)
    await (await connect("vm")).write(0, b"C")
    assert await stale.read(0, 7) == b"Changed"


async def test_adding_a_mirror_does_not_disturb_a_connection(store, connect):
    guest = await connect("vm")
    await volume_pair.create_mirror(store, "vm", "copy")
    await guest.write(0, b"1")
    assert await guest.read(0, 1) == b"1"
