"""A node directory that is restored from an older backup, or copied and started twice."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.errors import RunsElsewhere
from blockstore_cli.dev import wait_until_settled
from tests.support.sparse_copies import copy_store
from tests.support.waiting import LIMIT_SECONDS, wait_until

VALUES = {f"{number}": b"%d" % number * 100_000 for number in range(20)}


def copy_of(node: LocalNode, to: Path) -> Path:
    """Copy the node's directory as a machine snapshot would."""
    is_running = node.running
    if is_running:
        node.freeze()
    copy_store(node.directory, to, "*.sock", "lock")
    if is_running:
        node.thaw()
    return to


def command(*words: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "blockstore_cli.main", *words]
    return subprocess.run(line, capture_output=True, text=True, check=False)


def test_node_restored_from_older_copy_is_repaired(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        node = cluster.nodes[2]
        with blockstore.connect(cluster.location) as store:
            bucket = store.create_bucket("photos")
            node.stop()
            copy = copy_of(node, tmp_path / "copy")
            node.start()
            wait_until_settled(cluster)
            for name, value in VALUES.items():
                bucket.put(name, value)
            node.stop()
            shutil.rmtree(node.directory)
            copy.rename(node.directory)
            node.start()
            wait_until(lambda: "node_ready" in node.log.read_text().partition("node_restored_from_copy")[2])
            wait_until(lambda: not store.status().severity)
            cluster.nodes[0].kill()
            assert {name: bucket.get(name) for name in VALUES} == VALUES
            bucket.put("new", b"2")


def test_daemon_exits_when_its_copy_starts_elsewhere(tmp_path: Path) -> None:
    """The original is the control plane leader, which could otherwise lock the copy out."""
    with LocalCluster.create(tmp_path / "c", 3) as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = store.create_bucket("photos")
            bucket.put("name", b"value")
            leader = store.status().leader
            node = next(entry for entry in cluster.nodes if entry.node == leader)
            address = f"127.0.0.1:{find_free_ports(1)}"
            copy = LocalNode(node.node, copy_of(node, tmp_path / "copy"), address)
            line = [sys.executable, "-m", "blockstore_cli.main", "node", "start", str(copy.directory)]
            with open(copy.log, "wb") as log:
                copy.process = subprocess.Popen(
                    [*line, "--listen", address, "--until-stdin-ends", "--ready-json"],
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                )  # fmt: skip
            try:
                node.wait_stopped(LIMIT_SECONDS)
                assert str(RunsElsewhere(node.node, address)) in node.log_tail()
                copy.wait_ready()
                wait_until(lambda: "node_ready" in copy.log.read_text())
                wait_until(lambda: not store.status().severity)
                assert bucket.get("name") == b"value"
                node.log.write_text("")
                # Restart it as a supervisor would. It must exit again, or the two would alternate forever.
                node.spawn()
                node.wait_stopped(LIMIT_SECONDS)
                assert str(RunsElsewhere(node.node, address)) in node.log_tail()
            finally:
                copy.kill()


def test_sole_voter_cannot_rejoin_as_copy(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        [node] = cluster.nodes
        node.stop()
        directory = str(node.directory)
        for words in (("node", "rejoin", directory), ("node", "start", directory, "--from-copy")):
            refused = command(*words)
            assert refused.returncode == 64
            assert "control plane" in refused.stderr
        node.start()
        wait_until_settled(cluster)
