"""Access keys survive the recovery of the control plane and work during a rolling upgrade."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
import blockstore.asyncio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, NotFound
from blockstore_cli.dev import wait_until_settled
from tests.integration.processes.test_recover import recover
from tests.support.processes.release import CURRENT_SOURCE, released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.waiting import LIMIT_SECONDS, wait_until


def test_keys_of_a_plain_cluster_survive_control_plane_loss(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "lab", 1, security="plain") as cluster:
        [node] = cluster.nodes
        with blockstore.connect(cluster.location) as before:
            key = before.create_access_key("survivor", "edit", buckets=["photos"])
        wait_until(
            lambda: any(b"survivor" in copy.read_bytes() for copy in node.directory.glob("*/control-copy"))
        )
        node.kill()
        shutil.rmtree(node.directory / "control")
        recover(node.directory)
        cluster.start()
        with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as after:
            assert after.access_key("survivor") == key


@pytest.mark.parametrize("commit", ["199d93c", "7dafc12"])
def test_keys_work_while_an_older_node_leads(tmp_path: Path, commit: str) -> None:
    before = released(commit)
    subprocess.run([*before, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "lab", "3"], check=True)
    cluster = LocalCluster.open(tmp_path / "lab")
    for node in cluster.nodes:
        node.wrapper = before

    def upgrade(node) -> None:
        node.stop()
        node.wrapper = CURRENT_SOURCE
        node.start()
        wait_until_settled(cluster)

    def older_command(node, *message: str) -> dict:
        where = ["--store", f"tcp://{node.address}", "--credentials", str(cluster.credentials), "--json"]
        line = [*before, sys.executable, "-m", "blockstore_cli.main", "credential", *message, *where]
        return json.loads(subprocess.run(line, check=True, capture_output=True).stdout)

    with cluster:
        cluster.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as admin:
            with pytest.raises(InvalidRequest, match="does not support access keys"):
                admin.create_access_key("app", "write")
            leader = admin.status().leader
        new = next(node for node in cluster.nodes if node.node != leader)
        old = [node for node in cluster.nodes if node is not new]
        upgrade(new)
        with blockstore.connect(f"tcp://{old[0].address}", credentials=cluster.credentials) as admin:
            while admin.status().leader == new.node:  # a busy machine has had an election
                upgrade(new)
            key = admin.create_access_key("app", "admin")
            admin.create_access_key("gone", "read")
            assert admin.access_key("app") == key
            for refused in (
                lambda: admin.create_access_key("more", "edit"),
                lambda: admin.create_access_key("more", "read", buckets=["photos"]),
                lambda: admin.create_credential("more", "edit", tmp_path / "more.pem"),
            ):
                with pytest.raises(InvalidRequest, match=r"Nodes \d, \d run "):
                    refused()
            older_command(old[0], "revoke", "gone", "--yes")
            with pytest.raises(NotFound):
                admin.access_key("gone")
            with pytest.raises(InvalidRequest, match="last admin"):
                admin.revoke_credential("admin")
            assert [(entry.role, entry.is_access_key) for entry in admin.credentials()] == [
                ("admin", False), ("admin", True), ("read", True),
            ]  # fmt: skip
            for node in (old[0], new):
                listed = older_command(node, "list")["credentials"]
                assert [entry["role"] for entry in listed] == ["admin", "s3:admin", "s3:read"]
            for node in old:
                assert "none of ours" not in node.log.read_text()
                upgrade(node)
            assert admin.access_key("app") == key
            assert admin.create_access_key("more", "edit", buckets=["photos"]).buckets == ("photos",)
        assert len(older_command(new, "list")["credentials"]) == 4
