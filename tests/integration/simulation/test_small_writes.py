"""Cost and durability of small writes to large files through a mount."""

from __future__ import annotations

import os
import random
from collections import Counter
from unittest.mock import patch

import pytest
import trio

from blockstore.client.owner_session import OwnerSession
from blockstore.codec.messages import ChangeKeys
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.protocol import FuseOp
from blockstore.ids import KiB, MiB
from tests.support.seeds import seeds
from tests.support.simulation.mounts import SimKernel, with_mount
from tests.support.simulator.disk import SimFile

REAL_SIZES = {
    "INLINE_BYTES_MAX": 128 * KiB, "CHUNK_BYTES_MAX": 64 * MiB, "APPEND_BYTES_MAX": 4 * MiB,
    "SHARD_UNIT_BYTES": MiB,
}  # fmt: skip


async def write(kernel: SimKernel, handle: int, start: int, data: bytes, flags: int = 0) -> None:
    await kernel.request(FuseOp.WRITE, 0, p.WRITE_IN.pack(handle, start, len(data), 0, 0, flags, 0), data)


def test_synced_block_costs_one_request_and_little_overhead() -> None:
    async def work(kernel, tree, _, cluster) -> None:
        await tree.write("/f", random.Random(1).randbytes(4 * MiB), timeout=60.0)
        handle = await kernel.open(await kernel.look_up(1, "f"))
        program, requests, written = trio.lowlevel.current_task(), Counter(), Counter()
        call, put = OwnerSession.call, SimFile._write

        async def counted_call(session, op, *given):
            if trio.lowlevel.current_task() is program:  # Ignore the mount's background requests.
                requests[type(op).__name__] += 1
            return await call(session, op, *given)

        def counted_put(file, one) -> None:
            written[file._disk.path] += sum(map(len, one.buffers))
            put(file, one)

        async def sync(start: int) -> None:
            requests.clear()
            written.clear()
            await write(kernel, handle, start, b"4" * 4096)
            await kernel.sync(handle)

        with patch.object(OwnerSession, "call", counted_call), patch.object(SimFile, "_write", counted_put):
            await sync(0)  # Warm up the tree's metadata.
            await sync(2 * MiB)
            assert requests == {"LookupMany": 1, "ChangeKeys": 1}
            max_written: list[int] = []
            for n in range(1, 20):
                await sync(2 * MiB + n * 8192)
                assert requests == {"ChangeKeys": 1}
                assert len(written) == 3
                max_written.append(max(written.values()))
            # Use the median, because packing occasionally adds writes.
            assert sorted(max_written)[len(max_written) // 2] < 8192, max_written

    with_mount(work, REAL_SIZES)


@pytest.mark.parametrize("seed", seeds(1))
def test_synced_writes_survive_owner_failures(seed: int) -> None:
    """Owners die between the several requests of one sync."""
    rng = random.Random(seed)
    model = bytearray(rng.randbytes(3 * MiB))

    async def work(kernel, tree, _, cluster) -> None:
        await tree.write("/f", bytes(model), timeout=60.0)
        handle = await kernel.open(await kernel.look_up(1, "f"))
        call, n_killed = OwnerSession.call, 0

        async def call_and_kill(session, op, *given):
            nonlocal n_killed
            response = await call(session, op, *given)
            if isinstance(op, ChangeKeys) and session is kernel.session and rng.random() < 0.3:
                owner = cluster.node((await tree._session.fetch_view(60.0)).owner)
                cluster.kill(owner, power=rng.random() < 0.5)
                cluster.start(owner)
                n_killed += 1
            return response

        with patch.object(OwnerSession, "call", call_and_kill):
            while n_killed < 5:
                for _ in range(rng.choice([1, 30, 300])):
                    start = rng.randrange(len(model) - 5_000)
                    data = rng.randbytes(rng.choice([10, 4096, 5_000]))
                    await write(kernel, handle, start, data)
                    model[start : start + len(data)] = data
                if rng.random() < 0.5:
                    data = rng.randbytes(100)
                    await write(kernel, handle, 0, data, os.O_APPEND)
                    model.extend(data)
                await kernel.sync(handle)
                is_right = await tree.read("/f", timeout=60.0) == model
                assert is_right, seed
        assert await tree.check(timeout=60.0) == ([], 0)

    with_mount(work)


def test_interrupted_append_is_not_stored_twice() -> None:
    async def work(kernel, tree, _, cluster) -> None:
        await tree.write("/log", b"0" * 100_000, timeout=60.0)
        handle = await kernel.open(await kernel.look_up(1, "log"))
        call = OwnerSession.call

        async def last_words(session, op, *given):
            response = await call(session, op, *given)
            if isinstance(op, ChangeKeys):
                scope.cancel()
                await trio.lowlevel.checkpoint()
            return response

        for size in (100_000, 2 * MiB):
            await tree.truncate("/log", size)
            await write(kernel, handle, 0, b"first\n", os.O_APPEND)
            with patch.object(OwnerSession, "call", last_words), trio.CancelScope() as scope:
                await kernel.sync(handle)
            assert scope.cancelled_caught
            await write(kernel, handle, 0, b"second\n", os.O_APPEND)
            await kernel.sync(handle)
            assert (await tree.read("/log"))[size:] == b"first\nsecond\n"

    with_mount(work)
