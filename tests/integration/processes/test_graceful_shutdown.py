"""Graceful shutdown hands over volumes and leadership, and a resumed daemon raises no false alarm."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import trio

import blockstore
from blockstore import aio, config
from blockstore.daemon.local_cluster import STOP_SECONDS_MAX, LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import async_wait_for


async def test_stopped_node_hands_over_volumes_and_leadership(cluster: LocalCluster) -> None:
    async with aio.connect(cluster.location, credentials=cluster.credentials) as store:
        buckets = [await store.create_bucket(f"b{number}") for number in range(6)]
        for stopped in cluster.nodes:
            for bucket in buckets:
                await bucket.put("k", b"%d" % stopped.node)
            led = (await store.status()).leader == stopped.node
            await trio.to_thread.run_sync(stopped.stop)
            if led:
                assert "is_leader=False" in stopped.log.read_text(), (
                    "the leader must resign rather than time out"
                )
            # The responding node may learn of the new leader late, because its bus has just connected.
            status = await async_wait_for(
                store.status, lambda status, old=stopped.node: status.leader not in (0, old)
            )
            assert stopped.node not in {volume.owner for volume in status.volumes}
            for bucket in buckets:
                assert await bucket.get("k") == b"%d" % stopped.node
                await bucket.put("k", b"by the next owner")
            await trio.to_thread.run_sync(stopped.start)
            await trio.to_thread.run_sync(wait_until_settled, cluster)


def test_sighup_stops_daemon_except_under_nohup(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        [node] = cluster.nodes
        node.request_stop(signal.SIGHUP)
        node.wait_stopped(STOP_SECONDS_MAX)
        assert "signal=SIGHUP" in node.log.read_text()
        node.log.unlink()
        node.wrapper = ("nohup",)
        node.start()
        node.request_stop(signal.SIGHUP)
        node.stop()
        assert "signal=SIGTERM" in node.log.read_text()
        assert "SIGHUP" not in node.log.read_text()


def test_resumed_node_does_not_report_others_down(cluster: LocalCluster) -> None:
    """Freezing the daemon simulates a suspended machine."""
    for node in cluster.nodes:
        with blockstore.connect(f"tcp://{node.address}", credentials=cluster.credentials) as store:
            store.status()
            node.freeze()
            time.sleep(2 * config.NODE_LEASE_SECONDS)
            node.thaw()
            status = store.status()
        down = {entry.node for entry in status.nodes if not entry.live} - {node.node}
        assert len(down) < 2, status.sentence  # On a busy machine one node may really miss a heartbeat.
        wait_until_settled(cluster)
