"""Access keys survive the recovery of the control plane and older clients can list and revoke them."""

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
from tests.integration.processes.test_recover import recover
from tests.support.processes.release import released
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


def test_older_client_lists_and_revokes_keys(tmp_path: Path) -> None:
    def run_older(*words: str) -> dict:
        where = ["--store", cluster.location, "--credentials", str(cluster.credentials), "--json"]
        line = [
            *released("199d93c"),
            sys.executable,
            "-m",
            "blockstore_cli.main",
            "credential",
            *words,
            *where,
        ]
        return json.loads(subprocess.run(line, check=True, capture_output=True).stdout)

    with (
        LocalCluster.create(tmp_path / "lab", 1) as cluster,
        blockstore.connect(cluster.location, credentials=cluster.credentials) as admin,
    ):
        admin.create_access_key("app", "admin")
        admin.create_access_key("gone", "read")
        run_older("revoke", "gone", "--yes")
        with pytest.raises(NotFound):
            admin.access_key("gone")
        with pytest.raises(InvalidRequest, match="last admin"):
            admin.revoke_credential("admin")
        listed = run_older("list")["credentials"]
        assert [entry["role"] for entry in listed] == ["admin", "s3:admin", "s3:read"]
