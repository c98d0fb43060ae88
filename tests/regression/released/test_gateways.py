"""Formats that 5685fc84 added: multipart objects, access keys, overwritten file blocks, deduplicated backups.

Each archive holds the store `e3`, its backup repository `r3`, and the expected values in `gateways.json`.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import blockstore
from tests.regression.released.test_released import unpack
from tests.support.command_line import CommandRunner, command
from tests.support.s3.harness import client, gateway, raises_s3_error

__all__ = ["command"]

ARCHIVES = sorted(Path(__file__).parent.glob("*/gateways.tar.xz"))


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda archive: archive.parent.name)
def directory(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(request.param, tmp_path_factory.mktemp("gateways"))


@pytest.fixture(scope="module")
def expected(directory: Path) -> Any:
    return json.loads((directory / "gateways.json").read_text())


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def test_access_key_reads_multipart_objects_of_its_bucket_only(directory: Path, expected: Any) -> None:
    with gateway(directory / "e3") as port:
        s3 = client(port, SimpleNamespace(name="app", secret=expected["secret"]))
        for name, recorded in expected["objects"].items():
            for key in (name, f".snapshots/s/{name}"):
                response = s3.get_object(Bucket="objects", Key=key)
                assert (sha256(response["Body"].read()), response["ETag"]) == (
                    recorded["sha"],
                    recorded["etag"],
                )
                assert (response["ContentType"], response["Metadata"]["camera"]) == ("video/mp4", "old")
        with raises_s3_error("AccessDenied"):
            s3.get_object(Bucket="private", Key="same film")


def test_file_with_overwritten_blocks_is_read(directory: Path, expected: Any) -> None:
    with blockstore.open(directory / "e3") as store:
        tree = store.file_tree("tree")
        assert sha256(tree.read("/database")) == expected["database"]
        assert sha256(tree.at("s").read("/database")) == expected["database"]


def test_deduplicated_backup_is_verified_and_restored(
    directory: Path, expected: Any, command: CommandRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE", str(directory / "e3"))
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "released")
    for variable in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    command("backup", "verify", directory / "r3", "--read-data")
    command("backup", "restore", directory / "r3", "private:", tmp_path / "restored")
    assert (
        sha256((tmp_path / "restored" / "same film").read_bytes()) == expected["objects"]["film ö.mp4"]["sha"]
    )
