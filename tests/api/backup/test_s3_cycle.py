"""One backup cycle whose repository is a bucket behind our own S3 gateway."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.ids import KiB
from tests.support.backup.s3_server import SeaweedServer
from tests.support.command_line import CommandRunner, command
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import read_files
from tests.support.s3 import harness

__all__ = ["command", "directory", "select_store", "store"]

REPOSITORY = "s3://backups/nightly"


@pytest.fixture
def target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[blockstore.Bucket]:
    """The bucket that holds the repository, in a second store. The environment points to its gateway."""
    with blockstore.open(tmp_path / "target") as remote, harness.gateway(tmp_path / "target") as port:
        key = remote.create_access_key("backup", "write")
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        credentials = {"AWS_ACCESS_KEY_ID": key.name, "AWS_SECRET_ACCESS_KEY": key.secret}
        for name, value in (SeaweedServer(port).settings() | credentials).items():
            monkeypatch.setenv(name, value)
        yield remote.create_bucket("backups")


def test_backup_cycle(
    command: CommandRunner,
    store: blockstore.Store,
    target: blockstore.Bucket,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    rng = random.Random(1)
    first = {"kept": b"same", "changed": rng.randbytes(300 * KiB), "a/deleted": rng.randbytes(300 * KiB)}
    second = {"kept": b"same", "changed": rng.randbytes(20 * KiB), "a/ü added": b""}
    photos = store.create_bucket("photos")

    def back_up(objects: dict[str, bytes]) -> str:
        for name, content in objects.items():
            photos.put(name, content)
        return command("backup", "run", REPOSITORY, "photos", "--json").json()["version"]

    def restore(version: str, folder: str) -> dict[str, bytes]:
        command("backup", "restore", REPOSITORY, "photos:", tmp_path / folder, "--at", version)
        return read_files(str(tmp_path / folder))

    command("backup", "init", REPOSITORY)
    first_version = back_up(first)
    photos.delete("a/deleted")
    second_version = back_up({name: second[name] for name in ("changed", "a/ü added")})
    assert restore(first_version, "first") == first
    assert restore(second_version, "second") == second
    assert not command("backup", "verify", REPOSITORY, "--read-data", "--json").json()["damaged"]

    size_before = sum(entry.size for entry in target.list())
    command("backup", "prune", REPOSITORY, "--keep", "last=1", "--now", "--yes")
    assert sum(entry.size for entry in target.list()) < size_before
    versions = command("backup", "list", REPOSITORY, "--json").json()["versions"]
    assert [entry["version"] for entry in versions] == [second_version]
    assert restore(second_version, "pruned") == second


def test_files_of_the_finder_that_were_uploaded_with_a_repository(command, store, target, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    store.create_bucket("browsed").put("key", b"value")
    command("backup", "init", REPOSITORY)
    command("backup", "verify", REPOSITORY, code=66)
    command("backup", "run", REPOSITORY)
    for folder, name in [os.path.split(entry.name) for entry in target.list()]:
        target.put(f"{folder}/.DS_Store", b"view")
        target.put(f"{folder}/._{name}", b"attributes")
    command("backup", "verify", "--read-data", REPOSITORY)
