"""Formats that f5adc197 added: certificates with a scope, and limits for teams.

Each archive holds the cluster `c7`, which has one node and throwaway keys. Its certificate `vision.pem` may
write to `vision-*` and read `common`, and `vision-*` is limited to one volume.
"""

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.integration.processes.test_released_clusters import its_ports
from tests.regression.released.test_released import unpack, with_each
from tests.support.waiting import LIMIT_SECONDS


@with_each("teams")
def test_scope_and_limit_of_a_release_still_hold(release, tmp_path):
    cluster = LocalCluster.open(unpack(release / "teams.tar.xz", tmp_path) / "c7")
    with its_ports(cluster), cluster:
        cluster.start()
        credentials = tmp_path / "vision.pem"
        with blockstore.connect(cluster.location, credentials=credentials, timeout=LIMIT_SECONDS) as store:
            assert store.bucket("vision-a").get("x") == store.bucket("common").get("x") == b"data"
            store.bucket("vision-a").put("y", b"later")
            with pytest.raises(blockstore.PermissionDenied):
                store.bucket("speech-a")
            with pytest.raises(blockstore.PermissionDenied):
                store.bucket("common").put("y", b"later")
            with pytest.raises(blockstore.LimitExceeded):
                store.create_bucket("vision-b")
