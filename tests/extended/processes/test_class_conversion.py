"""Disk classes on real daemons: converting a volume while nodes are killed, and the disk commands."""

from __future__ import annotations

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import blockstore
from blockstore.codec.files.control_record import decode_snapshot
from blockstore.control import recovery
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import recover
from blockstore.daemon.setup.disk_identity import read_valid_superblock
from blockstore.ids import NodeId
from blockstore_cli import main
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for, wait_until

SECONDS_MAX = 120.0
SIZES = (100, 3_000, 40_000, 700_000, 3_000_000)
VALUES = {f"object-{index}": random.Random(index).randbytes(size) for index, size in enumerate(SIZES * 2)}


def read_until(is_over: threading.Event, bucket, etags: dict[str, str]) -> None:
    """Check every object repeatedly, the last time after `is_over` was set."""
    is_last = False
    while not is_last:
        is_last = is_over.wait(0.1)
        for name, value in VALUES.items():
            assert bucket.get(name, timeout=SECONDS_MAX) == value
            assert bucket.stat(name, timeout=SECONDS_MAX).etag == etags[name]


def disks_of_values(store) -> set[int]:
    reports = [report for name in VALUES for report in store.explain(f"photos:{name}", timeout=SECONDS_MAX)]
    return {fragment.disk for report in reports for fragment in report.fragments} - {0}


def test_volume_moves_to_hard_disks_and_back_while_a_node_is_killed(tmp_path, capsys):
    is_over = threading.Event()
    with LocalCluster.create(tmp_path / "c", 6, security="plain") as cluster:
        wait_until_settled(cluster)

        def run(*args: object) -> dict:
            assert main.run([*map(str, args), "--json", "--store", cluster.location]) == 0
            return json.loads(capsys.readouterr().out)

        hard_disks = set()
        for node in cluster.nodes:
            path = tmp_path / f"hdd-{node.node}"
            path.mkdir()
            added = run("node", "add-disk", path, "--node", node.node, "--class", "hdd", "--yes")
            hard_disks.add(added["disk"])
        wait_until(lambda: read_valid_superblock(path).disk_class == "hdd")

        with blockstore.connect(cluster.location) as store, ThreadPoolExecutor(1) as pool:
            bucket = store.create_bucket("photos", policy="replicated(3)", timeout=SECONDS_MAX)
            etags = {name: bucket.put(name, data, timeout=SECONDS_MAX).etag for name, data in VALUES.items()}
            assert disks_of_values(store).isdisjoint(hard_disks)
            reader = pool.submit(read_until, is_over, bucket, etags)
            try:
                view = store.change_policy("photos", "ec(4,2,class=hdd)", timeout=SECONDS_MAX)
                facts = wait_for(
                    lambda: bucket.facts(timeout=SECONDS_MAX), lambda facts: facts["epoch"] >= view.epoch
                )
                owner = cluster.nodes[facts["owner"] - 1]
                owner.kill()
                owner.start()
                assert "class=hdd" in run("bucket", "set-policy", "photos", "ec(4,2,class=hdd)")["policy"]
                assert set() < disks_of_values(store) <= hard_disks

                cluster.nodes[facts["owner"] % 6].kill()
                assert "class" not in run("bucket", "set-policy", "photos", "replicated(3)")["policy"]
                assert disks_of_values(store).isdisjoint(hard_disks)
            finally:
                is_over.set()
            reader.result()


def test_classes_are_set_by_commands_and_survive_recovery(tmp_path, capsys):
    def run(*args: object) -> dict:
        assert main.run([*map(str, args), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    def superblock_classes() -> list[str]:
        return [read_valid_superblock(disk).disk_class for disk in disks]

    def recorded_classes() -> list[str]:
        state = ControlState()
        reports = [recover.collect(node.directory, tmp_path / f"report-{node.node}") for node in nodes]
        state.restore(decode_snapshot(recovery.recover(reports, {1, 2}).snapshot.data))
        return [disk.disk_class for disk in Views(state).disks()]

    port, disks = find_free_ports(2), [tmp_path / "disk-1", tmp_path / "disk-2"]
    nodes = [LocalNode(NodeId(n), tmp_path / f"node-{n}", f"127.0.0.1:{port + 2 * n - 2}") for n in (1, 2)]
    store = ("--store", f"tcp://{nodes[0].address}")
    first, second = (
        (node.directory, "--listen", node.address, "--disk", disk, "--yes")
        for node, disk in zip(nodes, disks, strict=True)
    )
    run("cluster", "init", *first, "--plain", "--class", "ssd")
    with ExitStack() as stack:
        nodes[0].start()
        stack.callback(nodes[0].stop)
        run("cluster", "join", *second, "--class", "HDD", *store)
        assert superblock_classes() == ["ssd", "hdd"]
        nodes[1].start()
        stack.callback(nodes[1].stop)
        assert main.run(["bucket", "create", "cold", "--policy", "replicated(1,class=hdd)", *store]) != 0
        assert "journal" in capsys.readouterr().err
        assert run("node", "set-class", 1, "default", *store) == {"disk": 1, "class": "default"}
        run("bucket", "create", "cold", "--policy", "replicated(1,class=hdd)", *store)
        wait_until(lambda: superblock_classes() == ["", "hdd"])
    assert recorded_classes() == ["", "hdd"]
