"""Transfers over slow paths that take minutes, and further seeds (invariant 21)."""

import random
from functools import partial

import pytest
import trio

from blockstore.chunk.node_table import NodeTable
from blockstore.config import OPERATION_SECONDS, SESSION_IDLE_SECONDS
from blockstore.ids import KiB, MiB
from tests.support.simulation import settings
from tests.support.simulation.slow_paths import CLIENT, LARGE_COST_MAX, run, run_seed

DATA = random.Random(1).randbytes(16 * MiB)
SMALL = DATA[: 128 * KiB]


def owner_of(slow):
    [volume] = slow.cluster.running[0].control.views.volumes()
    return slow.cluster.node(volume.owner)


@pytest.mark.parametrize("seed", range(3, 39))
def test_each_byte_crosses_about_once(seed):
    run_seed(seed)


def test_put_outlasts_the_idle_limit_of_its_session():
    async def script(slow):
        slow.limit(client_mbit=0.8, round_trip=0.04)
        _, seconds = await slow.measure(partial(slow.bucket.put, "a", DATA))
        assert seconds > SESSION_IDLE_SECONDS + 30
        assert slow.world.links.sent_bytes[CLIENT] < LARGE_COST_MAX * len(DATA)
        await slow.check_value("a", DATA)

    run(script)


def test_takeover_of_a_long_journal_over_slow_links(monkeypatch):
    # The new owner reads the other nodes' copies, as if it had none.
    monkeypatch.setattr(
        NodeTable, "_rank", lambda self, disk, *_: 2 * (not self.is_live(disk)) + (not self.distance(disk))
    )

    async def script(slow):
        for number in range(400):
            await slow.bucket.put(str(number), SMALL)
        slow.limit(node_mbit=10, round_trip=0.04)
        slow.cluster.kill(owner_of(slow), power=True)
        puts = [partial(slow.bucket.put, name, DATA[: 200 * KiB]) for name in "abcdef"]
        _, seconds = await slow.measure(partial(slow.check_value, "399", SMALL), *puts)
        assert seconds > OPERATION_SECONDS, "the client waits for a takeover that makes progress"

    run(script, n_nodes=3)


@pytest.mark.parametrize("policy", ["replicated(3)", "ec(2,1)"])
def test_repair_over_slow_links(policy):
    async def script(slow):
        await slow.bucket.put("a", DATA)
        holders = [
            node
            for node, disk in zip(slow.cluster.nodes, slow.disks, strict=True)
            if disk.transferred_bytes > MiB
        ]
        slow.limit(node_mbit=1, round_trip=0.04)
        slow.cluster.kill(holders[-1], power=True)
        n_bytes = len(DATA) // (2 if "ec" in policy else 1)
        with trio.fail_after(400):
            while any(disk.transferred_bytes < n_bytes for disk in slow.disks):  # noqa: ASYNC110
                await trio.sleep(1)
        repairers = [node._repairer for node in slow.cluster.running]
        assert sum(repairer.read_bytes for repairer in repairers) < LARGE_COST_MAX * len(DATA)

    with settings.applied(
        {"LOST_AFTER_SECONDS": 3.0, "LOST_AFTER_SECONDS_URGENT": 3.0, "SESSION_IDLE_SECONDS": 5.0}
    ):
        run(script, policy, 4)
