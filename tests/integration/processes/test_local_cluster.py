"""`LocalCluster`: creating, killing and restarting daemon processes."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from pathlib import Path

import pytest

from blockstore.daemon import local_cluster
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.errors import AddressInUse, InvalidRequest, NotAStore, Unavailable


def state_of(pid: int) -> str:
    """Return the kernel's process state, such as `R`, `S` or `T` (stopped)."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.fixture(autouse=True)
def daemons_begin_as_for_users(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start daemons as real subprocesses instead of forks (see `tests/support/forked_daemons.py`)."""
    monkeypatch.setattr(local_cluster, "subprocess", subprocess)


def test_daemons_are_killed_frozen_and_started_again(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 2, security="plain") as cluster:
        first, second = cluster.nodes
        pid = first.pid
        assert pid
        first.start()  # Starting a running node does nothing.
        assert first.pid == pid
        first.freeze()
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
        assert state_of(pid) == "T"
        first.thaw()
        first.freeze()
        first.kill()  # A frozen node can be killed.
        assert first.pid == 0
        first.kill()  # nothing happens
        first.start()
        assert first.pid not in {0, pid}
        second.freeze()
    assert [node.pid for node in cluster.nodes] == [0, 0]


def test_plain_cluster_reports_location_and_no_credential(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        report = cluster.describe()
        assert report["credentials"] is None
        assert report["store"] == f"tcp://{report['nodes'][0]['address']}"
    again = LocalCluster.open(tmp_path / "c")
    assert again.location == cluster.location
    assert (again.security, [node.node for node in again.nodes]) == ("plain", [1])
    again.start()
    again.stop()


def test_credential_appears_after_all_nodes_are_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait_ready, has_credential = LocalNode.wait_ready, dict[int, bool]()

    def observe(node: LocalNode) -> None:
        wait_ready(node)
        has_credential[node.node] = (tmp_path / "admin.pem").exists()

    monkeypatch.setattr(LocalNode, "wait_ready", observe)
    with LocalCluster.create(tmp_path, 2):
        assert has_credential == {1: False, 2: False}
        assert list(tmp_path.rglob("admin.pem")) == [tmp_path / "admin.pem"]


def test_startup_failure_includes_daemon_log(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        (node,) = cluster.nodes
        node.stop()
        (node.directory / "node.json").write_text("{}")
        with pytest.raises(Unavailable, match=r"node\.json is invalid"):
            node.start()


def test_address_in_use_fails_before_creating_files(tmp_path: Path) -> None:
    port = find_free_ports(1)
    with socket.create_server(("127.0.0.1", port)), pytest.raises(AddressInUse, match=str(port)):
        LocalCluster.create(tmp_path / "c", 1, first_port=port)
    assert not list((tmp_path / "c").iterdir())


def test_the_preferred_ports_are_taken_if_all_are_free() -> None:
    first = find_free_ports(2)
    assert find_free_ports(2, preferred=first) == first
    with socket.create_server(("127.0.0.1", first + 3)):
        assert find_free_ports(2, preferred=first) != first


def test_invalid_cluster_directories_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(NotAStore, match=r"no cluster\.json"):
        LocalCluster.open(tmp_path)
    (tmp_path / "cluster.json").write_text(json.dumps({"nodes": 3}))
    with pytest.raises(NotAStore, match=r"cluster\.json is invalid"):
        LocalCluster.open(tmp_path)
    with pytest.raises(NotAStore, match="other files"):
        LocalCluster.create(tmp_path, 1)
    with pytest.raises(InvalidRequest, match="at least 1 node"):
        LocalCluster.create(tmp_path / "c", 0)


def test_wait_ready_honors_timeout(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        (node,) = cluster.nodes
        node.stop()
        node.spawn()
        node.freeze()
        with pytest.raises(Unavailable, match="was not ready after 0 s"):
            node.wait_ready(0.2)
