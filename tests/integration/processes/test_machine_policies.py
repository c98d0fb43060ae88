"""Released clients use volumes whose policy names machines or a disk class, without changing that policy."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import released

RELEASES = ("69d78c8f", "f5adc197")

OLDER_CLIENT = """
import sys
import blockstore
from blockstore.placement.policy import Policy

with blockstore.connect(sys.argv[1]) as store:
    bucket = store.bucket("photos")
    assert bucket.get("new") == b"n" * 1_000_000
    bucket.put(sys.argv[2], b"o" * 1_000_000)
    for view in (*store.buckets(), *store.status().volumes, bucket):
        Policy.parse(view.policy)  # as a mount and a node plan do
    store.create_bucket("photos", policy=bucket.policy, exist_ok=True)
    store.change_policy("photos", bucket.policy)
    store.durability()
"""


def run_released_clients(cluster: LocalCluster, store: blockstore.Store) -> set[str]:
    """Let each release use the bucket `photos`, and return the policies that the store then reports."""
    bucket = store.bucket("photos")
    bucket.put("new", b"n" * 1_000_000)
    for commit in RELEASES:
        command = [*released(commit), sys.executable, "-c", OLDER_CLIENT, cluster.location, commit]
        subprocess.run(command, check=True)
        assert bucket.get(commit) == b"o" * 1_000_000
    views = (*store.buckets(), *store.status().volumes)
    return {bucket.policy, store.bucket("photos").policy, *(view.policy for view in views)}


def test_released_clients_read_and_write(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 4, security="plain", n_machines=3) as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            store.create_bucket("photos")
            assert run_released_clients(cluster, store) == {"replicated(3,domain=machine)"}


def test_released_clients_keep_a_disk_class(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "lab", 1, security="plain", disks_per_node=2) as cluster,
        blockstore.connect(cluster.location) as store,
    ):
        store.set_disk_class(1, "hdd")
        policy = store.create_bucket("photos", policy="replicated(1,class=hdd)").policy
        assert "class=hdd" in policy
        assert run_released_clients(cluster, store) == {policy}
