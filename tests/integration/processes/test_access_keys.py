"""S3 access keys and the `edit` role on embedded stores and clusters."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import blockstore
import blockstore.asyncio
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied
from tests.support.command_line import command  # noqa: F401
from tests.support.embedded_store import (
    directory,  # noqa: F401
    select_store,  # noqa: F401
    store,  # noqa: F401
)


def test_cli_creates_lists_and_revokes_keys(command, store) -> None:  # noqa: F811
    options = "--role", "edit", "--s3", "--bucket", "b", "--bucket", "a", "--json"
    created = command("credential", "create", "app", *options).json()
    key = store.access_key("app")
    assert created == {
        "name": "app",
        "role": "edit",
        "buckets": ["a", "b"],
        "prefixes": [],
        "trees": [],
        "ends": None,
        "secret": key.secret,
    }
    assert key.secret not in repr(key)
    output = command("credential", "create", "all", "--role", "read", "--s3").out
    assert (
        f"AWS_ACCESS_KEY_ID=all\n  export AWS_SECRET_ACCESS_KEY={store.access_key('all').secret}\n" in output
    )
    command("credential", "revoke", "all", "--yes")
    listed = command("credential", "list", "--json").json()["credentials"]
    assert [(row["name"], row["role"], row["s3"], row["buckets"], row["revoked"]) for row in listed] == [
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
    with pytest.raises(InvalidRequest, match=r"\blist\b"):
        store.create_access_key("x", "read", buckets="photos")


def test_an_embedded_store_keeps_its_keys(tmp_path: Path) -> None:
    async def create() -> blockstore.AccessKey:
        async with blockstore.asyncio.open(tmp_path / "store") as opened:
            await opened.create_access_key("writer", "write")
            return await opened.create_access_key("reader", "read")

    key = asyncio.run(create())
    with blockstore.open(tmp_path / "store", read_only=True) as opened:
        assert opened.access_key("reader") == key
        with pytest.raises(PermissionDenied, match="higher role"):
            opened.access_key("writer")


def test_edit_role_is_enforced_for_certificates(command, tmp_path: Path) -> None:  # noqa: F811
    with LocalCluster.create(tmp_path / "lab", 1) as cluster:
        with blockstore.connect(cluster.location, credentials=cluster.credentials) as admin:
            admin.create_credential("gateway", "edit", tmp_path / "gateway.pem", gateway=True)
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
            with pytest.raises(PermissionDenied, match=r"role edit\b.*backup"):
                gateway.backup(tmp_path / "repository", ["photos"], key=tmp_path / "key")
            assert [entry.name for entry in bucket.snapshots()] == ["s"]
