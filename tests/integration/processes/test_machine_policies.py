"""Released clients use volumes whose policy names machines, a domain that they cannot parse."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import released

ON_MACHINES = "replicated(3,domain=machine)"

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


def test_released_clients_read_and_write(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 4, security="plain", n_machines=3) as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            bucket = store.create_bucket("photos")
            bucket.put("new", b"n" * 1_000_000)
            for commit in ("7dafc12", "199d93c", "5685fc84", "1756af66", "198fc47d", "69d78c8f", "f5adc197"):
                command = [*released(commit), sys.executable, "-c", OLDER_CLIENT, cluster.location, commit]
                subprocess.run(command, check=True)
                assert bucket.get(commit) == b"o" * 1_000_000
            views = (*store.buckets(), *store.status().volumes)
            assert {bucket.policy, store.bucket("photos").policy, *(v.policy for v in views)} == {ON_MACHINES}
