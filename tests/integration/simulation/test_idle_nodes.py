"""Idle nodes repeat their reports, and notice a failure as soon as active ones do."""

import pytest
import trio

from blockstore.config import HEARTBEAT_SECONDS, NODE_LEASE_SECONDS
from blockstore.control.idleness import BEATS_PER_CHECK
from blockstore.daemon import node
from tests.support.simulation.slow_paths import run


def test_reports_are_built_rarely_until_a_request_arrives(monkeypatch):
    async def script(slow):
        built, build = [], node.build_node_report
        await trio.sleep(6)
        monkeypatch.setattr(node, "build_node_report", lambda *args: built.append(0) or build(*args))
        await trio.sleep(2 * BEATS_PER_CHECK * HEARTBEAT_SECONDS)
        assert len(built) == 3 * 2
        await slow.bucket.put("a", b"1")
        built.clear()
        await trio.sleep(4 * HEARTBEAT_SECONDS)
        assert len(built) >= 3 * 4

    run(script)


@pytest.mark.parametrize("phase", [0.0, 0.3, 0.6])
def test_idle_leader_fails_over_when_the_lease_expires(phase):
    async def script(slow):
        for name in "yz":
            await (await slow.store.create_bucket(name)).put("a", b"1")
        leader = (await slow.store.status()).leader
        volume = next(volume for volume in await slow.store.buckets() if volume.owner != leader)
        control = slow.cluster.node(leader).node.control
        await trio.sleep(6 + phase)
        revision = control.revision
        slow.cluster.node(volume.owner).machine.freeze()
        await trio.sleep(NODE_LEASE_SECONDS + 0.05)
        assert control.revision > revision
        slow.cluster.node(volume.owner).machine.thaw()

    run(script)


def test_slow_disk_of_an_idle_node_recovers():
    async def script(slow):
        [store] = slow.cluster.running[2].disks.values()
        await trio.sleep(3)
        store.latency._core.is_slow = True
        await trio.sleep(16)
        assert not store.latency.is_slow

    run(script)
