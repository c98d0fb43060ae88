"""The segment collector races with other work on simulated clusters, and must drop nothing that is in use."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import patch

import trio

from blockstore.errors import NotFound, Unavailable
from blockstore.ids import KiB
from blockstore.objects.streaming import put_pieces
from blockstore.volume.maintenance.segments import SegmentCollector
from tests.integration.simulation.test_large_objects import (
    BUSY_MAINTENANCE,
    LARGE,
    SMALL_LIMITS,
    has_segments,
    wait_until_reclaimed,
)
from tests.integration.simulation.test_uploads import (
    ReusedBufferSource,
    meta,
    restart_owner,
    upload_of,
    uploads_of,
    with_crc,
)
from tests.support.simulation.scenario import VALUES, SimScenario, run

CONSTANT_SWEEPS = SMALL_LIMITS | BUSY_MAINTENANCE | {"SWEEP_KEYS": 1, "COLLECT_PAUSE_SECONDS": 0.0}
SCARCE_MEMORY = {"MEMTABLE_FRACTION": 0.0001, "KEY_FRACTION": 0.00002, "QUEUE_FRACTION": 0.0005}


def run_concurrent_writers(seed: int, n_rounds: int) -> None:
    """Write, rename and restore segmented objects concurrently while the owner restarts."""
    rng = random.Random(seed)

    async def script(case: SimScenario) -> None:
        bucket, contents = case.bucket, dict[str, bytes]()

        async def stream(name: str, data: bytes) -> None:
            await put_pieces(
                case.store._session("x", "bucket"), name.encode(), ReusedBufferSource(data), meta
            )

        async def upload(name: str, data: bytes) -> None:
            begun, parts = await upload_of(uploads_of(case), name, data[:100], data[100:-9000], data[-9000:])
            await uploads_of(case).complete(begun, parts, with_crc)

        async def rename_back_and_forth(name: str, n_times: int) -> None:
            for _ in range(n_times):  # "!" sorts before all other visible keys.
                for source, target in ((name, f"!{name}"), (f"!{name}", name)):
                    await bucket.rename(source, target)
                    await trio.sleep(rng.random() / 20)

        async def keep_writing(name: str) -> None:
            for _ in range(n_rounds):
                data = rng.randbytes(rng.randrange(70 * KiB, 110 * KiB))
                try:
                    await rng.choice((bucket.put, stream, upload))(name, data)
                except Unavailable:  # A stream cannot be resent after a failover.
                    await bucket.put(name, data)
                await bucket.snapshot(name)
                await bucket.delete(name)
                await trio.sleep(rng.random() / 2)
                await bucket.restore(name, at=name)
                for snapshot in await bucket.snapshots():  # The restore took one too.
                    if snapshot.name == name or snapshot.name.startswith("before"):
                        with suppress(NotFound):
                            await bucket.delete_snapshot(snapshot.name)
                await rename_back_and_forth(name, 3)
                assert await bucket.get(name) == data
                contents[name] = data

        async with trio.open_nursery() as nursery:
            for name in ("a", "m", "z"):
                nursery.start_soon(keep_writing, name)
            await trio.sleep(rng.random() * n_rounds / 2)
            await restart_owner(case)
        await trio.sleep(2)
        await rename_back_and_forth("z", 40)  # No snapshot protects the segments now.
        await trio.sleep(20)
        for name, data in contents.items():
            assert await has_segments(case, name)
            assert await bucket.get(name) == data
        await bucket.delete_many(list(contents))
        await uploads_of(case).clear(0)
        await wait_until_reclaimed(case)

    with_blocks = SegmentCollector._with_blocks

    async def slow_step(collector: SegmentCollector, work: Callable[[], object]) -> object:
        await trio.sleep(0.002)  # Otherwise a pass takes no simulated time, and no record interleaves.
        return await with_blocks(collector, work)

    with patch.object(SegmentCollector, "_with_blocks", slow_step):
        run("replicated(3)", 3, script, CONSTANT_SWEEPS | (SCARCE_MEMORY if seed % 2 else {}))


def test_concurrent_writes_renames_and_restores_survive_sweeps_and_a_failover() -> None:
    run_concurrent_writers(1, 2)


def test_clones_keep_their_segments_after_the_parent_drops_them_and_is_deleted() -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.put("large", LARGE)
        async with trio.open_nursery() as nursery:  # The snapshot contains the staged keys of this put.
            source = ReusedBufferSource(LARGE[::-1], pause=1.0)
            nursery.start_soon(put_pieces, case.store._session("x", "bucket"), b"late", source, meta)
            await trio.sleep(2.5)
            await case.bucket.snapshot("s")
        await case.bucket.delete_many(["large", "late"])
        await trio.sleep(5)
        child = await case.bucket.clone("s", "child")
        await case.bucket.delete_snapshot("s")
        await wait_until_reclaimed(case)
        await child.rename("large", "renamed")
        await child.snapshot("s")
        await child.delete("renamed")
        await trio.sleep(5)
        grandchild = await child.clone("s", "grandchild")
        for name in ("x", "child"):
            await case.store.delete_bucket(name)
        (node,) = case.cluster.nodes
        case.cluster.kill(node, power=True)
        case.cluster.start(node)
        await trio.sleep(20)
        assert await grandchild.get("renamed") == LARGE
        await grandchild.flatten()
        await trio.sleep(20)
        assert await grandchild.get("renamed") == LARGE
        assert [info.name async for info in grandchild.list()] == sorted([*VALUES, "renamed"])
        await grandchild.delete_many([*VALUES, "renamed"])
        await wait_until_reclaimed(case, 0, "grandchild")

    run("replicated(1)", 1, script, CONSTANT_SWEEPS | {"HIBERNATE_AFTER_SECONDS": 0.5})
