"""The space that discards free, and the listings that block status and large writes need."""

from __future__ import annotations

import random
import struct

import pytest
import trio
import trio.testing

from blockstore import aio, errors
from blockstore.client.session import VolumeSession
from blockstore.devices import writing
from blockstore.ids import KiB, MiB
from tests.support.nbd.harness import STATUS, nbd_gateway

BLOCK = 4 * KiB
ONLY_ONE = 8
DATA, HOLE = 0, 3


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
async def device(store):
    return await store.create_block_device("vm", 512 * MiB)


@pytest.fixture
async def connect(store, device, tmp_path):
    async with nbd_gateway(store, tmp_path / "gateway") as connect:
        yield connect


@pytest.fixture
def pages(monkeypatch):
    """The number of keys in each listing."""
    sizes, fetch_page = [], VolumeSession.fetch_page

    async def count(session, op, timeout):
        page = await fetch_page(session, op, timeout)
        sizes.append(len(page.entries))
        return page

    monkeypatch.setattr(VolumeSession, "fetch_page", count)
    return sizes


def pause_next_listing(monkeypatch):
    """Delay the response to the next listing. Return the events for its arrival and its release."""
    listed, resume, fetch_page = trio.Event(), trio.Event(), VolumeSession.fetch_page

    async def pause(session, op, timeout):
        page = await fetch_page(session, op, timeout)
        if not listed.is_set():
            listed.set()
            await resume.wait()
        return page

    monkeypatch.setattr(VolumeSession, "fetch_page", pause)
    return listed, resume


async def write_blocks(device, offsets):
    async with trio.open_nursery() as nursery:
        for offset in offsets:
            nursery.start_soon(device.write, offset, b"x" * BLOCK)


async def first_extent(client, start):
    [chunk] = await client.ask(STATUS, start, client.size - start, flags=ONLY_ONE)
    return struct.unpack(">II", chunk[4:])


# --- Discards


