"""`cluster recover` rebuilds the control plane without losing acknowledged writes."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import blockstore
from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import decode_snapshot
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.daemon.local_cluster import LocalCluster, LocalNode, find_free_ports
from blockstore.daemon.setup import metadata_copies, setup
from blockstore.errors import AlreadyExists, BlockStoreError
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import LIMIT_SECONDS, wait_until

BLOCK = 4096
RULES = [blockstore.Expiry(prefix="tmp/", days=1, id="tmp")]


class Writers:
    """Writes to a bucket and a device until the cluster fails, and records acknowledged writes."""

    def __init__(self, store: blockstore.Store) -> None:
        self._bucket = store.bucket("photos")
        self._device = store.block_device("vm", writable=True)
        self.objects: dict[str, bytes] = {}
        self.blocks: dict[int, bytes] = {}
        self.enough = threading.Barrier(3)
        self._threads = [threading.Thread(target=self._put), threading.Thread(target=self._write)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        self.enough.wait(120)
        return self

    def __exit__(self, *_: object) -> None:
        for thread in self._threads:
            thread.join()

    def _put(self) -> None:
        n = 0
        while True:
            name, value = f"{n % 200}", b"%d " % n * (1 if n % 20 else 50_000)
            try:
                self._bucket.put(name, value, timeout=1.0 if n >= 300 else 30.0)
            except BlockStoreError:
                self.objects.pop(name, None)  # The outcome of this put is unknown.
                return
            self.objects[name] = value
            n += 1
            if n == 300:
                self.enough.wait(120)

    def _write(self) -> None:
        n = 0
        while True:
            block, value = n % 100, b"%8d" % n * (BLOCK // 8)
            try:
                self._device.write(block * BLOCK, value, timeout=1.0 if n >= 100 else 30.0)
            except BlockStoreError:
                self.blocks.pop(block, None)
                return
            self.blocks[block] = value
            n += 1
            if n == 100:
                self.enough.wait(120)


def has_copy_with_confirmed_rules(node: LocalNode) -> bool:
    """Return True once the copy of the metadata on the node's disk has the confirmation."""
    for path in node.directory.rglob(metadata_copies.NAME):
        state = ControlState()
        state.restore(decode_snapshot(raft_file.decode_snapshot(path.read_bytes()).data))
        return any(record.digest for record in Views(state).expiries())
    return False


def recover(*directories: Path) -> dict[str, Any]:
    line = [sys.executable, "-m", "blockstore_cli.main", "cluster", "recover", *map(str, directories)]
    result = subprocess.run([*line, "--yes", "--json"], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def test_recover_after_all_voters_lose_metadata_under_load(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 3) as cluster:
        wait_until_settled(cluster)
        directories = [node.directory for node in cluster.nodes]
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = store.create_bucket("photos")
            bucket.put("old", b"1")
            bucket.snapshot("before")
            bucket.put("old", b"2")
            bucket.set_quota(bytes=1 << 40)
            bucket.set_rules(RULES)
            wait_until(lambda: has_copy_with_confirmed_rules(cluster.nodes[0]))
            store.create_block_device("vm", 1 << 30)
            with Writers(store) as written:
                for node in cluster.nodes:
                    node.kill()
        for directory in directories:
            shutil.rmtree(directory / "control")
        report = recover(*directories)
        assert report["done"]
        assert any("'photos'" in entry["text"] for entry in report["statements"])
        cluster.start()
        with blockstore.connect(
            cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
        ) as store:
            bucket, device = store.bucket("photos"), store.block_device("vm")
            assert bucket.get("old") == b"2"
            assert bucket.at("before").get("old") == b"1"
            assert (bucket.usage().quota_bytes, bucket.rules()) == (1 << 40, RULES)
            assert "expiry-unconfirmed" in {fact.code for fact in store.status().facts}
            with pytest.raises(BlockStoreError, match="confirm"):
                bucket.expire()
            bucket.confirm_rules()
            assert bucket.expire().objects == 0
            names = list(written.objects)
            assert len(names) > 100
            assert [bytes(entry) for entry in bucket.read_many(names)] == list(written.objects.values())
            for block, value in written.blocks.items():
                assert device.read(block * BLOCK, BLOCK) == value
            bucket.put("new", b"3")
            wait_until(lambda: sum(node.voter for node in store.status().nodes) == 3)
            cluster.nodes[0].kill()  # Kill the first voter. The others have the metadata by now.
            assert bucket.get("new") == b"3"
            store.create_bucket("another")
    assert len(written.blocks) > 50


def test_node_restarts_without_metadata_and_wiped_node_rejoins(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", 2, security="plain") as cluster:
        first, second = cluster.nodes
        with blockstore.connect(cluster.location) as store:
            store.create_bucket("photos", policy="replicated(1)").put("name", b"value")
            wait_until((second.directory / "disk-1" / "control-copy").exists)
            second.kill()
            shutil.rmtree(second.directory / "control")
            second.start()
            wait_until_settled(cluster)
            with blockstore.connect(f"tcp://{second.address}") as other:
                assert other.bucket("photos").put("other", b"value")
            second.kill()
            shutil.rmtree(second.directory)
            with pytest.raises(AlreadyExists, match="node 2"):  # The address is still registered to node 2.
                setup.join_cluster(
                    second.directory, store=first.address, credentials=None, listen=second.address
                )
            address = f"127.0.0.1:{find_free_ports(1)}"
            number = setup.join_cluster(
                second.directory, store=first.address, credentials=None, listen=address
            )
            assert number == 3
            cluster.nodes[1] = LocalNode(number, second.directory, address)
            cluster.nodes[1].start()
            wait_until_settled(cluster)
            wait_until(lambda: [node.node for node in store.status().nodes if node.live] == [1, 3])
