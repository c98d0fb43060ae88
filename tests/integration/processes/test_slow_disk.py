"""A slow disk is reported in status, and its node owns no volumes until the disk recovers."""

from __future__ import annotations

from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.delayed_disk import set_delays, wrapper
from tests.support.waiting import wait_for, wait_until

N_BUCKETS = 3


def slow_disks(status: blockstore.Status) -> set[str]:
    return {fact.subject for fact in status.facts if fact.code == "disk-slow"}


def owners(status: blockstore.Status) -> set[int]:
    return {volume.owner for volume in status.volumes}


def is_avoided(status: blockstore.Status) -> bool:
    return slow_disks(status) == {"2"} and owners(status) | {status.leader} <= {1, 3}


def test_slow_disk_is_reported_and_avoided_until_it_recovers(tmp_path: Path) -> None:
    delays = tmp_path / "delays"
    set_delays(delays, {})
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        node = cluster.nodes[1]
        node.stop()
        node.wrapper = wrapper(delays)
        node.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            buckets = [store.create_bucket(f"b{number}") for number in range(N_BUCKETS)]
            while 2 not in owners(store.status()):  # A node whose heartbeat is late gets no volume.
                buckets.append(store.create_bucket(f"b{len(buckets)}"))
            for bucket in buckets:
                bucket.put("before", b"1")
            set_delays(delays, {node.directory: 1.0})

            def write_and_fetch_status() -> blockstore.Status:
                for bucket in buckets:
                    bucket.put("meanwhile", b"2")
                return store.status()

            wait_for(write_and_fetch_status, is_avoided)
            for bucket in buckets:
                bucket.put("after", b"3")
                assert [bucket.get(name) for name in ("before", "meanwhile", "after")] == [b"1", b"2", b"3"]
            set_delays(delays, {})
            wait_until(lambda: not slow_disks(store.status()))
