"""A node whose clock is two days ahead keeps working and is reported in status."""

from __future__ import annotations

import os
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for

AHEAD = """
import time
right = time.time
time.time = lambda: right() + 2 * 86_400
"""
"""A `sitecustomize` module that shifts the wall clock."""


def test_clock_skew_is_reported(tmp_path: Path) -> None:
    (tmp_path / "ahead").mkdir()
    (tmp_path / "ahead" / "sitecustomize.py").write_text(AHEAD)
    path = os.pathsep.join([str(tmp_path / "ahead"), *filter(None, [os.environ.get("PYTHONPATH")])])
    with LocalCluster.create(tmp_path / "lab", 3) as cluster:
        third = cluster.nodes[2]
        third.stop()
        third.wrapper = ("env", f"PYTHONPATH={path}")
        third.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            store.create_bucket("b").put("x", b"1")
            # Status reports the restarted node as down until its next heartbeat.
            status = wait_for(
                store.status, lambda status: [fact.code for fact in status.facts] == ["clock-wrong"]
            )
    assert status.facts[0].subject == "3"
    assert "clock of node 3" in status.sentence
    assert "2 days ahead" in status.facts[0].what
