"""Mirrored snapshots with a site and a client that run release 0.3.0."""

from __future__ import annotations

import subprocess
import sys

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.daemon.one_shot import one_shot_command
from tests.integration.processes.test_mirror_job import connect
from tests.support.processes.release import released
from tests.support.processes.released_scripts import CREATE_CLUSTER

OLD_CLIENT = """
import sys, blockstore
with blockstore.open(sys.argv[1]) as store:
    store.add_mirror("data", peer="berlin")
    try:
        print(list(store.bucket("data").list()))
    except blockstore.BlockStoreError as error:
        print(type(error).__name__)
"""


def test_a_mirror_follows_the_snapshots_of_a_released_primary(tmp_path) -> None:
    old = released("1756af66")
    subprocess.run([*old, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "berlin", "1"], check=True)
    with LocalCluster.open(tmp_path / "berlin") as cluster:
        cluster.nodes[0].wrapper = old
        cluster.start()
        with one_shot_command(), connect(cluster) as berlin, blockstore.open(tmp_path / "munich") as munich:
            berlin.create_credential("munich", "mirror", tmp_path / "munich.pem")
            bucket = berlin.create_bucket("data")
            munich.add_peer("berlin", cluster.location, credentials=tmp_path / "munich.pem")
            munich.add_mirror("data", peer="berlin", delete_snapshots_after=0)
            output = subprocess.check_output([*old, sys.executable, "-c", OLD_CLIENT, tmp_path / "munich"])
            assert output == b"BlockStoreError\n"
            undo = "expiry-20260101-000000-00000000"
            for name in ("gone", undo):
                bucket.snapshot(name)
            assert "gone" in munich.sync_mirror("data").snapshots
            bucket.delete_snapshot("gone")
            berlin.demote("data")
            munich.promote("data")
            assert {snapshot.name for snapshot in munich.bucket("data").snapshots()} == {
                undo,
                "mirror-last-1",
            }
