"""Block devices compared with a bytearray: unaligned I/O, snapshots, fencing and delayed requests."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

import blockstore
from blockstore import aio
from blockstore.api.block_device import BlockDevice
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import WriteMany
from blockstore.devices.fencing import take_over
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, TakenOver, Unavailable
from blockstore.ids import KiB, MiB, TiB
from blockstore.models.block import BLOCK_BYTES, DEVICE_BYTES_MAX, KIND, span_key
from blockstore.models.write_scheduler import WriteBatch
from tests.api.named_errors import raises_for
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS

SIZE = 4 * MiB + 700


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


@pytest.fixture
async def device(store: aio.Store) -> aio.BlockDevice:
    return await store.create_block_device("vm", SIZE)


class BlockDeviceModel:
    """The expected contents of a device and its snapshots."""

    def __init__(self, size: int, seed: int) -> None:
        self.rng = random.Random(seed)
        self.image = bytearray(size)
        self.snapshots: dict[str, bytes] = {}

    def some_range(self) -> tuple[int, int]:
        rng, size = self.rng, len(self.image)
        length = rng.choice((1, 511, 4 * KiB, 5_000, 64 * KiB, 300 * KiB, MiB, 2 * MiB + 1))
        length = min(length, size)
        offset = rng.randrange(size - length + 1)
        unit = rng.choice((1, 512, 4 * KiB, MiB))
        offset -= offset % unit
        return offset, length

    async def step(self, device: aio.BlockDevice) -> None:
        rng = self.rng
        offset, length = self.some_range()
        roll = rng.random()
        if roll < 0.5:
            data = rng.randbytes(length)
            if rng.random() < 0.4:  # Zero part or all of the data.
                first, last = sorted((rng.randrange(-length, length), rng.randrange(2 * length)))
                first, last = max(first, 0), min(last, length)
                data = data[:first] + bytes(last - first) + data[last:]
            await device.write(offset, data)
            self.image[offset : offset + length] = data
        elif roll < 0.65:
            await (device.discard if rng.random() < 0.5 else device.write_zeroes)(offset, length)
            self.image[offset : offset + length] = bytes(length)
        elif roll < 0.9:
            assert await device.read(offset, length) == self.image[offset : offset + length]
        elif roll < 0.95:
            snapshot = await device.snapshot(f"s{len(self.snapshots)}")
            self.snapshots[snapshot.name] = bytes(self.image)
        else:
            size = rng.choice((SIZE, 2 * MiB + 3, 5 * MiB, rng.randrange(1, 5 * MiB)))
            await device.resize(size)
            self.image = self.image[:size] + bytes(max(0, size - len(self.image)))
            assert device.size == size

    async def check(self, device: aio.BlockDevice) -> None:
        assert await device.read(0, len(self.image)) == self.image
        await self.check_holes(device)
        for name, image in self.snapshots.items():
            snapshot = await device.at(name)
            assert snapshot.size == len(image)
            assert await snapshot.read(0, len(image)) == image
        names = list(self.snapshots)
        for since, until in zip(names, [*names, None][1:], strict=True):
            await self.check_diff(device, since, until)

    async def check_holes(self, device: aio.BlockDevice) -> None:
        """Check that `next_data` skips only zeros, across the entire device."""
        offset = 0
        while offset < len(self.image):
            data_offset = await device.next_data(offset)
            assert offset <= data_offset <= len(self.image)
            assert not any(self.image[offset:data_offset])
            offset = data_offset + 64 * KiB

    async def check_diff(self, device: aio.BlockDevice, since: str, until: str | None) -> None:
        """Check that the diff is ordered, has no overlaps, and turns the old image into the new one."""
        new = self.snapshots[until] if until else bytes(self.image)
        image = bytearray(self.snapshots[since][: len(new)].ljust(len(new), b"\0"))
        end = -1
        async for change in device.diff(since, until):
            assert change.offset >= end
            end = change.offset + change.length
            assert end <= len(new)
            written = change.kind == "written"
            image[change.offset : end] = new[change.offset : end] if written else bytes(change.length)
        assert image == new


async def test_random_operations_match_bytearray(device: aio.BlockDevice) -> None:
    model = BlockDeviceModel(SIZE, seed=3)
    for _ in range(90):
        await model.step(device)
    assert len(model.snapshots) > 1
    await model.check(device)


async def test_truncated_data_does_not_reappear(device: aio.BlockDevice) -> None:
    """The new size may fall anywhere within a block."""
    image = b"\xff" * 5 * BLOCK_BYTES
    for size in (1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES + 700):
        await device.write(0, image)
        await device.resize(size)
        await device.resize(SIZE)
        assert await device.read(0, len(image)) == image[:size].ljust(len(image), b"\0"), size


async def test_data_survives_reopening(store_variant: StoreVariant) -> None:
    model = BlockDeviceModel(SIZE, seed=4)
    async with store_variant.open() as store:
        device = await store.create_block_device("vm", SIZE)
        for _ in range(25):
            await model.step(device)
    async with store_variant.open() as store:
        for writable in (False, True):
            device = await store.block_device("vm", writable=writable)
            assert (device.size, device.writable) == (len(model.image), writable)
            await model.check(device)
        for _ in range(10):
            await model.step(device)
        await model.check(device)


async def test_64_tib_device_allocates_only_written_data(store: aio.Store) -> None:
    device = await store.create_block_device("huge", DEVICE_BYTES_MAX)
    await device.write(DEVICE_BYTES_MAX - 5, b"12345")
    await device.write(30 * TiB + 1, b"x" * 10)
    await device.snapshot("a")
    assert await device.read(DEVICE_BYTES_MAX - 10, 10) == bytes(5) + b"12345"
    assert await device.read(30 * TiB, 12) == b"\0" + b"x" * 10 + b"\0"
    assert await device.read(7 * TiB, MiB) == bytes(MiB)
    stats = await device.facts()
    assert stats["size_bytes"] == DEVICE_BYTES_MAX
    assert cast("int", stats["allocated_bytes"]) < MiB
    await device.discard(TiB, DEVICE_BYTES_MAX - TiB)
    assert await device.read(DEVICE_BYTES_MAX - 10, 10) == bytes(10)
    changes = [change async for change in device.diff("a")]
    assert [(change.offset, change.length, change.kind) for change in changes] == [
        (30 * TiB, BLOCK_BYTES, "zeroed"),
        (DEVICE_BYTES_MAX - BLOCK_BYTES, BLOCK_BYTES, "zeroed"),
    ]
    assert await (await device.at("a")).read(30 * TiB + 1, 10) == b"x" * 10
    await device.resize(TiB)
    with pytest.raises(InvalidRequest, match=f"{2**40:,} bytes"):
        await device.read(TiB - 1, 2)


async def test_second_writer_fences_first(store: aio.Store) -> None:
    first = await store.create_block_device("vm", SIZE)
    await first.write(0, b"first")
    second = await store.block_device("vm", writable=True)
    for refused in (
        first.write(0, b"late"),
        first.write(0, bytes(MiB)),
        first.discard(0, 5),
        first.resize(5),
        first.flush(),
    ):
        with pytest.raises(TakenOver, match="Block device 'vm'"):
            await refused
    await second.write(5, b"second")
    assert await second.read(0, 12) == b"firstsecond\0"
    assert await first.read(0, 12) == b"firstsecond\0"
    await (await store.block_device("vm", writable=True)).flush()
    with pytest.raises(TakenOver):
        await second.write(MiB, bytes(MiB))


async def test_snapshots_are_listed_and_deleted(device: aio.BlockDevice) -> None:
    await device.write(0, b"1")
    taken = await device.snapshot("one")
    with pytest.raises(AlreadyExists):
        await device.snapshot("one")
    assert (await device.snapshot("one", exist_ok=True)).sequence == taken.sequence
    await device.resize(MiB)
    await device.snapshot("two")
    assert [(snapshot.name, snapshot.size) for snapshot in await device.snapshots()] == [
        ("one", SIZE),
        ("two", MiB),
    ]
    await device.delete_snapshot("one")
    assert [snapshot.name for snapshot in await device.snapshots()] == ["two"]
    with raises_for(NotFound, "snapshot", "one", match="block device 'vm'"):
        await device.delete_snapshot("one")
    with raises_for(NotFound, "snapshot", "one", match="block device 'vm'"):
        await device.at("one")
    with pytest.raises(NotFound):
        await taken.read(0, 1)
    with pytest.raises(NotFound):
        _ = [change async for change in device.diff("one")]


async def test_names_are_shared_with_buckets(store: aio.Store) -> None:
    await store.create_bucket("photos")
    device = await store.create_block_device("vm", SIZE, exist_ok=True)
    await device.write(1, b"x")
    assert await (await store.create_block_device("vm", SIZE, exist_ok=True)).read(0, 3) == b"\0x\0"
    with raises_for(AlreadyExists, "block device", "vm"):
        await store.create_block_device("vm", SIZE)
    with pytest.raises(AlreadyExists, match=r"'vm'.*4,195,004 bytes.* 5\b"):
        await store.create_block_device("vm", 5, exist_ok=True)
    with raises_for(AlreadyExists, "bucket", "photos"):
        await store.create_block_device("photos", SIZE, exist_ok=True)
    with pytest.raises(AlreadyExists):
        await store.create_bucket("vm", exist_ok=True)
    with pytest.raises(InvalidRequest, match="'vm' is a block device, not a bucket"):
        await store.bucket("vm")
    with pytest.raises(InvalidRequest, match="'photos' is a bucket, not a block device"):
        await store.block_device("photos")
    with pytest.raises(InvalidRequest):
        await store.delete_block_device("photos")
    with pytest.raises(InvalidRequest):
        await store.delete_bucket("vm")
    assert [view.name for view in await store.block_devices()] == ["vm"]
    assert [view.name for view in await store.buckets()] == ["photos"]
    await store.delete_block_device("vm")
    with raises_for(NotFound, "block device", "vm"):
        await store.block_device("vm")
    with raises_for(NotFound, "block device", "vm"):
        await store.delete_block_device("vm")


async def test_invalid_arguments_are_rejected(store: aio.Store, device: aio.BlockDevice) -> None:
    wrong: Any = "text"
    for refused in (
        device.write(SIZE - 1, b"12"),
        device.write(-1, b"1"),
        device.write(0, wrong),
        device.read(0, SIZE + 1),
        device.read(wrong, 1),
        device.discard(SIZE, 1),
        device.resize(0),
        device.resize(DEVICE_BYTES_MAX + 1),
        device.snapshot("no/slash"),
        store.create_block_device("UPPER", 5),
        store.create_block_device("x", wrong),
        store.create_block_device("x", 5, policy="none"),
    ):
        with pytest.raises(InvalidRequest):
            await refused
    await device.write(SIZE, b"")
    assert await device.read(SIZE, 0) == b""
    reader = await store.block_device("vm")
    with pytest.raises(InvalidRequest, match="writable=True"):
        await reader.write(0, b"1")


async def test_concurrent_unaligned_writes_do_not_interfere(tmp_path: Path) -> None:
    """The tasks write disjoint ranges that share blocks with adjacent ranges."""
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 2 * MiB)
        image = bytearray(2 * MiB)
        step = 1_500

        async def write(index: int) -> None:
            data = random.Random(index).randbytes(step)
            image[index * step : (index + 1) * step] = data
            await device.write(index * step, data)

        async with trio.open_nursery() as nursery:
            for index in range(200):
                nursery.start_soon(write, index)
            nursery.start_soon(device.write, MiB, b"z" * MiB)
            image[MiB:] = b"z" * MiB
        assert await device.read(0, 2 * MiB) == image


async def test_concurrent_span_writes_share_stripes(tmp_path: Path) -> None:
    """Four spans share a stripe, one per data shard. Cancelling one write does not affect the others."""
    n_spans = 24
    async with aio.open([tmp_path / str(index) for index in range(6)]) as store:
        device = await store.create_block_device("vm", n_spans * MiB, policy="ec(4,2)")
        contents = [random.Random(index).randbytes(MiB) for index in range(n_spans)]
        scopes = [trio.CancelScope() for _ in contents]

        async def write(index: int) -> None:
            buffer = bytearray(contents[index])
            with scopes[index]:
                await device.write(index * MiB, buffer)
            buffer[:] = b"x" * MiB  # The caller may reuse the buffer now.

        async with trio.open_nursery() as nursery:
            for index in range(n_spans):
                nursery.start_soon(write, index)
            await trio.testing.wait_all_tasks_blocked()
            for index in (0, 5, 6, 11):
                scopes[index].cancel()
        await device.flush()
        n_shared = 0
        for index, content in enumerate(contents):
            actual = await device.read(index * MiB, MiB)
            assert actual == content or (scopes[index].cancelled_caught and actual == bytes(MiB)), index
            if actual == content:
                lookup, _ = await device._session.fetch_inline(span_key(index), 0, 0, -1, LIMIT_SECONDS)
                n_shared += lookup.entry.extents[0].shard >= 0
        assert n_shared >= n_spans // 2


# Delayed requests and lost responses


class FaultyVolumeSession(VolumeSession):
    """A session that drops write batches, delays them, or loses their responses."""

    armed: bool
    late: list[tuple[Any, ...]]
    n_batches = 0
    gate: trio.Event | None = None
    """If present, write batches wait for this event."""

    def arm(self, seed: int, late_share: float) -> None:
        """Enable faults. `late_share` is the probability of delivering a delayed batch before a new one."""
        self.rng = random.Random(seed)
        self.late_share = late_share
        self.armed = True

    # `Any` covers every response type.
    async def request(self, op: Any, timeout: float, payload: Sequence[Any] = ()) -> Any:
        self.n_batches += isinstance(op, WriteMany)
        if self.gate is not None and isinstance(op, WriteMany):
            await self.gate.wait()
        if not (self.armed and isinstance(op, WriteMany)):
            return await super().request(op, timeout, payload)
        await self.deliver_some()
        roll = self.rng.random()
        if roll < 0.1:
            raise Unavailable("it was not sent")
        if roll < 0.2:
            self.late.append((op, timeout, [bytes(buffer) for buffer in payload]))
            raise Unavailable("it will come late")
        response = await super().request(op, timeout, payload)
        if roll < 0.3:
            raise Unavailable("its answer was lost")
        return response

    async def deliver_some(self) -> None:
        while self.late and self.rng.random() < self.late_share:
            await self.deliver(self.late.pop(self.rng.randrange(len(self.late))))

    async def deliver(self, arguments: tuple[Any, ...]) -> None:
        with suppress(blockstore.BlockStoreError):
            await super().request(*arguments)


def create_faulty_session(store: aio.Store) -> FaultyVolumeSession:
    """Return a session with fault injection still disabled."""
    session = FaultyVolumeSession(store._session("vm", KIND).cluster, "vm", KIND)
    session.armed = False
    session.late = []
    return session


async def test_delayed_write_is_rejected_after_the_next_write(tmp_path, monkeypatch):
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", BLOCK_BYTES)
        session = create_faulty_session(store)
        writer = await take_over(session, trio.Event, LIMIT_SECONDS)
        device = BlockDevice(session, created._view, created.size, writer)
        session.arm(0, 0)
        monkeypatch.setattr(session.rng, "random", lambda: 0.15)
        with pytest.raises(Unavailable, match="late"):
            await device.write(0, b"1" * BLOCK_BYTES)
        session.armed = False
        await device.write(0, b"2" * BLOCK_BYTES)
        [delayed] = session.late
        await session.deliver(delayed)
        writer.map.clear()  # The cached location would hide an overwrite.
        assert await device.read(0, BLOCK_BYTES) == b"2" * BLOCK_BYTES


@pytest.mark.parametrize("seed", range(4))
async def test_failed_write_never_overwrites_later_write(seed: int, tmp_path: Path) -> None:
    """Each block holds its last successful write or one of the failed writes after it."""
    n_blocks = 600
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", n_blocks * BLOCK_BYTES)
        session = create_faulty_session(store)
        writer = await take_over(session, trio.Event, LIMIT_SECONDS)
        device = BlockDevice(session, created._view, created.size, writer)
        session.arm(seed, 0.4)
        rng = session.rng
        possible: list[set[int]] = [{0} for _ in range(n_blocks)]
        n_failed = 0
        for number in range(1, 120):
            first = rng.choice((0, 256, rng.randrange(n_blocks)))
            count = min(rng.choice((1, 3, 256, 300)), n_blocks - first)
            zero = rng.random() < 0.2
            value = 0 if zero else number
            work = (
                device.discard(first * BLOCK_BYTES, count * BLOCK_BYTES)
                if zero
                else device.write(first * BLOCK_BYTES, bytes([number]) * (count * BLOCK_BYTES))
            )
            try:
                await work
            except Unavailable:
                n_failed += 1
                for index in range(first, first + count):
                    possible[index].add(value)
            else:
                for index in range(first, first + count):
                    possible[index] = {value}
        assert n_failed > 10
        session.armed = False
        await device.flush()
        for late in session.late:
            await session.deliver(late)
        image = await device.read(0, n_blocks * BLOCK_BYTES)
        for index, values in enumerate(possible):
            actual = image[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
            assert actual in [bytes([value]) * BLOCK_BYTES for value in values], index
        writer.map.clear()
        assert await device.read(0, n_blocks * BLOCK_BYTES) == image


async def test_delayed_writes_of_previous_writer_are_fenced(tmp_path: Path) -> None:
    lengths = (MiB, 2 * MiB, BLOCK_BYTES)
    n_late = 0
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", 8 * MiB)
        for number in range(24):
            session = create_faulty_session(store)
            device = BlockDevice(
                session, created._view, created.size, await take_over(session, trio.Event, LIMIT_SECONDS)
            )
            session.arm(number, 0.0)
            data = bytes([number + 1]) * lengths[number % 3]
            with pytest.raises(Unavailable):
                await write_until_it_fails(device, number % 4 * MiB, data)
            n_late += len(session.late)
            session.armed = False
            new = await store.block_device("vm", writable=True)
            before = await new.read(0, 8 * MiB)
            for late in session.late:
                await session.deliver(late)
            assert await new.read(0, 8 * MiB) == before
            with pytest.raises(TakenOver):
                await device.write(0, b"x")
        assert n_late >= 6
        stats = await (await store.block_device("vm")).facts()
        assert cast("int", stats["allocated_bytes"]) < 5 * MiB + 64 * KiB  # No unreachable data remains.


async def write_until_it_fails(device: aio.BlockDevice, offset: int, data: bytes) -> None:
    while True:
        await device.write(offset, data)


async def test_overwritten_data_is_freed(store: aio.Store) -> None:
    device = await store.create_block_device("vm", 4 * MiB)
    for number in range(3):
        await device.write(MiB, bytes([number]) * 2 * MiB)
        for block in range(4):
            await device.write(MiB + 4 * block * BLOCK_BYTES, b"x" * BLOCK_BYTES)
    assert cast("int", (await device.facts())["allocated_bytes"]) < 2 * MiB + 32 * KiB
    await device.write(MiB, bytes(2 * MiB))
    assert cast("int", (await device.facts())["allocated_bytes"]) < 2 * MiB + KiB
    await device.discard(0, 3 * MiB - 1)
    assert cast("int", (await device.facts())["allocated_bytes"]) < MiB + 5 * KiB
    await device.discard(0, 3 * MiB)
    assert cast("int", (await device.facts())["allocated_bytes"]) < KiB


@pytest.mark.parametrize("size", [BLOCK_BYTES, MiB])
async def test_buffer_can_be_reused_after_cancellation(size: int, tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", 3 * size)
        session = create_faulty_session(store)
        device = BlockDevice(
            session, created._view, created.size, await take_over(session, trio.Event, LIMIT_SECONDS)
        )
        session.gate = trio.Event()
        buffer = bytearray(b"c" * size)
        contents: list[bytes | bytearray] = [b"a" * size, b"b" * size, buffer]
        scopes = [trio.CancelScope() for _ in contents]

        async def write(index: int, content: bytes | bytearray) -> None:
            with scopes[index]:
                await device.write(index * size, content)

        async with trio.open_nursery() as nursery:
            for index, content in enumerate(contents):
                # The first write is in flight; the other two share the next batch.
                nursery.start_soon(write, index, content)
                await trio.testing.wait_all_tasks_blocked()
            scopes[2].cancel()
            await trio.testing.wait_all_tasks_blocked()
            buffer[:] = b"x" * size
            session.gate.set()
        assert await device.read(0, 3 * size) == b"a" * size + b"b" * size + b"c" * size


async def test_concurrent_writers_keep_sharing_batches(tmp_path: Path) -> None:
    n_tasks, n_writes = 16, 20
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", n_tasks * MiB)
        session = create_faulty_session(store)
        device = BlockDevice(
            session, created._view, created.size, await take_over(session, trio.Event, LIMIT_SECONDS)
        )

        async def write(task: int) -> None:
            for index in range(n_writes):
                await device.write(task * MiB + index * BLOCK_BYTES, bytes([task]) * BLOCK_BYTES)

        async with trio.open_nursery() as nursery:
            for task in range(n_tasks):
                nursery.start_soon(write, task)
        assert session.n_batches <= n_tasks * n_writes / 3


async def test_cancelled_writer_does_not_affect_shared_batch(tmp_path: Path) -> None:
    """Some writes fail or are cancelled at random. All acknowledged writes must still be stored."""
    n_blocks = 400
    async with aio.open(tmp_path / "store") as store:
        created = await store.create_block_device("vm", n_blocks * BLOCK_BYTES)
        session = create_faulty_session(store)
        device = BlockDevice(
            session, created._view, created.size, await take_over(session, trio.Event, LIMIT_SECONDS)
        )
        session.arm(31, 0.3)  # with this seed the first request fails
        scopes = [trio.CancelScope() for _ in range(n_blocks)]
        doomed = random.Random(7).sample(range(n_blocks), 40)
        written: set[int] = set()
        n_failed = 0

        async def write(index: int) -> None:
            nonlocal n_failed
            with scopes[index]:
                while index not in written:
                    try:
                        await device.write(index * BLOCK_BYTES, bytes([index % 255 + 1]) * BLOCK_BYTES)
                    except Unavailable:
                        n_failed += 1
                        for victim in doomed:
                            scopes[victim].cancel()
                    else:
                        written.add(index)

        async with trio.open_nursery() as nursery:
            for index in range(n_blocks):
                nursery.start_soon(write, index)
        assert n_failed
        assert len(written) >= n_blocks - len(doomed)
        session.armed = False
        await device.flush()
        image = await device.read(0, n_blocks * BLOCK_BYTES)
        for index in range(n_blocks):
            actual = image[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
            new = bytes([index % 255 + 1]) * BLOCK_BYTES
            assert actual == new or (index not in written and actual == bytes(BLOCK_BYTES)), index


def test_write_batch_overlap() -> None:
    assert WriteBatch(0, 5).overlaps(WriteBatch(4, 9))
    assert not WriteBatch(0, 5).overlaps(WriteBatch(5, 9))
    assert not WriteBatch(0, 0).overlaps(WriteBatch(0, 9))


async def test_existing_snapshot_keeps_original_size(store: aio.Store) -> None:
    device = await store.create_block_device("resized", MiB)
    await device.snapshot("s")
    await device.resize(3 * MiB)
    assert (await device.snapshot("s", exist_ok=True)).size == MiB
    assert (await device.snapshot("t")).size == 3 * MiB
