"""Block device rollback restores the snapshot's contents and fences other writers."""

from __future__ import annotations

import random
from typing import Any

import pytest

from blockstore import aio
from blockstore.client import history
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import SnapshotRecord
from blockstore.devices import rollback
from blockstore.devices.fencing import take_over
from blockstore.devices.writing import DeviceWriter
from blockstore.errors import InvalidRequest, NotFound, TakenOver
from blockstore.ids import KiB, MiB
from tests.api.named_errors import raises_for
from tests.support.waiting import LIMIT_SECONDS


async def write_anywhere(device: aio.BlockDevice, rng: random.Random) -> None:
    """Write and discard random ranges, from a few bytes to over 1 MiB."""
    for _ in range(12):
        length = rng.choice((5, 4 * KiB, 100 * KiB, MiB + 7))
        start = rng.randrange(device.size - length)
        if rng.random() < 0.3:
            await device.discard(start, length)
        else:
            await device.write(start, rng.randbytes(length))


async def image(device: aio.BlockDevice | aio.DeviceSnapshot) -> bytes:
    return await device.read(0, device.size)


@pytest.mark.parametrize("batch", [256, 900])
async def test_rollback_restores_snapshot_and_can_be_undone(
    store: aio.Store, batch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollback, "CHANGES_PER_BATCH", batch)
    rng = random.Random(batch)
    device = await store.create_block_device("a", 5 * MiB + 3)
    await write_anywhere(device, rng)
    await device.snapshot("monday")
    monday = await image(device)
    await device.resize(7 * MiB)
    await write_anywhere(device, rng)
    tuesday = await image(device)
    progress: list[int] = []
    result = await device.rollback("monday", progress.append)
    assert (device.size, await image(device)) == (5 * MiB + 3, monday)
    assert (result.snapshot, result.changed) == ("monday", sum(progress))
    assert result.changed > 0
    assert await device.rollback("monday") == type(result)("monday", 0, 0, 0, "")
    await device.write(7, b"its writer goes on")
    await device.rollback(result.safety)
    assert (device.size, await image(device)) == (7 * MiB, tuesday)
    with raises_for(NotFound, "snapshot", "sunday", match="block device 'a'"):
        await device.rollback("sunday")


async def test_rollback_fences_writer(store: aio.Store) -> None:
    writer = await store.create_block_device("a", MiB)
    await writer.write(0, b"then")
    await writer.snapshot("s")
    reader = await store.block_device("a")
    await reader.rollback("s")
    await writer.write(0, b"now!")
    assert (await reader.rollback("s")).changed == 1
    with pytest.raises(TakenOver):
        await writer.write(0, b"late")
    assert await reader.read(0, 4) == b"then"
    with pytest.raises(InvalidRequest, match="writable"):
        await reader.write(0, b"x")


async def test_rollback_does_not_overwrite_new_writer(
    store: aio.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = await store.create_block_device("a", 3 * MiB)
    await device.snapshot("empty")
    await device.write(0, b"x" * 3 * MiB)

    async def take_safety(session: VolumeSession, *args: Any) -> SnapshotRecord:
        """Take the safety snapshot, then let another writer take over."""
        record = await history.take_safety_snapshot(session, *args)
        writer = await take_over(session, UnusedEvent, LIMIT_SECONDS)
        await DeviceWriter(session, writer, LIMIT_SECONDS).write(MiB, memoryview(b"mine"))
        return record

    monkeypatch.setattr(rollback, "take_safety_snapshot", take_safety)
    with pytest.raises(TakenOver) as caught:
        await device.rollback("empty")
    [safety] = [snapshot.name for snapshot in await device.snapshots() if snapshot.name != "empty"]
    assert safety in caught.value.next_step
    reader = await store.block_device("a")
    assert await reader.read(MiB - 2, 8) == b"xxminexx"


class UnusedEvent:
    """An event stub. With one writer in one task, nothing ever waits."""

    def set(self) -> None:
        pass

    async def wait(self) -> None:
        raise AssertionError("no task should wait")
