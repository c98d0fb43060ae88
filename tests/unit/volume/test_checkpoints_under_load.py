"""A copy of a store taken during checkpoints under load contains every acknowledged write."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from blockstore.volume.maintenance import tasks
from tests.support.node_harness import running
from tests.support.sparse_copies import copy_store
from tests.support.waiting import async_wait_until

N_WRITERS, N_COPIES = 6, 8


async def test_checkpoint_is_consistent_under_concurrent_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "CHECKPOINT_JOURNAL_RECORDS", 3)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.0)

    async def give_others_a_long_turn() -> None:
        await trio.sleep(0.005)

    monkeypatch.setattr(trio.lowlevel, "checkpoint", give_others_a_long_turn)
    acknowledged: dict[str, int] = {}  # the latest acknowledged value of each object
    copies: list[dict[str, int]] = []
    async with running(tmp_path / "store") as harness, trio.open_nursery() as nursery:
        bucket = await harness.store.create_bucket("b")

        async def write(writer: int) -> None:
            for number in range(1_000_000):
                await bucket.put(f"{writer} {number % 7}", b"%d" % number)
                acknowledged[f"{writer} {number % 7}"] = number

        for writer in range(N_WRITERS):
            nursery.start_soon(write, writer)
        for number in range(N_COPIES):
            covered = harness.checkpointed()
            await async_wait_until(lambda covered=covered: harness.checkpointed() != covered)
            copies.append(acknowledged.copy())
            # threads are still creating these
            copy_store(tmp_path / "store", tmp_path / f"copy-{number}", "*.new")
        nursery.cancel_scope.cancel()
    for number, expected in enumerate(copies):
        async with running(tmp_path / f"copy-{number}") as harness:
            values = await (await harness.store.bucket("b")).read_many(sorted(expected))
            for name, value in zip(sorted(expected), values, strict=True):
                assert int(value) >= expected[name], (number, name)
