"""Starting a daemon with an emptied disk, whose data is then rebuilt from other replicas."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import Unavailable
from blockstore.ids import NodeId
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import LIMIT_SECONDS, wait_for, wait_until

SECONDS_MAX = 120.0


def test_wiped_disk_gets_new_id_and_is_rebuilt(tmp_path: Path) -> None:
    values = {f"{size}": os.urandom(size) for size in (100, 50_000, 3_000_000)}
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)  # Otherwise the first node may still be the only voter when it is killed.
        second = cluster.nodes[1]
        with blockstore.connect(cluster.location) as store:
            bucket = store.create_bucket("photos", policy="replicated(3)")
            for name, value in values.items():
                bucket.put(name, value)
            second.kill()
            shutil.rmtree(second.directory / "disk-1")
            second.start()
            wait_until(
                lambda: [location.disk for location in NodeDirectory(second.directory).read().disks] == [4]
            )
            wait_for(lambda: store.status().facts, lambda facts: not facts)
            cluster.nodes[0].kill()
            assert {name: bucket.get(name) for name in values} == values


def test_empty_external_disk_requires_accept_empty_disks(tmp_path: Path) -> None:
    """One of the node's two disks is replaced by a fresh file system."""
    disks, port = [tmp_path / "first", tmp_path / "second"], find_free_ports(1)
    for disk in disks:
        (disk / "lost+found").mkdir(parents=True)
    setup.init_cluster(
        tmp_path / "node", name="lab", listen=f"127.0.0.1:{port}", disks=disks, security="plain"
    )
    node = LocalNode(NodeId(1), tmp_path / "node", f"127.0.0.1:{port}")
    node.start()
    with blockstore.connect(f"tcp://{node.address}", timeout=LIMIT_SECONDS) as store:
        store.create_bucket("photos").put("x", b"1" * 100_000)
    node.stop()
    shutil.rmtree(disks[1])
    (disks[1] / "lost+found").mkdir(parents=True)
    disks[0].rename(tmp_path / "away")
    with pytest.raises(Unavailable, match=r"mounted.*--accept-empty-disks"):
        node.start()
    node.stop()  # The daemon has exited. This closes its pipes.
    (tmp_path / "away").rename(disks[0])
    node.start()  # One usable disk is enough.
    node.stop()
    assert os.listdir(disks[1]) == ["lost+found"]
    command = [sys.executable, "-m", "blockstore_cli.main", "node", "start", str(node.directory)]
    command += ["--accept-empty-disks", "--ready-json", "--until-stdin-ends"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as started:
        assert started.stdin is not None
        assert started.stdout is not None
        assert started.stdout.readline()
        with blockstore.connect(f"tcp://{node.address}", timeout=LIMIT_SECONDS) as store:
            assert store.bucket("photos").get("x") == b"1" * 100_000
        started.stdin.close()
    assert (disks[1] / "superblock").exists()


def test_mounted_disk_without_fragment_files_names_the_cause(tmp_path: Path) -> None:
    disk, port = tmp_path / "disk", find_free_ports(1)
    setup.init_cluster(
        tmp_path / "node", name="lab", listen=f"127.0.0.1:{port}", disks=[disk], security="plain"
    )
    node = LocalNode(NodeId(1), tmp_path / "node", f"127.0.0.1:{port}")
    node.start()
    try:
        with blockstore.connect(f"tcp://{node.address}", timeout=LIMIT_SECONDS) as store:
            store.create_bucket("photos", timeout=SECONDS_MAX).put("x", b"1", timeout=SECONDS_MAX)
        node.stop()
        node.start()  # This writes the fences, which show that the disk has held fragments.
        node.stop()
        for file in (disk / "fragments").iterdir():
            file.unlink()
        with pytest.raises(Unavailable, match=r"(?s)were deleted.*--accept-empty-disks") as refused:
            node.start()
        assert "Mount the" not in str(refused.value)
    finally:
        node.stop()


def test_deleted_fragments_on_one_disk_lose_no_data(tmp_path: Path) -> None:
    """The files are deleted while all nodes are stopped, before any volume has changed owner."""
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            store.create_bucket("photos").put("x", b"1")
        cluster.stop()
        for path in (cluster.nodes[1].directory / "disk-1" / "fragments").iterdir():
            path.unlink()
        cluster.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location) as store:
            assert store.bucket("photos").get("x") == b"1"
