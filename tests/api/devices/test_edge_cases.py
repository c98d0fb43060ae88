"""Block device edge cases: partial last blocks, concurrent resizes, time lookups and concurrent snapshots."""

from __future__ import annotations

import random
from array import array
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from blockstore import aio
from blockstore.client import history
from blockstore.devices import diff as block_diff
from blockstore.devices import reading, writing
from blockstore.devices.fencing import fetch_mark
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, TakenOver
from blockstore.ids import KiB, MiB
from blockstore.models.block import BLOCK_BYTES, KIND
from blockstore.volume.maintenance import tasks
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


async def changes(device: aio.BlockDevice, since: Any, until: Any = None) -> list[tuple[int, int, str]]:
    return [(change.offset, change.length, change.kind) async for change in device.diff(since, until)]


@pytest.mark.parametrize("size", [1, 700, BLOCK_BYTES, MiB - 1, MiB + 1, 2 * MiB + BLOCK_BYTES + 1])
async def test_last_byte_supports_all_operations(store: aio.Store, size: int) -> None:
    device = await store.create_block_device("vm", size)
    assert (device.size, await device.next_data()) == (size, size)
    empty = await device.snapshot("empty")
    await device.write(size - 1, b"x")
    full = await device.snapshot("full")
    reader = await store.block_device("vm")
    start = (size - 1) // BLOCK_BYTES * BLOCK_BYTES
    for source in (device, reader, full):
        assert await source.read(size - 1, 1) == b"x"
        assert await source.next_data() == start
        assert await source.next_data(size - 1) == size - 1
        assert await source.next_data(size) == size
    assert await changes(device, "empty") == [(start, size - start, "written")]
    await device.write_zeroes(size - 1, 1)
    assert await changes(device, "empty", "full") == [(start, size - start, "written")]
    assert [kind for _, _, kind in await changes(device, "full")] in (["written"], ["zeroed"])
    await device.discard(0, size)
    assert await changes(device, "full") == [(start, size - start, "zeroed")]
    assert await changes(device, "empty") == []
    for source in (device, reader, empty):
        assert (await source.read(size - 1, 1), await source.next_data()) == (b"\0", size)
    assert (await full.read(size - 1, 1), await full.next_data()) == (b"x", start)


async def test_snapshot_is_unaffected_by_discard_shrink_and_write(
    store: aio.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "READ_PIECE_BYTES", MiB)  # Long reads are split and skip holes.
    device = await store.create_block_device("vm", 4 * MiB + 5)
    await device.write(2 * MiB, b"a" * MiB)
    await device.write(4 * MiB, b"12345")
    taken = await device.snapshot("s")
    await device.discard(2 * MiB, MiB)
    await device.write(0, b"b" * MiB)
    await device.resize(MiB + 1)
    again = await device.at("s")
    [listed] = await device.snapshots()
    for snapshot in (taken, again, listed):
        assert snapshot.size == 4 * MiB + 5
        assert await snapshot.next_data() == 2 * MiB
        assert await snapshot.next_data(3 * MiB) == 4 * MiB
        assert await snapshot.read(0, snapshot.size) == bytes(2 * MiB) + b"a" * MiB + bytes(MiB) + b"12345"
        assert await snapshot.read(0, 5) == bytes(5)
        assert await snapshot.read(3 * MiB - 2, 4) == b"aa\0\0"
        assert await snapshot.read(4 * MiB, 5) == b"12345"
        for refused in (snapshot.read(4 * MiB, 6), snapshot.next_data(4 * MiB + 6)):
            with pytest.raises(InvalidRequest, match="4,194,309 bytes"):
                await refused
    assert await device.next_data(MiB) == device.size == MiB + 1


