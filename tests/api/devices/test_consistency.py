"""Consistent snapshots of block devices under load, and freshness of the client's cached index.

The writer stores 1, 2, 3, ... in the blocks in rotation, each after the previous write was acknowledged. The
state after any write can be computed, so a test can check that an image really existed.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from blockstore import aio
from blockstore.api.block_device import BlockDevice
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import HoldChanges, SnapshotCreate, WriteMany
from blockstore.devices import fencing, group_snapshot
from blockstore.devices.fencing import fetch_mark, put_mark, take_over
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, TakenOver, Unavailable
from blockstore.ids import MiB
from blockstore.models.block import BLOCK_BYTES, KIND, WriterRecord
from blockstore.models.block_cache import MISSES_MAX
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS, async_wait_until

N_BLOCKS = 12
"""Blocks written per device. The number is small so that the writer wraps around often."""


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


class SequenceWriter:
    """A writer that stores increasing numbers in rotation across the blocks of all devices."""

    def __init__(self, devices: Sequence[aio.BlockDevice]) -> None:
        self.devices = devices
        self.asked = self.acknowledged = 0
        self._wanted, self._reached = 0, trio.Event()

    async def until(self, number: int) -> None:
        """Wait until write `number` has been acknowledged."""
        self._wanted, self._reached = number, trio.Event()
        if self.acknowledged < number:
            await self._reached.wait()

    async def write(self, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                self.asked += 1
                index = self.asked % (N_BLOCKS * len(self.devices))
                device = self.devices[index % len(self.devices)]
                offset = index // len(self.devices) * BLOCK_BYTES
                await device.write(offset, self.asked.to_bytes(BLOCK_BYTES, "big"))
                self.acknowledged = self.asked
                if self.acknowledged >= self._wanted:
                    self._reached.set()
                await trio.lowlevel.checkpoint()

    def check(self, images: Sequence[bytes], at_least: int, at_most: int) -> None:
        """Check that the images show the state after a single write between `at_least` and `at_most`."""
        n = len(self.devices)
        numbers = [
            int.from_bytes(images[index % n][index // n * BLOCK_BYTES :][:BLOCK_BYTES], "big")
            for index in range(N_BLOCKS * n)
        ]
        newest = max(numbers)
        assert at_least <= newest <= at_most
        for index, number in enumerate(numbers):
            expected = newest - (newest - index) % len(numbers)
            assert number == max(0, expected), f"block {index} of a state whose newest is {newest}"


async def test_group_snapshots_under_load_are_consistent(store: aio.Store) -> None:
    devices = [await store.create_block_device(name, MiB) for name in ("one", "two")]
    numbering = SequenceWriter(devices)
    scope = trio.CancelScope()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(numbering.write, scope)
        for round_number in range(12):
            await numbering.until(7 * round_number)
            before = numbering.acknowledged
            taken = await store.snapshot_block_devices(["one", "two"], f"s{round_number}")
            after = numbering.asked
            images = [await snapshot.read(0, N_BLOCKS * BLOCK_BYTES) for snapshot in taken]
            numbering.check(images, before, after)
        scope.cancel()
    assert numbering.acknowledged >= 77
    assert [snapshot.name for snapshot in await devices[0].snapshots()] == [
        f"s{number}" for number in range(12)
    ]


async def test_group_snapshot_is_all_or_nothing(store: aio.Store) -> None:
    first, second = [await store.create_block_device(name, MiB) for name in ("one", "two")]
    await second.snapshot("there")
    with pytest.raises(AlreadyExists):
        await store.snapshot_block_devices(["one", "two"], "there")
    with pytest.raises(NotFound):
        await store.snapshot_block_devices(["one", "three"], "new")
    with pytest.raises(InvalidRequest):
        await store.snapshot_block_devices([], "new")
    assert await first.snapshots() == []
    # The existing snapshot remains.
    assert [snapshot.name for snapshot in await second.snapshots()] == ["there"]
    await first.write(0, b"goes on")
    taken = await store.snapshot_block_devices(["one", "two", "one"], "new")
    assert [(snapshot.device, snapshot.name, snapshot.size) for snapshot in taken] == [
        ("one", "new", MiB),
        ("two", "new", MiB),
    ]


async def test_writer_waits_until_hold_is_released_or_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fencing, "HOLD_SECONDS", NEVER_SECONDS)
    confirm, holds_seen = fencing.DeviceWriterState.confirm, list[bytes]()

    async def record_hold(*args: Any) -> tuple[int, bytes]:
        sequence, hold = await confirm(*args)
        holds_seen.append(hold)
        return sequence, hold

    monkeypatch.setattr(fencing.DeviceWriterState, "confirm", record_hold)
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", MiB)
        session = store._session("vm", KIND)
        sequence, mark = await fetch_mark(session, LIMIT_SECONDS)
        held = await put_mark(session, WriterRecord(mark.token, b"12345678"), sequence, LIMIT_SECONDS)
        done = trio.Event()

        async def write() -> None:
            await device.write(0, b"x" * BLOCK_BYTES)
            done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await async_wait_until(lambda: done.is_set() or holds_seen.count(b"12345678") >= 3)
            assert not done.is_set()
            assert await device.read(0, 1) == b"\0"
            await put_mark(session, mark, held, LIMIT_SECONDS)
            await done.wait()
        # This hold is never released.
        monkeypatch.setattr(fencing, "HOLD_SECONDS", 0.4)
        started = trio.current_time()
        sequence, mark = await fetch_mark(session, LIMIT_SECONDS)
        await put_mark(session, WriterRecord(mark.token, b"87654321"), sequence, LIMIT_SECONDS)
        await device.write(0, b"y" * BLOCK_BYTES)
        assert trio.current_time() - started > 0.3
        await (await store.block_device("vm", writable=True)).write(0, b"z")
        with pytest.raises(TakenOver):
            await device.write(0, b"x")


async def test_snapshot_is_discarded_if_writer_ignores_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer whose hold has expired writes while the snapshots are taken."""
    monkeypatch.setattr(fencing, "HOLD_SECONDS", 0.0)
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", MiB)

        async def release(*arguments: object) -> bool:
            await device.write(0, b"x" * BLOCK_BYTES)
            return await real_release(*arguments)  # type: ignore[arg-type]  # what it was called with

        real_release = group_snapshot._release  # pyright: ignore[reportPrivateUsage]  # the moment before it
        monkeypatch.setattr(group_snapshot, "_release", release)
        with pytest.raises(Unavailable, match=r"block device 'vm'.*pause"):
            await store.snapshot_block_devices(["vm"], "s")
        assert await device.snapshots() == []


