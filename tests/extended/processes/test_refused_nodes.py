"""Diagnostics for a daemon that starts with the wrong certificate."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from blockstore import connect
from blockstore.codec.credential import create_authority, issue, write_bundle
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.daemon.setup.node_directory import NodeDirectory
from tests.support.waiting import wait_for, wait_until

WRONG = {
    "of another cluster": "unknown",
    "of another node": "node 2",
    "of the administrator": "'admin'",
}


@pytest.fixture(scope="module")
def folder(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory of wrong credentials, named by the keys of `WRONG`."""
    directory = tmp_path_factory.mktemp("credentials")
    write_bundle(str(directory / "of another cluster"), issue(create_authority("another"), "node", "3"))
    assert cluster.credentials is not None
    (directory / "of the administrator").write_bytes(cluster.credentials.read_bytes())
    (directory / "of another node").write_bytes(_key_of(cluster.nodes[1]).read_bytes())
    return directory


def _key_of(node: LocalNode) -> Path:
    return NodeDirectory(node.directory).bundle


def _log_since(node: LocalNode, start: int) -> str:
    return node.log.read_text()[start:]


@pytest.mark.parametrize("whose", WRONG)
def test_node_with_wrong_certificate_reports_cause_and_fix(
    configured: LocalCluster, folder: Path, whose: str
) -> None:
    node = configured.nodes[2]
    own = _key_of(node).read_bytes()
    node.kill()
    _key_of(node).write_bytes((folder / whose).read_bytes())
    start = len(node.log.read_text())
    try:
        node.spawn()
        # A slow peer is named only in a later line.
        expected = "node_refused" if whose == "of another node" else "node_refused node=3 by=1,2"
        output = wait_for(lambda: _log_since(node, start), lambda text: expected in text)
        assert re.search(rf"node\.pem [^.]*{WRONG[whose]}", output)
        assert "original node.pem" in output
        assert "blockstore node remove 3" in output
        assert ("by=1,2" in output) == (whose != "of another node"), "others take it for node 2"
        with connect(configured.location, credentials=configured.credentials) as store:
            wait_until(lambda: not store.status().nodes[2].live)
        command = [sys.executable, "-m", "blockstore_cli.main", "node", "show", "3"]
        shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert re.search(rf"reject.* {re.escape(node.address)}", shown)
        assert "original node.pem" in shown
        assert "node_ready" not in _log_since(node, start)
    finally:
        node.kill()
        _key_of(node).write_bytes(own)
    node.start()
    wait_until(lambda: "node_ready" in _log_since(node, start))


def test_node_start_does_not_wait_for_quorum(cluster: LocalCluster) -> None:
    for node in cluster.nodes:
        node.kill()
    starts = [len(node.log.read_text()) for node in cluster.nodes]
    first, *others = cluster.nodes
    first.start()
    assert "node_ready" not in _log_since(first, starts[0])
    for node in others:
        node.start()
    for node, start in zip(cluster.nodes, starts, strict=True):
        wait_until(lambda node=node, start=start: "node_ready" in _log_since(node, start))
