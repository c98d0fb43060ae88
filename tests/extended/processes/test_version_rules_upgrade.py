"""Expiry rules for versions in a cluster that runs release 0.3.0."""

from __future__ import annotations

import subprocess
import sys

import pytest

from blockstore import Expiry
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest
from tests.integration.processes.test_mirror_job import connect
from tests.support.processes.release import released
from tests.support.processes.released_scripts import CREATE_CLUSTER


def test_rules_for_versions_need_level_6(tmp_path) -> None:
    old = released("1756af66")
    subprocess.run([*old, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "c", "1"], check=True)
    with LocalCluster.open(tmp_path / "c") as cluster:
        cluster.nodes[0].wrapper = old
        cluster.start()
        with connect(cluster) as store:
            bucket = store.create_bucket("logs")
            rules = bucket.set_rules([Expiry(days=1)])
            with pytest.raises(InvalidRequest):
                bucket.set_rules([Expiry(noncurrent_days=1)])
            with pytest.raises(InvalidRequest):
                bucket.add_rule(Expiry(delete_markers=True))
            bucket.expire()
            assert bucket.rules() == rules
            assert bucket.expiry_status().last_run is not None
