"""Concurrent use of a block device: reads are consistent, and abandoned write freezes expire."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from blockstore import aio
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import WriteMany
from blockstore.devices import fencing
from blockstore.devices.fencing import fetch_mark, grow, put_mark
from blockstore.errors import Unavailable
from blockstore.ids import KiB, MiB
from blockstore.models.block import BLOCK_BYTES, KIND, WriterRecord
from tests.support.waiting import LIMIT_SECONDS

N_SPANS, N_ROUNDS = 2, 16


async def test_concurrent_reads_are_valid_and_monotonic(
    tmp_path: Path,
) -> None:
    """Each round writes its number, as whole spans, aligned blocks or unaligned ranges."""
    async with aio.open(tmp_path / "store") as store:
        writer = await store.create_block_device("vm", N_SPANS * MiB)
        reader = await store.block_device("vm")
        begun = completed = 0
        await writer.write(0, b"\1" * N_SPANS * MiB)

        async def write() -> None:
            nonlocal begun, completed
            rng = random.Random(1)
            for number in range(2, N_ROUNDS + 1):
                begun = number
                data = bytes([number]) * MiB
                for span in range(N_SPANS):
                    mode = rng.randrange(3)
                    if mode == 0:
                        await writer.write(span * MiB, data)
                    elif mode == 1:
                        await writer.write(span * MiB, data[: 64 * KiB])
                        await writer.write(span * MiB + 64 * KiB, data[64 * KiB :])
                    else:
                        await writer.write(span * MiB, data[: 5 * BLOCK_BYTES + 9])
                        await writer.write(span * MiB + 5 * BLOCK_BYTES + 9, data[5 * BLOCK_BYTES + 9 :])
                completed = number

        async def read(source: aio.BlockDevice, seed: int) -> None:
            rng = random.Random(seed)
            seen = dict.fromkeys(range(N_SPANS * MiB // BLOCK_BYTES), 1)
            while completed < N_ROUNDS:
                first = rng.randrange(len(seen))
                count = min(rng.choice((1, 3, 300)), len(seen) - first)
                before = completed
                data = await source.read(first * BLOCK_BYTES + 1, count * BLOCK_BYTES - 1)
                for number in range(first, first + count):
                    actual = data[(number - first) * BLOCK_BYTES]
                    assert max(before, seen[number]) <= actual <= begun
                    seen[number] = actual

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            nursery.start_soon(read, reader, 2)
            nursery.start_soon(read, writer, 3)


async def test_concurrent_partial_block_writes_and_resizes_are_isolated(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", 2 * MiB)
        sizes = [MiB + 5, 2 * MiB, MiB - 5, 2 * MiB]

        async def write(index: int) -> None:
            for number in range(1, 12):
                await device.write(index * 1_000, bytes([number]) * 1_000)

        async def resize() -> None:
            for size in sizes:
                await device.resize(size)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(resize)
            for index in range(20):
                nursery.start_soon(write, index)
        assert await device.read(0, 2 * MiB) == (b"\x0b" * 20_000).ljust(2 * MiB, b"\0")


# --- write freezes


async def held_device(
    store: aio.Store, hold: bytes
) -> tuple[aio.BlockDevice, VolumeSession, WriterRecord, int]:
    device = await store.create_block_device("vm", MiB)
    session = store._session("vm", KIND)
    sequence, mark = await fetch_mark(session, LIMIT_SECONDS)
    return (
        device,
        session,
        mark,
        await put_mark(session, WriterRecord(mark.token, hold), sequence, LIMIT_SECONDS),
    )


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent write freezes from expiring during the test."""
    monkeypatch.setattr(fencing, "HOLD_SECONDS", 1_000.0)


