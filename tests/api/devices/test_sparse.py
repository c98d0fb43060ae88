"""Holes use no space and growing fences no writer, through both APIs, embedded and on a cluster."""

from __future__ import annotations

import random
import uuid
from typing import Any, cast

import pytest

from blockstore import aio
from blockstore.client.owner_session import OwnerSession
from blockstore.errors import InvalidRequest, TakenOver
from blockstore.ids import KiB, MiB, TiB
from blockstore.models.block import BLOCK_BYTES

DATA = random.Random(1).randbytes(3 * MiB)


@pytest.fixture
def name() -> str:
    return f"d-{uuid.uuid4().hex}"


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The requests sent to volume owners."""
    call, seen = OwnerSession.call, list[object]()

    async def note(session: OwnerSession, op: Any, *arguments: Any) -> Any:
        seen.append(op)
        return await call(session, op, *arguments)

    monkeypatch.setattr(OwnerSession, "call", note)
    return seen


async def fetch_allocated_bytes(device: aio.BlockDevice) -> int:
    return cast("int", (await device.facts())["allocated_bytes"])


async def test_zeros_take_no_space(store: aio.Store, name: str) -> None:
    device = await store.create_block_device(name, 64 * MiB)
    header = await fetch_allocated_bytes(device)
    await device.write(0, bytes(40 * MiB + 5))
    assert await fetch_allocated_bytes(device) == header < KiB
    image = bytearray(5 * MiB)
    image[MiB : 4 * MiB] = DATA
    await device.write(MiB, DATA)
    assert await fetch_allocated_bytes(device) == header + 3 * MiB
    for offset, length in ((MiB, MiB), (2 * MiB + 5, 600 * KiB), (3 * MiB, 8 * BLOCK_BYTES)):
        image[offset : offset + length] = bytes(length)
        await device.write(offset, bytes(length))
        assert await device.read(0, len(image)) == image
    unsplit = header + 2 * MiB + 2 * BLOCK_BYTES  # Two blocks have zeros and data.
    split = unsplit - 600 * KiB - BLOCK_BYTES  # The owner splits a mostly discarded base in the background.
    assert await fetch_allocated_bytes(device) in (unsplit, split)
    await device.write(0, bytes(64 * MiB))
    assert await fetch_allocated_bytes(device) == header


async def test_reading_holes_takes_few_requests(store: aio.Store, name: str, asked: list[object]) -> None:
    device = await store.create_block_device(name, 64 * TiB)
    await device.write(20 * TiB, b"x")
    snapshot = await device.snapshot("s")
    for source in (device, await store.block_device(name), snapshot):
        asked.clear()
        assert await source.next_data() == 20 * TiB
        assert await source.next_data(20 * TiB + BLOCK_BYTES) == 64 * TiB
        assert len(await source.read(TiB, 128 * MiB)) == 128 * MiB
        assert len(asked) < 12
        data = await source.read(20 * TiB - 100 * MiB, 200 * MiB)
        assert (data.index(b"x"), data.count(b"\0")) == (100 * MiB, 200 * MiB - 1)


async def test_growing_does_not_fence_writer(store: aio.Store, name: str) -> None:
    writer = await store.create_block_device(name, 2 * MiB)
    await writer.write(0, b"before")
    resizer = await store.block_device(name)
    await resizer.resize(8 * MiB)
    assert resizer.size == 8 * MiB
    await writer.write(0, b"later!")
    assert await resizer.read(0, 7) == b"later!\0"
    await writer.write(7 * MiB, b"in the new room")
    assert (await writer.read(7 * MiB, 6), writer.size) == (b"in the", 8 * MiB)
    with pytest.raises(InvalidRequest, match=f"{8 * MiB:,} bytes"):
        await writer.write(8 * MiB, b"x")
    with pytest.raises(InvalidRequest, match="writable=True"):
        await resizer.resize(MiB)
    await writer.resize(MiB)
    await resizer.resize(8 * MiB)
    assert await writer.read(7 * MiB, 6) == bytes(6), "truncated data must not reappear"


async def test_writing_zeros_to_hole_detects_takeover(store: aio.Store, name: str) -> None:
    previous_writer = await store.create_block_device(name, 8 * MiB)
    await store.block_device(name, writable=True)
    for length in (BLOCK_BYTES, MiB, 5 * MiB):
        with pytest.raises(TakenOver):
            await previous_writer.write(0, bytes(length))
