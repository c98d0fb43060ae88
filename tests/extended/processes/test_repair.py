"""Automatic repair under load after wiped disks, bit rot and node removal."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from blockstore import aio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from chaos.run import run
from chaos.schedule import plan
from chaos.workload import LoadSettings
from tests.support.waiting import LIMIT_SECONDS


@pytest.mark.timeout(400)
async def test_an_emptied_disk_and_rot_are_repaired_under_load(tmp_path: Path) -> None:
    """The chaos run checks the repair after each step and finally reads everything back."""
    steps = plan(4, 2, ("wipe", "rot"), hold=(0.2, 0.5), pause=(1.0, 1.5))
    log_lines: list[str] = []
    load = LoadSettings(n_writers=2, pace=0.01)
    verdict = await run(
        tmp_path / "cluster", 4, steps, n_nodes=6, plain=True, log=log_lines.append, load=load
    )
    assert verdict.violations == [], "\n".join(log_lines)
    assert verdict.n_flips >= 5
    assert sum("repair completed" in line for line in log_lines) == 2


@pytest.fixture
def four_nodes(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "cluster", 4, security="plain") as cluster:
        wait_until_settled(cluster)
        yield cluster


async def test_a_node_is_removed_while_a_client_writes(four_nodes: LocalCluster) -> None:
    """The node owns the bucket, and is killed as soon as its removal completes."""
    async with aio.connect(four_nodes.location) as store:
        bucket = await store.create_bucket("b", policy="replicated(3)")
        leaving = (await store.status()).volumes[0].owner
        await store.remove_node(leaving)
        written: dict[str, bytes] = {}

        async def write(n_values: int) -> None:
            for _ in range(n_values):
                name = f"{len(written)}"
                await bucket.put(name, name.encode() * 20_000)
                written[name] = name.encode() * 20_000

        with trio.fail_after(LIMIT_SECONDS):
            while any(node.node == leaving for node in (await store.status()).nodes):
                await write(5)
        await trio.to_thread.run_sync(four_nodes.nodes[leaving - 1].kill)
        await write(20)
        with trio.fail_after(LIMIT_SECONDS):  # Another node replaces it as a voter.
            while (await store.status()).severity:
                await write(1)
        for name, value in written.items():
            assert await bucket.get(name) == value