CHANGES: dict[str, Callable[[aio.BlockDevice], Awaitable[None]]] = {
    "write": lambda device: device.write(5, b"x"),
    "write a block": lambda device: device.write(0, b"x" * BLOCK_BYTES),
    "write a span": lambda device: device.write(0, b"x" * MiB),
    "write zeros": lambda device: device.write(0, bytes(MiB)),
    "discard": lambda device: device.discard(0, MiB),
    "shrink": lambda device: device.resize(5),
}


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("believes_seconds", [0.0, 1_000.0])
@pytest.mark.parametrize("change", CHANGES)
async def test_changes_wait_while_writes_are_frozen(
    change: str, believes_seconds: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if the writer revalidates its token during the freeze, as it does before a read."""
    monkeypatch.setattr(fencing, "MAP_SECONDS", believes_seconds)
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", MiB)
        await device.write(MiB // 2, b"former")
        session = store._session("vm", KIND)
        sequence, mark = await fetch_mark(session, LIMIT_SECONDS)
        held = await put_mark(session, WriterRecord(mark.token, b"12345678"), sequence, LIMIT_SECONDS)
        is_done = False

        async def make_change() -> None:
            nonlocal is_done
            await CHANGES[change](device)
            is_done = True

        async with trio.open_nursery() as nursery:
            assert await device.read(MiB // 2, 6) == b"former"
            nursery.start_soon(make_change)
            for _ in range(20):
                await fetch_mark(session, LIMIT_SECONDS)  # as many requests as the change could need
            assert not is_done
            reader = await store.block_device("vm")
            assert (reader.size, await reader.read(MiB // 2, 6), await reader.read(5, 1)) == (
                MiB,
                b"former",
                b"\0",
            )
            await put_mark(session, mark, held, LIMIT_SECONDS)
        assert is_done


@pytest.mark.usefixtures("patient")
async def test_growing_waits_while_writes_are_frozen(tmp_path: Path) -> None:
    async with aio.open(tmp_path / "store") as store:
        _, session, mark, held = await held_device(store, b"12345678")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(grow, session, 2 * MiB, LIMIT_SECONDS)
            for _ in range(20):
                await fetch_mark(session, LIMIT_SECONDS)
            assert (await store.block_device("vm")).size == MiB
            await put_mark(session, mark, held, LIMIT_SECONDS)
        assert (await store.block_device("vm")).size == 2 * MiB


async def test_growing_ignores_an_abandoned_freeze(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fencing, "HOLD_SECONDS", 0.05)
    async with aio.open(tmp_path / "store") as store:
        device, session, _, _ = await held_device(store, b"12345678")
        with trio.fail_after(LIMIT_SECONDS):
            await grow(session, 2 * MiB, LIMIT_SECONDS)
            await device.write(2 * MiB - 1, b"x")
        assert not (await fetch_mark(session, LIMIT_SECONDS))[1].hold, "the writer has cleared the freeze"


@pytest.mark.parametrize("failing", ["one", "two"])
async def test_failed_group_snapshot_leaves_no_snapshot_or_freeze(
    failing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = VolumeSession.request

    async def ask_or_fail(session: VolumeSession, op: Any, *rest: Any) -> Any:
        if isinstance(op, WriteMany) and session.name == failing and len(op.changes[0].meta or b"") == 16:
            raise Unavailable("its owner is away")
        return await original(session, op, *rest)

    async with aio.open(tmp_path / "store") as store:
        devices = [await store.create_block_device(name, MiB) for name in ("one", "two")]
        with monkeypatch.context() as patched:
            patched.setattr(VolumeSession, "request", ask_or_fail)
            with pytest.raises(Unavailable):
                await store.snapshot_block_devices(["one", "two"], "s")
        for device in devices:
            assert await device.snapshots() == []
            assert not (await fetch_mark(store._session(device.name, KIND), LIMIT_SECONDS))[1].hold
            await device.write(0, b"it goes on")
        assert len(await store.snapshot_block_devices(["one", "two"], "s")) == 2


@pytest.mark.parametrize("is_whole", [True, False])
async def test_blocks_replaced_during_a_read_are_not_read_as_zeros(
    is_whole: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The blocks are rewritten, as a span or individually, after the reader has listed them."""
    look_up, changes_now = VolumeSession.look_up_many, False
    async with aio.open(tmp_path / "store") as store:
        writer = await store.create_block_device("vm", MiB)

        async def write(byte: bytes) -> None:
            for start in range(0, MiB, 64 * KiB):
                await writer.write(start, byte * 64 * KiB)

        async def look_up_later(session: VolumeSession, *arguments: Any) -> Any:
            nonlocal changes_now
            if changes_now:
                changes_now = False
                await (writer.write(0, b"2" * MiB) if is_whole else write(b"2"))
            return await look_up(session, *arguments)

        await write(b"1")
        monkeypatch.setattr(VolumeSession, "look_up_many", look_up_later)
        reader = await store.block_device("vm")
        changes_now = True
        assert await reader.read(0, MiB) == b"2" * MiB
        assert not changes_now
