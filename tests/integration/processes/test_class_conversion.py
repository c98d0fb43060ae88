"""A volume moves to another disk class and back on six daemons, and a node is killed on the way."""

from __future__ import annotations

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.daemon.setup.disk_identity import read_valid_superblock
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.waiting import wait_for, wait_until

SECONDS_MAX = 120.0
SIZES = (100, 3_000, 40_000, 700_000, 3_000_000)
VALUES = {f"object-{index}": random.Random(index).randbytes(size) for index, size in enumerate(SIZES * 2)}


def read_until(is_over: threading.Event, bucket, etags: dict[str, str]) -> None:
    """Check every object repeatedly, the last time after `is_over` was set."""
    is_last = False
    while not is_last:
        is_last = is_over.wait(0.1)
        for name, value in VALUES.items():
            assert bucket.get(name, timeout=SECONDS_MAX) == value
            assert bucket.stat(name, timeout=SECONDS_MAX).etag == etags[name]


def disks_of_values(store) -> set[int]:
    reports = [report for name in VALUES for report in store.explain(f"photos:{name}", timeout=SECONDS_MAX)]
    return {fragment.disk for report in reports for fragment in report.fragments} - {0}


def test_volume_moves_to_hard_disks_and_back_while_a_node_is_killed(tmp_path, capsys):
    is_over = threading.Event()
    with LocalCluster.create(tmp_path / "c", 6, security="plain") as cluster:
        wait_until_settled(cluster)

        def run(*args: object) -> dict:
            assert main.run([*map(str, args), "--json", "--store", cluster.location]) == 0
            return json.loads(capsys.readouterr().out)

        hard_disks = set()
        for node in cluster.nodes:
            path = tmp_path / f"hdd-{node.node}"
            path.mkdir()
            added = run("node", "add-disk", path, "--node", node.node, "--class", "hdd", "--yes")
            hard_disks.add(added["disk"])
        wait_until(lambda: read_valid_superblock(path).disk_class == "hdd")

        with blockstore.connect(cluster.location) as store, ThreadPoolExecutor(1) as pool:
            bucket = store.create_bucket("photos", policy="replicated(3)", timeout=SECONDS_MAX)
            etags = {name: bucket.put(name, data, timeout=SECONDS_MAX).etag for name, data in VALUES.items()}
            assert disks_of_values(store).isdisjoint(hard_disks)
            reader = pool.submit(read_until, is_over, bucket, etags)
            try:
                view = store.change_policy("photos", "ec(4,2,class=hdd)", timeout=SECONDS_MAX)
                facts = wait_for(
                    lambda: bucket.facts(timeout=SECONDS_MAX), lambda facts: facts["epoch"] >= view.epoch
                )
                owner = cluster.nodes[facts["owner"] - 1]
                owner.kill()
                owner.start()
                assert "class=hdd" in run("bucket", "set-policy", "photos", "ec(4,2,class=hdd)")["policy"]
                assert set() < disks_of_values(store) <= hard_disks

                cluster.nodes[facts["owner"] % 6].kill()
                assert "class" not in run("bucket", "set-policy", "photos", "replicated(3)")["policy"]
                assert disks_of_values(store).isdisjoint(hard_disks)
            finally:
                is_over.set()
            reader.result()
