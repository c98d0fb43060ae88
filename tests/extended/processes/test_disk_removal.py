"""Removing a disk and replacing a dead one under load, with three daemons that are killed in the middle."""

from __future__ import annotations

import json
import os
import random
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.codec.files.superblock import Superblock, encode_superblock
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import InvalidRequest
from blockstore.ids import DiskId
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for

SECONDS_MAX = 120.0


def wait_for_status(store, holds):
    return wait_for(lambda: store.status(timeout=SECONDS_MAX), holds)


def disk_states(status) -> dict[int, str]:
    return {disk: state for node in status.nodes for disk, _, _, state in node.disks}


def open_files(node: LocalNode) -> list[str]:
    targets = []
    for link in Path(f"/proc/{node.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.readlink(link))
    return targets


def write_until(is_over: threading.Event, bucket, written: dict[str, bytes]) -> None:
    rng = random.Random(1)
    while not is_over.wait(0.05):
        key, value = f"load-{rng.randrange(30)}", rng.randbytes(rng.choice((100, 200_000)))
        bucket.put(key, value, timeout=SECONDS_MAX)
        written[key] = value


def test_disk_is_removed_and_dead_one_replaced_under_load(tmp_path, capsys):
    paths = {number: tmp_path / f"mount-{number}" for number in (1, 2, 3)}
    written: dict[str, bytes] = {}
    is_over = threading.Event()
    with LocalCluster.create(tmp_path / "c", 3, security="plain") as cluster:
        wait_until_settled(cluster)

        def run(*args: object) -> dict:
            command = ["node", *map(str, args), "--json", "--store", cluster.location]
            assert main.run(command) == 0
            return json.loads(capsys.readouterr().out)

        with blockstore.connect(cluster.location) as store, ThreadPoolExecutor(1) as pool:
            for number, path in paths.items():
                path.mkdir()
                assert store.add_disk(number, path, timeout=SECONDS_MAX).disk == 3 + number
            bucket = store.create_bucket("photos", policy="replicated(3)", timeout=SECONDS_MAX)
            for index in range(4):
                written[f"old-{index}"] = random.Random(index).randbytes(2_000_000)
                bucket.put(f"old-{index}", written[f"old-{index}"], timeout=SECONDS_MAX)
            load = pool.submit(write_until, is_over, bucket, written)
            try:
                first, second, _ = cluster.nodes

                # Node 1 drains its fuller disk, and is killed on the way.
                status = wait_for_status(store, lambda status: not status.severity)
                drained = max(status.nodes[0].disks, key=lambda disk: disk[2])[0]
                removal = run("remove-disk", drained, "--yes")
                first.kill()
                first.start()
                assert run("remove-disk", drained, "--node", 1, "--wait", "--yes")["state"] == "removed"
                assert not [name for name in open_files(first) if name.startswith(removal["directory"])]
                with pytest.raises(InvalidRequest, match="node remove 1"):
                    store.remove_disk(1, 5 - drained, timeout=SECONDS_MAX)

                # The second disk of node 2 is away during a restart, returns, and then vanishes for good.
                second.kill()
                paths[2].rename(tmp_path / "away")
                paths[2].mkdir()
                second.start()
                status = wait_for_status(
                    store, lambda status: any(fact.code == "disk-missing" for fact in status.facts)
                )
                assert disk_states(status)[5] == "missing"
                [fact] = (fact for fact in status.facts if fact.code == "disk-missing")
                assert str(paths[2]) in fact.what
                with pytest.raises(InvalidRequest, match="remove-disk 5"):
                    store.add_disk(2, paths[2], timeout=SECONDS_MAX)
                (tmp_path / "away").rename(paths[2])  # This fails unless the mount point is still empty.
                wait_for_status(store, lambda status: disk_states(status)[5] == "active")
                paths[2].rename(tmp_path / "dead")
                paths[2].mkdir()
                wait_for_status(store, lambda status: disk_states(status)[5] == "missing")
                assert run("remove-disk", paths[2], "--node", 2, "--yes")["last_copies"] == []
                second.kill()
                second.start()
                assert os.listdir(paths[2]) == []
                assert store.add_disk(2, paths[2], timeout=SECONDS_MAX).disk == 7
            finally:
                is_over.set()
            load.result()
            expected = dict.fromkeys((5 - drained, 2, 7, 3, 6), "active")
            wait_for_status(
                store,
                lambda status: (
                    not status.severity and not status.is_unfinished and disk_states(status) == expected
                ),
            )
            cluster.nodes[2].kill()
            assert {key: bucket.get(key, timeout=SECONDS_MAX) for key in written} == written


def test_drained_directory_can_be_added_again(tmp_path, capsys):
    path = tmp_path / "mount"
    path.mkdir()
    with (
        LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster,
        blockstore.connect(cluster.location) as store,
    ):
        store.add_disk(1, path, timeout=SECONDS_MAX)
        assert (
            main.run(["node", "remove-disk", str(path), "--wait", "--yes", "--store", cluster.location]) == 0
        )
        assert os.listdir(path) == []
        capsys.readouterr()
        assert main.run(["node", "remove-disk", "2", "--wait", "--json", "--store", cluster.location]) == 0
        report = json.loads(capsys.readouterr().out)
        assert (report["node"], report["disk"], report["state"]) == (None, 2, "removed")
        for command, disk in (("remove-disk", "3"), ("remove-disk", str(path)), ("keep-disk", "2")):
            assert main.run(["node", command, disk, "--store", cluster.location]) == 66
            assert "node show" in capsys.readouterr().err
        assert store.add_disk(1, path, timeout=SECONDS_MAX).disk == 3


def test_refusal_identifies_a_used_disk(tmp_path, capsys):
    path, copy, foreign = tmp_path / "mount", tmp_path / "copy", tmp_path / "foreign"
    path.mkdir()
    with (
        LocalCluster.create(tmp_path / "c", 1, security="plain") as cluster,
        blockstore.connect(cluster.location) as store,
    ):
        cluster_id = NodeDirectory(cluster.nodes[0].directory).read().cluster
        store.add_disk(1, path, timeout=SECONDS_MAX)
        for directory, owner in ((copy, cluster_id), (foreign, "other")):
            directory.mkdir()
            (directory / "superblock").write_bytes(encode_superblock(Superblock(DiskId(2), owner)))
            (directory / "age").touch()
        with pytest.raises(InvalidRequest, match=rf"disk 2 .*{cluster_id}.*still a member, on node 1"):
            store.add_disk(1, copy, timeout=SECONDS_MAX)
        with pytest.raises(InvalidRequest, match="disk 2 of the cluster with ID other"):
            store.add_disk(1, foreign, timeout=SECONDS_MAX)

        join = ["cluster", "join", str(tmp_path / "c" / "new"), "--disk", str(path)]
        listen = f"127.0.0.1:{find_free_ports(1)}"
        assert main.run([*join, "--listen", listen, "--store", cluster.location]) == 66
        assert re.search(rf"disk 2 .*{cluster_id}.*of node 1", capsys.readouterr().err)

        assert main.run(["node", "remove-disk", "2", "--wait", "--yes", "--store", cluster.location]) == 0
        with pytest.raises(InvalidRequest, match=r"disk 2 .*no longer a member"):
            store.add_disk(1, copy, timeout=SECONDS_MAX)
        assert sorted(os.listdir(copy)) == ["age", "superblock"]


def test_embedded_store_refuses_to_remove_a_disk(tmp_path):
    with (
        blockstore.open([tmp_path / "a", tmp_path / "b"]) as store,
        pytest.raises(InvalidRequest, match="accept_empty_disks"),
    ):
        store.remove_disk(1, 2)