async def test_group_snapshot_is_retried_after_stall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk or machine that stalls for longer than the hold fails only one attempt."""
    failures = 2

    async def ask(session: VolumeSession, request: Any, *arguments: Any, **options: Any) -> Any:
        nonlocal failures
        is_hold = isinstance(request, HoldChanges) and request.seconds > 0
        if failures and (is_hold or isinstance(request, WriteMany)):
            failures -= 1
            raise Unavailable("no answer within the time given")
        return await really_ask(session, request, *arguments, **options)

    async with aio.open(tmp_path / "store") as store:
        for name in ("one", "two"):
            await (await store.create_block_device(name, MiB)).write(0, name.encode())
            await (await store.create_bucket(f"in-{name}")).put("key", name.encode())
        really_ask = VolumeSession.request
        monkeypatch.setattr(VolumeSession, "request", ask)
        taken = await store.snapshot_block_devices(["one", "two"], "s")
        assert (failures, [await snapshot.read(0, 3) for snapshot in taken]) == (0, [b"one", b"two"])
        failures = 2
        buckets = await store.snapshot_buckets(["in-one", "in-two"], "s")
        assert (failures, [await snapshot.get("key") for snapshot in buckets]) == (0, [b"one", b"two"])
        failures = 1_000
        with pytest.raises(Unavailable, match="no answer"):
            await store.snapshot_block_devices(["one", "two"], "never")
        with pytest.raises(Unavailable, match="no answer"):
            await store.snapshot_buckets(["in-one", "in-two"], "never")


async def test_abandoned_hold_is_taken_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This occurs if the holder crashed and the device has no writer, or in a clone of a held device."""
    monkeypatch.setattr(group_snapshot, "HOLD_ACQUIRE_SECONDS", 0.3)
    async with aio.open(tmp_path / "store") as store:
        await store.create_block_device("vm", MiB)
        session = store._session("vm", KIND)
        sequence, mark = await fetch_mark(session, LIMIT_SECONDS)
        await put_mark(session, WriterRecord(mark.token, b"12345678"), sequence, LIMIT_SECONDS)
        (taken,) = await store.snapshot_block_devices(["vm"], "s")
        assert (taken.device, taken.name) == ("vm", "s")
        assert (await fetch_mark(session, LIMIT_SECONDS))[1] == mark


# Client-side index cache


class LookupCountingSession(VolumeSession):
    """A session that counts key lookups sent to the owner."""

    n_asked = 0

    async def look_up_many(self, keys: Sequence[bytes], *arguments: object) -> list[object]:  # type: ignore[override]
        self.n_asked += 1
        return await super().look_up_many(keys, *arguments)  # type: ignore[arg-type, return-value]


