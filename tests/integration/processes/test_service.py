"""Integration with systemd and orchestrators, and adding a disk to a running daemon."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from dataclasses import replace
from http.client import HTTPConnection

import pytest
import trio

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import DiskLocation, NodeDirectory
from blockstore.errors import InvalidRequest, NotFound
from blockstore.node.disk.formatting import format_disk
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import LIMIT_SECONDS, wait_until

SECONDS_MAX = 180.0


def test_systemd_notifications_and_journal_priorities(tmp_path):
    address = f"127.0.0.1:{find_free_ports(1)}"
    setup.init_cluster(tmp_path / "node", name="lab", listen=address, security="plain")
    name = f"blockstore-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, (tmp_path / "log").open("w") as log:
        manager.bind(f"\0{name}")
        manager.settimeout(SECONDS_MAX)
        journal = os.fstat(log.fileno())
        environment = {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "300000", "BLOCKSTORE_LOG": "INFO"}
        environment["JOURNAL_STREAM"] = f"{journal.st_dev}:{journal.st_ino}"
        command = [sys.executable, "-m", "blockstore_cli.main", "node", "start", str(tmp_path / "node")]
        with subprocess.Popen(command, env=os.environ | environment, stderr=log) as daemon:
            try:
                notifications = []
                while notifications.count("WATCHDOG=1") < 3 or not any(
                    address in entry for entry in notifications
                ):
                    notifications += manager.recv(4_096).decode().split("\n")
                assert "READY=1" in notifications
                daemon.terminate()
                while "STOPPING=1" not in manager.recv(4_096).decode():
                    pass
                assert daemon.wait(SECONDS_MAX) == 0
            finally:
                daemon.kill()
    lines = (tmp_path / "log").read_text().splitlines()
    assert all(line[:3] in ("<3>", "<4>", "<6>") for line in lines)
    assert any(line.startswith("<6>blockstore.daemon node_ready") for line in lines)


def may_stop(address):
    connection = HTTPConnection(address, timeout=SECONDS_MAX)
    try:
        connection.request("GET", "/may-stop")
        return connection.getresponse().status
    finally:
        connection.close()


def test_may_stop_endpoint_reflects_quorum(tmp_path):
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            wait_until(lambda: len(store.vitals()) == 3)
            wait_until(lambda: [may_stop(entry.told.metrics) for entry in store.vitals()] == [200] * 3)
            cluster.nodes[2].kill()
            wait_until(lambda: [may_stop(entry.told.metrics) for entry in store.vitals()] == [503] * 2)


def test_disk_is_added_to_running_node(tmp_path, capsys):
    new, value = tmp_path / "new", os.urandom(1_000_000)
    (new / "lost+found").mkdir(parents=True)
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "letter.txt").write_text("Dear")
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        [node] = cluster.nodes
        with blockstore.connect(cluster.location) as store:
            for wrong in (
                tmp_path / "none",
                tmp_path / "used",
                node.directory / "disk-1" / "fragments",
                "new",
            ):
                with pytest.raises(InvalidRequest):
                    store.add_disk(1, wrong)
            with pytest.raises(NotFound):
                store.add_disk(9, new)
            assert os.listdir(tmp_path / "used") == ["letter.txt"]
            assert main.run(["node", "add-disk", str(new), "--store", cluster.location]) == 0
            assert "disk 2" in capsys.readouterr().out
            assert store.add_disk(1, new).disk == 2
            bucket = store.create_bucket("photos", policy="replicated(2,domain=disk)")
            bucket.put("x", value)
            assert [entry.disk for entry in store.scrub()] == [1, 2]
            assert store.status().nodes[0].incarnation == 1  # The node was not restarted.
            node.kill()
            node.start()
            assert bucket.get("x") == value
    assert any(value[:100] in path.read_bytes() for path in (new / "fragments").iterdir())


async def format_as(path, number, cluster):
    async with open_real_disk(path, key=None) as disk:
        await disk.offload(lambda: format_disk(disk, number, cluster))


@pytest.mark.parametrize("is_in_node_file", [False, True])
def test_add_disk_resumes_after_crash(tmp_path, is_in_node_file):
    new = tmp_path / "new"
    new.mkdir()
    with LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster:
        [node] = cluster.nodes
        node.stop()
        directory = NodeDirectory(node.directory)
        node_config = directory.read()
        trio.run(format_as, new, 7, node_config.cluster)
        if is_in_node_file:
            directory.write(replace(node_config, disks=(*node_config.disks, DiskLocation(7, str(new)))))
        node.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
            assert store.nodes()[0].disks == (1,)
            added = store.add_disk(1, new).disk
            assert added == (7 if is_in_node_file else 2)
            assert [disk[0] for disk in store.status().nodes[0].disks] == [1, added]
