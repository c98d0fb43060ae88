"""Random block device histories, checked through the writer, a reader, snapshots, diffs and a clone."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from blockstore import aio
from blockstore.devices import reading, writing
from blockstore.devices.diff import SPANS_PER_DIFF
from blockstore.errors import InvalidRequest, TakenOver
from blockstore.ids import KiB, MiB
from blockstore.models import block_cache
from blockstore.models.block import BLOCK_BYTES, SPAN_BYTES
from tests.support.store.variants import StoreVariant

SIZE = 3 * MiB + 5 * BLOCK_BYTES + 700


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


SMALL_LIMITS = {
    reading: {"READ_PIECE_BYTES": 700 * KiB, "KEYS_PER_REQUEST": 9, "LISTED_BLOCKS_MIN": 5},
    writing: {"BLOCKS_PER_BATCH": 7, "CHANGES_PER_BATCH": 260, "SPANS_PER_WAVE": 2},
    block_cache: {"MISSES_MAX": 2},
}
"""Limits that make a device of a few MiB take the code paths of one of many GiB."""


@pytest.fixture(params=["limits as they are", "small limits"])
def limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "limits as they are":
        return
    for module, values in SMALL_LIMITS.items():
        for name, value in values.items():
            monkeypatch.setattr(module, name, value)
    fetch = reading.fetch_versions

    async def fetch_few(*arguments: Any) -> Any:
        return await fetch(*arguments[:5], 40)

    monkeypatch.setattr(reading, "fetch_versions", fetch_few)
    monkeypatch.setattr(writing, "fetch_versions", fetch_few)


@dataclass
class DeviceImage:
    """A device state: its bytes, and the step that last changed each block."""

    image: bytearray
    steps: dict[int, int]

    def copy(self) -> DeviceImage:
        return DeviceImage(bytearray(self.image), dict(self.steps))

    def put(self, step: int, offset: int, data: bytes) -> None:
        self.image[offset : offset + len(data)] = data
        for number in range(offset // BLOCK_BYTES, -(-(offset + len(data)) // BLOCK_BYTES)):
            self.steps[number] = step

    def resize(self, step: int, size: int) -> None:
        previous = len(self.image)
        if size < previous:
            self.put(step, size, bytes(previous - size))
            del self.image[size:]
        else:
            self.image += bytes(size - previous)

    def block(self, number: int) -> bytes:
        return bytes(self.image[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES]).rstrip(b"\0")


class DeviceHistory:
    def __init__(self, store: aio.Store, device: aio.BlockDevice, seed: int) -> None:
        self.store, self.device = store, device
        self.rng = random.Random(seed)
        self.now = DeviceImage(bytearray(device.size), {})
        self.then: dict[str, DeviceImage] = {}
        self.kept: dict[str, aio.DeviceSnapshot] = {}
        self.step = 0

    def some_range(self, size: int) -> tuple[int, int]:
        """Return a random range, biased toward block, span and device boundaries."""
        rng = self.rng

        def edge() -> int:
            unit = rng.choice((1, BLOCK_BYTES, BLOCK_BYTES, MiB))
            offset = rng.randrange(size + 1) // unit * unit + rng.choice((0, 0, 0, -1, 1))
            return max(0, min(size, rng.choice((offset, offset, offset, offset, size))))

        start, end = sorted((edge(), edge()))
        if rng.random() < 0.5:
            end = min(end, start + rng.choice((1, BLOCK_BYTES, 3 * BLOCK_BYTES, 64 * KiB, MiB)))
        return start, end

    async def change(self) -> None:
        rng, device, now = self.rng, self.device, self.now
        self.step += 1
        start, end = self.some_range(len(now.image))
        chosen = rng.random()
        if chosen < 0.55:
            data = bytearray(rng.randbytes(end - start))
            if rng.random() < 0.3:
                first, last = sorted((rng.randrange(len(data) + 1), rng.randrange(len(data) + 1)))
                data[first:last] = bytes(last - first)
            await device.write(start, rng.choice((bytes, bytearray, memoryview))(data))
            now.put(self.step, start, data)
        elif chosen < 0.75:
            await rng.choice((device.discard, device.write_zeroes))(start, end - start)
            now.put(self.step, start, bytes(end - start))
        elif chosen < 0.82:
            size = rng.choice((SIZE, MiB, rng.randrange(1, SIZE), rng.randrange(1, 2 * SIZE)))
            await device.resize(size)
            now.resize(self.step, size)
        elif chosen < 0.92:
            name = f"s{self.step}"
            taken = await device.snapshot(name)
            assert (taken.name, taken.size, taken.device) == (name, len(now.image), device.name)
            self.then[name], self.kept[name] = now.copy(), taken
        elif chosen < 0.95 and len(self.then) > 2:
            name = rng.choice(list(self.then))
            await device.delete_snapshot(name)
            del self.then[name], self.kept[name]
        else:
            self.device = await self.store.block_device(device.name, writable=True)
            with pytest.raises(TakenOver):
                await device.write(0, b"x")

    async def look(self) -> None:
        """Compare a random range of the device or of a snapshot with the model."""
        moment, source = self.now, self.device
        if self.then and self.rng.random() < 0.5:
            name = self.rng.choice(list(self.then))
            moment, source = self.then[name], self.kept[name]  # type: ignore[assignment]  # it reads as well
        await self.compare(source, moment)

    async def compare(self, source: aio.BlockDevice | aio.DeviceSnapshot, moment: DeviceImage) -> None:
        size = len(moment.image)
        assert source.size == size
        start, end = self.some_range(size)
        assert await source.read(start, end - start) == moment.image[start:end], (start, end)
        actual = await source.next_data(start)
        assert start <= actual <= size
        assert not any(moment.image[start:actual]), (start, actual)
        spans = {number * BLOCK_BYTES // MiB for number in moment.steps}
        assert actual == size or actual // MiB in spans, "that span was never written"
        for offset, length in ((size, 1), (0, size + 1), (-1, 1)):
            with pytest.raises(InvalidRequest):
                await source.read(offset, length)
        with pytest.raises(InvalidRequest):
            await source.next_data(size + 1)

    async def compare_diff(self, since: str, until: str | None) -> None:
        """Check that the diff lists exactly the changed blocks, once each, in order and within the device."""
        old, new = self.then[since], self.then[until] if until else self.now
        size, end = len(new.image), 0
        named: dict[int, str] = {}
        async for change in self.device.diff(since, until):
            assert change.offset >= end
            assert change.length > 0
            end = change.offset + change.length
            assert end <= size
            assert end % BLOCK_BYTES == 0 or end == size
            for number in range(change.offset // BLOCK_BYTES, -(-end // BLOCK_BYTES)):
                named[number] = change.kind
        for number in range(-(-size // BLOCK_BYTES)):
            kind = named.get(number)
            if old.steps.get(number) == new.steps.get(number):
                assert kind is None, f"block {number} was left alone"
            elif new.block(number):
                assert kind == "written", number
            elif old.block(number):
                assert kind is not None, number

    async def check_all(self) -> None:
        reader = await self.store.block_device(self.device.name)
        assert (reader.writable, self.device.writable) == (False, True)
        for source in (self.device, reader):
            assert await source.read(0, len(self.now.image)) == self.now.image
            await self.compare(source, self.now)
        actual = await self.device.snapshots()
        assert [listed.name for listed in actual] == list(self.then)
        for listed in actual:
            again = await self.device.at(listed.name)
            retained = self.kept[listed.name]
            assert (again.sequence, again.created) == (listed.sequence, listed.created)
            assert (retained.sequence, retained.created) == (listed.sequence, listed.created)
            for source in (listed, again, retained):
                image = self.then[listed.name].image
                assert await source.read(0, len(image)) == image
                await self.compare(source, self.then[listed.name])
        moments: Sequence[str | None] = [*self.then, None]
        for since, until in itertools.pairwise(moments):
            assert since is not None
            await self.compare_diff(since, until)
        for since in self.rng.sample(list(self.then), 2):
            await self.compare_diff(since, None)
            await self.compare_diff(since, since)


@pytest.mark.usefixtures("limits")
async def test_random_history_matches_the_model(store: aio.Store, request: pytest.FixtureRequest) -> None:
    """Each API variant runs a different history."""
    device = await store.create_block_device("vm", SIZE)
    history = DeviceHistory(store, device, sum(request.node.name.encode()))
    while history.step < 30 or len(history.then) < 3:
        await history.change()
        await history.look()
    await history.check_all()


async def test_clone_and_parent_change_independently(store: aio.Store) -> None:
    history = DeviceHistory(store, await store.create_block_device("vm", SIZE), 5)
    while len(history.then) < 2:
        await history.change()
    name = next(iter(history.then))
    copied = DeviceHistory(store, await history.device.clone(name, "clone"), 6)
    copied.now = history.then[name].copy()
    for _ in range(12):
        await copied.change()
        await history.change()
        await copied.look()
        await history.look()
    for checked in (history, copied):
        assert await checked.device.read(0, len(checked.now.image)) == checked.now.image


async def test_paginated_diff_lists_all_changes(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("parts", 8 * SPANS_PER_DIFF * SPAN_BYTES)
        await device.snapshot("before")
        offsets = [SPAN_BYTES * span for span in range(0, 7 * SPANS_PER_DIFF, 3)]
        for offset in offsets:
            await device.write(offset, b"x" * BLOCK_BYTES)
        actual = [(change.offset, change.length) async for change in device.diff("before")]
        assert actual == [(offset, BLOCK_BYTES) for offset in offsets]