async def test_writer_caches_key_lookups(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", 4 * MiB)
        # pyright: ignore[reportPrivateUsage]
        session = LookupCountingSession(created._session.cluster, "vm", KIND)
        device = BlockDevice(
            session, created._view, created.size, await take_over(session, trio.Event, LIMIT_SECONDS)
        )
        await device.write(0, b"1" * 2 * MiB)
        await device.write(5 * BLOCK_BYTES, b"2" * BLOCK_BYTES)
        for _ in range(2 * MISSES_MAX):
            for block in (0, 1, 6, 7):
                assert await device.read(block * BLOCK_BYTES, 10) == b"1" * 10
        assert session.n_asked < 6
        assert await device.read(MiB - 5, 10) == b"1" * 10
        n_lookups = session.n_asked
        assert await device.read(5 * BLOCK_BYTES - 1, 3) == b"122"  # The owner serves recent writes.
        assert session.n_asked == n_lookups + 1
        await device.write(6 * BLOCK_BYTES, b"3" * BLOCK_BYTES)
        assert await device.read(6 * BLOCK_BYTES - 1, 2) == b"23"
        await device.discard(0, MiB)
        assert await device.read(0, MiB) == bytes(MiB)
        await device.write(0, b"4" * MiB)
        assert await device.read(7 * BLOCK_BYTES, 2) == b"44"


async def test_fenced_writer_reads_new_data_after_cache_expiry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fencing, "MAP_SECONDS", 1_000.0)
    async with aio.open(tmp_path / "store") as store:
        first = await store.create_block_device("vm", 4 * MiB)
        await first.write(0, b"1" * MiB)
        assert await first.read(0, 1) == b"1"
        second = await store.block_device("vm", writable=True)
        await second.write(0, b"2" * MiB)
        assert await first.read(0, 1) == b"1"  # Cached from before the takeover.
        monkeypatch.setattr(fencing, "MAP_SECONDS", 0.0)
        assert (await first.read(MiB - 1, 1), await second.read(0, 1)) == (b"2", b"2")
        with pytest.raises(TakenOver):
            await first.flush()


async def test_read_recovers_from_stale_location(tmp_path: Path) -> None:
    """The cached index points to a chunk that does not exist."""
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 4 * MiB)
        await device.write(0, b"1" * MiB)
        assert await device.read(0, 1) == b"1"
        writer = device._writer
        assert writer is not None
        cached = writer.map._spans[0]  # pyright: ignore[reportPrivateUsage]  # as if packing had moved it
        assert isinstance(cached.base, tuple)
        wrong = [extent.chunk._replace(number=99) for extent in cached.base]
        [extent] = cached.base
        moved = type(extent)(wrong[0], extent.offset, extent.length, extent.unit, extent.crc)
        cached.base = (moved,)
        placements = writer.map._placements  # pyright: ignore[reportPrivateUsage]
        placements[wrong[0]] = placements[extent.chunk]
        assert await device.read(5, 3) == b"111"
        assert await device.read(0, MiB) == b"1" * MiB


async def test_multi_span_read_recovers_from_stale_location(tmp_path: Path) -> None:
    """Only the last span of the read has moved."""
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 4 * MiB)
        image = b"1" * MiB + b"2" * MiB + b"3" * MiB
        await device.write(0, image)
        assert await device.read(0, 3 * MiB) == image
        writer = device._writer
        assert writer is not None
        cached = writer.map._spans[2]
        assert isinstance(cached.base, tuple)
        [extent] = cached.base
        elsewhere = extent.chunk._replace(number=99)
        cached.base = (type(extent)(elsewhere, extent.offset, extent.length, extent.unit, extent.crc),)
        writer.map._placements[elsewhere] = writer.map._placements[extent.chunk]
        assert await device.read(0, 3 * MiB) == image


async def test_cancelled_group_snapshot_cleans_up_and_releases_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second snapshot hangs while both devices are held and the first snapshot exists."""
    ask = VolumeSession.request
    is_stuck = trio.Event()

    async def ask_or_wait(session: VolumeSession, op: Any, kind: Any, *rest: Any) -> Any:
        if isinstance(op, SnapshotCreate) and session.name == "two":
            is_stuck.set()
            await trio.sleep_forever()
        return await ask(session, op, kind, *rest)

    async with aio.open(tmp_path) as store:
        devices = [await store.create_block_device(name, MiB) for name in ("one", "two")]
        monkeypatch.setattr(VolumeSession, "request", ask_or_wait)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.snapshot_block_devices, ["one", "two"], "s")
            await is_stuck.wait()
            assert len(await devices[0].snapshots()) == 1
            nursery.cancel_scope.cancel()
        assert await devices[0].snapshots() == []
        monkeypatch.setattr(fencing, "HOLD_SECONDS", NEVER_SECONDS)
        with trio.fail_after(LIMIT_SECONDS):
            for device in devices:
                await device.write(0, b"x")
