"""Formats that 1756af66 added: quotas, expiry rules, tags, S3 settings, prefix keys, archives and mirrors.

Each archive holds the store `e4`, the repository `r4` with its archived tree, the store `m4` with a mirror
whose source no longer exists, and the expected checksums in `lifecycle.json`.
"""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import blockstore
from tests.regression.released.test_gateways import sha256
from tests.regression.released.test_released import unpack
from tests.support.command_line import CommandRunner, command
from tests.support.s3.harness import client, gateway, raises_s3_error

__all__ = ["command"]

ARCHIVES = sorted(Path(__file__).parent.glob("*/lifecycle.tar.xz"))
SECRET = "a-released-secret"


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda archive: archive.parent.name)
def directory(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(request.param, tmp_path_factory.mktemp("lifecycle"))


@pytest.fixture(scope="module")
def expected(directory: Path) -> Any:
    return json.loads((directory / "lifecycle.json").read_text())


def test_bucket_keeps_its_quota_rules_and_streamed_object(directory: Path, expected: Any) -> None:
    with blockstore.open(directory / "e4") as store:
        logs = store.bucket("logs")
        assert sha256(logs.get("streamed")) == expected["streamed"]
        usage = logs.usage()
        assert (usage.quota_bytes, usage.quota_objects, usage.objects) == (64 << 20, 1000, 2)
        assert list(logs.rules()) == [blockstore.Expiry(prefix="tmp/", days=3650, id="scratch")]


def test_gateway_keeps_cors_tags_and_the_prefix_of_a_key(directory: Path) -> None:
    with gateway(directory / "e4") as port:
        owner, tenant = (
            client(port, SimpleNamespace(name=name, secret=SECRET)) for name in ("owner", "tenant")
        )
        [rule] = owner.get_bucket_cors(Bucket="logs")["CORSRules"]
        assert (rule["AllowedOrigins"], rule["AllowedMethods"]) == (["https://app.example"], ["GET"])
        tags = tenant.get_object_tagging(Bucket="logs", Key="tenant/a")["TagSet"]
        assert tags == [{"Key": "stage", "Value": "raw"}]
        with raises_s3_error("AccessDenied"):
            tenant.get_object(Bucket="logs", Key="streamed")


def test_archived_tree_is_recalled_with_its_snapshot(
    directory: Path, expected: Any, command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "released")
    for variable in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    command("--store", directory / "e4", "archive", "check", "cold", "--repository", directory / "r4")
    command("--store", directory / "e4", "archive", "recall", "cold", "--repository", directory / "r4")
    with blockstore.open(directory / "e4") as store:
        cold = store.file_tree("cold")
        assert [sha256(cold.at("v1").read("/a")), sha256(cold.read("/a"))] == expected["cold"]


def test_mirror_is_read_only_until_it_is_promoted(
    directory: Path, expected: Any, command: CommandRunner
) -> None:
    with blockstore.open(directory / "m4") as store:
        assert sha256(store.bucket("photos").get("x")) == expected["photo"]
        with pytest.raises(blockstore.ReadOnlyVolume):
            store.bucket("photos").put("y", b"")
    command("--store", directory / "m4", "mirror", "promote", "photos", "--force", "--yes")
    with blockstore.open(directory / "m4") as store:
        store.bucket("photos").put("y", b"new")
        assert store.bucket("photos").get("y") == b"new"