@pytest.mark.parametrize("changes_at_once", [1, 3, 256, 1_000])
@pytest.mark.parametrize("spans_at_once", [1, 2, 64])
async def test_diff_is_independent_of_page_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes_at_once: int, spans_at_once: int
) -> None:
    monkeypatch.setattr(history, "PAGE_CHANGES", changes_at_once)
    monkeypatch.setattr(block_diff, "SPANS_PER_DIFF", spans_at_once)
    expected: list[tuple[int, int, str]] = []
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 6 * MiB)
        await device.write(3 * MiB, b"x" * MiB)
        await device.snapshot("s")
        for span in (0, 1, 4):
            for number in (0, 2, 5, 6, 255):
                offset = span * MiB + number * BLOCK_BYTES
                await device.write(offset, b"x" * BLOCK_BYTES)
                expected.append((offset, BLOCK_BYTES, "written"))
        await device.discard(3 * MiB, MiB)
        expected.append((3 * MiB, MiB, "zeroed"))
        actual: list[tuple[int, int, str]] = []
        end = 0
        async for change in device.diff("s"):
            assert change.offset >= end, "ranges must be ordered and disjoint"
            end = change.offset + change.length
            size = BLOCK_BYTES if change.kind == "written" else change.length
            actual += [(at, size, change.kind) for at in range(change.offset, end, size)]
        assert actual == sorted(expected)


async def test_snapshot_can_be_selected_by_time(store: aio.Store) -> None:
    device = await store.create_block_device("vm", MiB)
    timestamps = []
    for number in range(1, 4):
        await device.write(0, bytes([number]))
        await device.snapshot(f"s{number}")
        timestamps.append(datetime.now(UTC))
    for number, timestamp in enumerate(timestamps, 1):
        assert (await device.at(timestamp)).name == f"s{number}"
        assert (await device.at(timestamp.astimezone().replace(tzinfo=None))).name == f"s{number}", (
            "local time"
        )
    assert await changes(device, timestamps[0], timestamps[1]) == [(0, BLOCK_BYTES, "written")]
    assert await changes(device, timestamps[2]) == []
    with pytest.raises(NotFound, match="snapshot of block device 'vm'"):
        await device.at(timestamps[0] - timedelta(hours=1))
    clone = await device.clone(timestamps[1], "clone")
    assert (await clone.read(0, 1), clone.policy, clone.writable) == (b"\2", device.policy, True)
    for name, error in (("clone", AlreadyExists), ("vm", AlreadyExists), ("No Name", InvalidRequest)):
        with pytest.raises(error):
            await device.clone("s1", name)


async def test_write_accepts_any_buffer_type(store: aio.Store) -> None:
    device = await store.create_block_device("vm", MiB)
    numbers = array("I", range(3 * KiB))
    for data in (numbers, memoryview(numbers), memoryview(numbers)[5:9], bytearray(b"1"), b""):
        await device.write(0, b"\xff" * 20 * KiB)
        await device.write(7, data)  # type: ignore[arg-type]
        expected = (b"\xff" * 7 + bytes(memoryview(data))).ljust(20 * KiB, b"\xff")
        assert await device.read(0, 20 * KiB) == expected
    for offset, nothing in ((MiB + 1, b""), (-1, b"")):
        with pytest.raises(InvalidRequest):
            await device.write(offset, nothing)


async def test_exist_ok_requires_same_size_and_policy(store: aio.Store) -> None:
    device = await store.create_block_device("vm", MiB, policy="replicated(1)")
    await device.write(0, b"x")
    reopened = await store.create_block_device("vm", MiB, policy="replicated(1)", exist_ok=True)
    assert (await reopened.read(0, 2), reopened.writable) == (b"x\0", True)
    with pytest.raises(TakenOver):
        await device.write(0, b"y")
    for size, policy in ((MiB + 1, "replicated(1)"), (MiB, "replicated(2)")):
        with pytest.raises(AlreadyExists):
            await store.create_block_device("vm", size, policy=policy, exist_ok=True)
    await reopened.write(0, b"who was refused took nothing over")


async def test_diffs_can_be_iterated_concurrently(store: aio.Store) -> None:
    device = await store.create_block_device("vm", 4 * MiB)
    await device.snapshot("s")
    for span in range(4):
        await device.write(span * MiB + 5, b"x")
    diffs = [aiter(device.diff("s")) for _ in range(2)]
    for span in range(4):
        assert [(await anext(diff)).offset for diff in diffs] == [span * MiB] * 2
    for diff in diffs:
        with pytest.raises(StopAsyncIteration):
            await anext(diff)


