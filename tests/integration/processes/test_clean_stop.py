"""A daemon's graceful stop records that its last write was complete."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import Corrupt
from tests.support.command_line import CommandRunner, command
from tests.support.processes.rot import flip_stored_byte
from tests.support.waiting import LIMIT_SECONDS, wait_until

__all__ = ["command"]


def test_rot_after_a_graceful_stop_is_reported(tmp_path: Path, command: CommandRunner) -> None:
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        [node] = cluster.nodes
        with blockstore.connect(cluster.location) as store:
            bucket = store.create_bucket("b", policy="replicated(1)")
            bucket.put("kept", b"first")
            bucket.put("lost", b"the last write")
            node.stop()
        flip_stored_byte(node.directory, b"the last write")
        node.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
            with pytest.raises(Corrupt):
                store.bucket("b").get("kept")
            wait_until(lambda: "volume-damaged" in [fact.code for fact in store.status().facts])
        node.stop()
        command("node", "discard-damaged", node.directory, "--yes")
        node.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
            assert store.bucket("b").get("kept") == b"first"
