"""A failback that a lock refuses shows in the status before the job's next cycle."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.integration.processes.test_mirror_job import connect
from tests.support.waiting import wait_until


def test_refused_sync_is_reported(tmp_path) -> None:
    with ExitStack() as stack:
        sites = [stack.enter_context(LocalCluster.create(tmp_path / name, 1)) for name in "ab"]
        a, b = (stack.enter_context(connect(site)) for site in sites)
        vault = a.create_bucket("vault")
        vault.set_lock("compliance", 1)
        for store, peer in ((b, sites[0]), (a, sites[1])):
            store.add_peer("other", peer.location, credentials=peer.credentials)
            store.add_mirror("vault", peer="other", every=3_600)
            store.sync_mirror("vault")
            wait_until(lambda store=store: store.mirrors()[0].peer_role)
        b.bucket("vault").promote(force=True)
        vault.put("key", b"only here")
        with pytest.raises(blockstore.ObjectLocked):
            a.sync_mirror("vault")
        assert a.mirrors()[0].error
        assert ("failing", "vault") in [
            (problem.code, problem.subject) for problem in a.check_mirrors().problems
        ]
        assert vault.get("key") == b"only here"