async def test_handles_detect_resize_by_another_client(store: aio.Store) -> None:
    writer = await store.create_block_device("vm", MiB)
    reader, resizer = [await store.block_device("vm") for _ in range(2)]
    await resizer.resize(3 * MiB)
    assert (resizer.size, reader.size, writer.size) == (3 * MiB, MiB, MiB)
    await writer.discard(2 * MiB, MiB)  # The range now exists.
    assert writer.size == 3 * MiB
    await resizer.resize(5 * MiB)
    assert await writer.next_data(4 * MiB) == 5 * MiB
    with pytest.raises(InvalidRequest, match=r"5,242,880 bytes.*writable=True"):
        await reader.resize(2 * MiB)
    assert reader.size == MiB, "a reader keeps the size that it saw when opened"
    await reader.resize(5 * MiB)
    assert reader.size == 5 * MiB
    assert (await reader.facts())["size_bytes"] == 5 * MiB
    await writer.resize(MiB)
    assert [handle.size for handle in (writer, await store.block_device("vm"))] == [MiB, MiB]
    with pytest.raises(InvalidRequest):
        await writer.read(MiB, 1)


async def test_a_device_without_a_writer_grows(tmp_path: Path) -> None:
    """The creator crashed before its last step, so the device never had a writer."""
    async with aio.open(tmp_path / "store") as store:
        with pytest.MonkeyPatch.context() as patched:

            async def die(*_: object) -> None:
                raise KeyboardInterrupt

            patched.setattr("blockstore.api.block_device.open_for_writing", die)
            with pytest.raises(KeyboardInterrupt):
                await store.create_block_device("vm", MiB)
        device = await store.block_device("vm")
        await device.resize(2 * MiB)
        assert (await store.block_device("vm")).size == 2 * MiB
        [taken] = await store.snapshot_block_devices(["vm"], "s")
        assert taken.size == 2 * MiB
        writer = await store.create_block_device("vm", 2 * MiB, exist_ok=True)
        await writer.write(2 * MiB - 1, b"x")


@pytest.fixture
def tidies_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)


@pytest.mark.usefixtures("tidies_often")
async def test_snapshot_deletion_and_discard_reclaim_space(store_variant: StoreVariant) -> None:
    async with store_variant.open() as store:
        await check_space_is_reclaimed(store)


async def check_space_is_reclaimed(store: aio.Store) -> None:
    device = await store.create_block_device("vm", 8 * MiB)

    async def taken() -> int:
        stats = await device.facts()
        return int(stats["allocated_bytes"]) // MiB  # type: ignore[arg-type]

    await device.write(0, b"1" * 3 * MiB)
    await device.snapshot("a")
    await device.write(0, b"2" * 3 * MiB)
    await device.snapshot("b")
    await device.discard(0, 8 * MiB)
    assert await taken() == 6
    await device.delete_snapshot("a")
    with trio.fail_after(LIMIT_SECONDS):
        while await taken() != 3:
            await device.write(7 * MiB, b"x")
    assert await (await device.at("b")).read(3 * MiB - 1, 2) == b"2\0"
    await device.delete_snapshot("b")
    with trio.fail_after(LIMIT_SECONDS):
        while await taken():
            await device.write(7 * MiB, b"x")


async def test_concurrent_group_snapshots_all_succeed(store: aio.Store) -> None:
    devices = [await store.create_block_device(name, size) for name, size in (("one", MiB), ("two", 2 * MiB))]
    for device in devices:
        await device.write(0, device.name.encode())
    both = await store.snapshot_block_devices(["two", "one"], "both")
    assert [(snapshot.device, snapshot.size, await snapshot.read(0, 3)) for snapshot in both] == [
        ("two", 2 * MiB, b"two"),
        ("one", MiB, b"one"),
    ]
    before = [await fetch_writers(store, name) for name in ("one", "two")]
    async with trio.open_nursery() as nursery:
        for index, names in enumerate((["one", "two"], ["two"], ["one"])):
            nursery.start_soon(partial(store.snapshot_block_devices, names, f"s{index}"))
    assert sorted([snapshot.name for snapshot in await devices[0].snapshots()]) == ["both", "s0", "s2"]
    assert sorted([snapshot.name for snapshot in await devices[1].snapshots()]) == ["both", "s0", "s1"]
    assert [await fetch_writers(store, name) for name in ("one", "two")] == before
    for device in devices:
        await device.write(0, b"it goes on")


