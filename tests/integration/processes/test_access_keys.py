"""Access keys and the role `edit` on real stores: embedded, with TLS, plain, recovered and half upgraded."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
import blockstore.asyncio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied
from blockstore_cli.dev import wait_until_settled
from tests.integration.processes.test_recover import recover
from tests.support.processes.embedded_command import command, directory, store  # noqa: F401
from tests.support.processes.release import TODAY, released
from tests.support.processes.waiting import wait_until


def test_keys_are_made_listed_and_revoked_by_command(command, store) -> None:  # noqa: F811
    options = "--role", "edit", "--s3", "--bucket", "b", "--bucket", "a", "--json"
    made = command("credential", "create", "app", *options).json()
    key = store.access_key("app")
    assert made == {"name": "app", "role": "edit", "buckets": ["a", "b"], "secret": key.secret}
    assert key.secret not in repr(key)
    told = command("credential", "create", "all", "--role", "read", "--s3").out
    assert f"AWS_ACCESS_KEY_ID=all\n  export AWS_SECRET_ACCESS_KEY={store.access_key('all').secret}\n" in told
    command("credential", "revoke", "all", "--yes")
    listed = command("credential", "list", "--json").json()["credentials"]
    assert [(one["name"], one["role"], one["s3"], one["buckets"], one["revoked"]) for one in listed] == [
        ("all", "read", True, [], True), ("app", "edit", True, ["a", "b"], False),
    ]  # fmt: skip
    table = command("credential", "list").out
    assert "access key" in table
    assert "a,b" in table
    assert key.secret not in table + str(listed)
    for name in ("all", "never", "", "A/../b", "x" * 100_000, "\udc80"):
        with pytest.raises(NotFound):
            store.access_key(name)
    command("credential", "create", "x", "--role", "read", "--bucket", "a", code=64)
    command("credential", "create", "x", "--role", "read", "--s3", "--out", "x.pem", code=64)
    with pytest.raises(InvalidRequest, match="in a list"):
        store.create_access_key("x", "read", buckets="photos")


def test_an_embedded_store_keeps_its_keys(tmp_path: Path) -> None:
    async def create() -> blockstore.AccessKey:
        async with blockstore.asyncio.open(tmp_path / "store") as opened:
            await opened.create_access_key("writer", "write")
            return await opened.create_access_key("reader", "read")

    key = asyncio.run(create())
    with blockstore.open(tmp_path / "store", read_only=True) as opened:
        assert opened.access_key("reader") == key
        with pytest.raises(PermissionDenied, match="not told"):
            opened.access_key("writer")


def test_a_certificate_with_the_role_edit_is_held_to_it(command, tmp_path: Path) -> None:  # noqa: F811
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as admin:
            admin.create_credential("gateway", "edit", tmp_path / "gateway.pem")
            key = admin.create_access_key("app", "edit", buckets=["photos"])
            admin.create_access_key("boss", "write")
        with blockstore.connect(cluster.location, credentials=tmp_path / "gateway.pem") as gateway:
            assert gateway.access_key("app") == key
            with pytest.raises(PermissionDenied):
                gateway.access_key("boss")
            with pytest.raises(NotFound):
                gateway.access_key("gateway")
            bucket = gateway.create_bucket("photos")
            bucket.put("large", bytes(300_000))
            assert bucket.snapshot("s").get("large") == bytes(300_000)
            with pytest.raises(PermissionDenied):
                bucket.delete_snapshot("s")
            with pytest.raises(PermissionDenied):
                gateway.delete_bucket("photos")
            (tmp_path / "key").write_text("a long passphrase for a test")
            (tmp_path / "key").chmod(0o600)
            command("backup", "init", str(tmp_path / "repository"), "--key-file", str(tmp_path / "key"))
            with pytest.raises(PermissionDenied, match="a backup deletes its former snapshots"):
                gateway.backup(tmp_path / "repository", ["photos"], key=tmp_path / "key")
            assert [one.name for one in bucket.snapshots()] == ["s"]


@pytest.mark.long
def test_keys_of_a_plain_cluster_survive_the_loss_of_control(tmp_path: Path) -> None:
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
        with blockstore.connect(cluster.location) as after:
            assert after.access_key("survivor") == key


MAKE = """
import pathlib, sys
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
with LocalCluster.create(pathlib.Path(sys.argv[1]), 3) as cluster:
    wait_until_settled(cluster)
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", ["199d93c", "7dafc12"])
def test_keys_work_while_an_older_node_leads(tmp_path: Path, commit: str) -> None:
    before = released(commit)
    subprocess.run([*before, sys.executable, "-c", MAKE, tmp_path / "lab"], check=True)
    cluster = LocalCluster.open(tmp_path / "lab")
    for node in cluster.nodes:
        node.wrapper = before

    def upgrade(node) -> None:
        node.stop()
        node.wrapper = TODAY
        node.start()
        wait_until_settled(cluster)

    def older_command(node, *words: str) -> dict:
        where = ["--store", f"tcp://{node.address}", "--credentials", str(cluster.credentials), "--json"]
        line = [*before, sys.executable, "-m", "blockstore_cli.main", "credential", *words, *where]
        return json.loads(subprocess.run(line, check=True, capture_output=True).stdout)

    with cluster:
        cluster.start()
        wait_until_settled(cluster)
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as admin:
            with pytest.raises(InvalidRequest, match="All nodes run an older release"):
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
                with pytest.raises(InvalidRequest, match=r"An older release runs on node \d, \d"):
                    refused()
            older_command(old[0], "revoke", "gone", "--yes")
            with pytest.raises(NotFound):
                admin.access_key("gone")
            with pytest.raises(InvalidRequest, match="last admin"):
                admin.revoke_credential("admin")
            assert [(one.role, one.is_access_key) for one in admin.credentials()] == [
                ("admin", False), ("admin", True), ("read", True),
            ]  # fmt: skip
            for node in (old[0], new):
                listed = older_command(node, "list")["credentials"]
                assert [one["role"] for one in listed] == ["admin", "s3:admin", "s3:read"]
            for node in old:
                assert "none of ours" not in node.log.read_text()
                upgrade(node)
            assert admin.access_key("app") == key
            assert admin.create_access_key("more", "edit", buckets=["photos"]).buckets == ("photos",)
        assert len(older_command(new, "list")["credentials"]) == 4