@pytest.mark.parametrize(("size", "piece"), [(4 * MiB, MiB // 2), (MiB, 4 * BLOCK), (MiB, 100_000)])
@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_small_discards_free_spans(device, size, piece, is_concurrent):
    await device.write(0, b"x" * (size + MiB))
    async with trio.open_nursery() as nursery:
        for offset in range(0, size, piece):
            if is_concurrent:
                nursery.start_soon(device.discard, offset, min(piece, size - offset))
            else:
                await device.discard(offset, min(piece, size - offset))
    assert await device.read(0, size + MiB) == bytes(size) + b"x" * MiB
    assert MiB <= (await device.facts())["allocated_bytes"] < MiB + BLOCK


@pytest.mark.parametrize("as_write", [False, True])
async def test_freeing_a_span_excludes_other_writes_to_it(device, monkeypatch, as_write):
    await device.write(0, b"x" * MiB)
    await device.discard(0, MiB // 2)
    listed, resume = pause_next_listing(monkeypatch)
    async with trio.open_nursery() as nursery:
        if as_write:
            nursery.start_soon(device.write, MiB // 2, bytes(MiB // 2))
        else:
            nursery.start_soon(device.discard, MiB // 2, MiB // 2)
        await listed.wait()
        nursery.start_soon(device.write, 0, b"y" * BLOCK)
        await trio.testing.wait_all_tasks_blocked()
        await device.write(MiB, b"z" * 128 * KiB)  # The first write commits before this, unless it waits.
        resume.set()
    assert await device.read(0, MiB) == b"y" * BLOCK + bytes(MiB - BLOCK)


async def test_interrupted_discard_exposes_no_overwritten_data(store, device, monkeypatch):
    await device.write(0, b"x" * MiB)
    await device.discard(0, MiB // 2)
    commit, batches = writing.DeviceWriter._commit, []

    async def commit_once(writer, changes):
        if batches:
            raise errors.Unavailable("The writer crashed.")
        batches.append(changes)
        await commit(writer, changes)

    monkeypatch.setattr(writing, "CHANGES_PER_BATCH", 10)
    monkeypatch.setattr(writing.DeviceWriter, "_commit", commit_once)
    with pytest.raises(errors.Unavailable):
        await device.discard(MiB // 2, MiB // 2)
    assert await (await store.block_device("vm")).read(0, MiB // 2) == bytes(MiB // 2)


# --- Block status


@pytest.mark.parametrize(("name", "listings_max"), [("vm", 310), ("vm@s", 6)])
async def test_walk_by_extents_lists_few_keys(connect, device, pages, monkeypatch, name, listings_max):
    monkeypatch.setattr("blockstore.devices.allocation.FOLLOWING_DATA_SECONDS", float("inf"))
    offsets = range(BLOCK, 150 * MiB, MiB // 2)
    await write_blocks(device, offsets)
    await device.snapshot("s")
    client = await connect(name, "base:allocation")
    pages.clear()
    assert await client.runs(DATA, flags=ONLY_ONE) == [(offset, offset + BLOCK) for offset in offsets]
    assert len(pages) <= listings_max
    assert sum(pages) <= 5 * len(offsets)


@pytest.mark.parametrize("length", [BLOCK, MiB])
async def test_status_shows_each_write_of_another_client(connect, device, length):
    await write_blocks(device, [0, 9 * MiB])
    client = await connect("vm", "base:allocation")
    assert await first_extent(client, BLOCK) == (9 * MiB - BLOCK, HOLE)
    await device.write(MiB, b"y" * length)
    assert await first_extent(client, BLOCK) == (MiB - BLOCK, HOLE)
    assert await first_extent(client, MiB + length - BLOCK) == (BLOCK, DATA)
    await device.discard(0, 16 * MiB)
    assert (await first_extent(client, 0))[1] == HOLE


async def test_walk_by_extents_matches_model(connect, device):
    await device.resize(size := 3 * MiB)
    client, model, rng = await connect("vm", "base:allocation"), bytearray(size), random.Random(1)
    start = 0
    for _ in range(60):
        length = rng.choice([BLOCK, BLOCK, 40 * BLOCK, MiB])
        offset = rng.randrange(0, size - length + 1, length)
        model[offset : offset + length] = data = rng.choice([b"x", b"\0"]) * length
        await device.write(offset, data)
        for _ in range(3):
            length, state = await first_extent(client, start)
            assert length
            assert state == DATA or model[start : start + length] == bytes(length)
            start = (start + length) % size


# --- Large writes


async def test_large_writes_list_once_per_region(device, pages):
    pages.clear()
    for span in 7, 8, 200, 3, 300, 511, 256:
        await device.write(span * MiB, b"x" * MiB)
    assert len(pages) == 2


@pytest.mark.parametrize("survey_keys", [1, writing.SURVEY_KEYS])
async def test_large_write_replaces_blocks_from_before_and_after_survey(
    store, device, monkeypatch, survey_keys
):
    monkeypatch.setattr(writing, "SURVEY_KEYS", survey_keys)
    await write_blocks(device, [MiB, 5 * MiB])
    listed, resume = pause_next_listing(monkeypatch)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(device.write, 0, b"y" * MiB)
        await listed.wait()
        await write_blocks(device, [2 * MiB])
        resume.set()
    await write_blocks(device, [3 * MiB])
    await device.write(MiB, b"y" * 5 * MiB)
    assert b"x" not in await (await store.block_device("vm")).read(0, 6 * MiB)


async def test_large_write_replaces_blocks_that_a_rollback_restored(store, device):
    await write_blocks(device, [MiB])
    await device.snapshot("s")
    await device.discard(MiB, MiB)
    writer = await store.block_device("vm", writable=True)
    await writer.write(0, b"y" * MiB)
    await writer.rollback("s")
    await writer.write(MiB, b"y" * MiB)
    assert b"x" not in await (await store.block_device("vm")).read(MiB, MiB)