async def fetch_writers(store: aio.Store, name: str) -> object:
    """Return the writer mark, or None for the blocking API, which exposes no sessions."""
    return (
        (await fetch_mark(store._session(name, KIND), LIMIT_SECONDS))[1]
        if isinstance(store, aio.Store)
        else None
    )


async def test_fenced_writer_fails_on_first_write(tmp_path: Path) -> None:
    """This includes writing zeros over a hole, which changes nothing."""
    async with aio.open(tmp_path / "store") as store:
        previous_writer = await store.create_block_device("vm", 4 * MiB)
        for n_bytes in (1, BLOCK_BYTES, 64 * KiB, MiB - 1, MiB, 2 * MiB + 1):
            for byte in (b"\0", b"x"):
                await previous_writer.discard(0, 4 * MiB)
                await previous_writer.write(3 * MiB, b"x")
                new_writer = await store.block_device("vm", writable=True)
                with pytest.raises(TakenOver, match="'vm'"):
                    await previous_writer.write(0, byte * n_bytes)
                with pytest.raises(TakenOver, match="'vm'"):
                    await previous_writer.flush()
                assert await new_writer.read(0, n_bytes) == bytes(n_bytes)
                previous_writer = new_writer


@pytest.mark.parametrize("keys_at_once", [1, 2, 5, 1_000])
async def test_discard_and_read_are_independent_of_page_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys_at_once: int
) -> None:
    fetch = reading.fetch_versions

    async def fetch_some(*arguments: Any) -> Any:
        return await fetch(*arguments[:5], keys_at_once)

    monkeypatch.setattr(reading, "fetch_versions", fetch_some)
    monkeypatch.setattr(writing, "fetch_versions", fetch_some)
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 6 * MiB)
        image = bytearray(6 * MiB)

        async def write(offset: int, data: bytes) -> None:
            image[offset : offset + len(data)] = data
            await device.write(offset, data)

        await write(4 * MiB, b"s" * MiB)
        for span in (0, 1, 2, 4, 5):
            for number in (0, 1, 7, 255):
                await write(span * MiB + number * BLOCK_BYTES, b"b" * BLOCK_BYTES)
        reader = await store.block_device("vm")
        edges = ((BLOCK_BYTES + 5, 7), (MiB - 3, MiB + 9), (3 * MiB, 2 * MiB), (5 * MiB + 9, MiB - 10))
        for offset, length in (*edges, (0, 6 * MiB)):
            await device.discard(offset, length)
            image[offset : offset + length] = bytes(length)
            assert await reader.read(0, 6 * MiB) == image
            assert await device.read(0, 6 * MiB) == image
            data_offset = await device.next_data()
            assert data_offset <= len(image.rstrip(b"\0")) or not any(image)
            assert not any(image[:data_offset])
        assert data_offset == 6 * MiB


async def test_large_write_replaces_many_small_blocks(tmp_path: Path) -> None:
    """The write and the discard each replace more blocks than fit in one request."""
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 5 * MiB)

        async def fill() -> None:
            for start in range(0, 5 * MiB, 64 * KiB):
                await device.write(start, b"b" * 64 * KiB)

        await fill()
        data = random.Random(1).randbytes(5 * MiB)
        await device.write(0, data)
        assert await device.read(0, 5 * MiB) == data
        assert await (await store.block_device("vm")).read(0, 5 * MiB) == data
        await fill()
        await device.discard(5, 5 * MiB - 10)
        assert await device.read(0, 5 * MiB) == b"bbbbb" + bytes(5 * MiB - 10) + b"bbbbb"
