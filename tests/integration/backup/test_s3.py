"""Backup repositories in S3, tested against a real local server."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import blockstore
from blockstore.backup.locations import parse_repository_location
from blockstore.backup.mirror import copy_repository
from blockstore.backup.prune import prune
from blockstore.backup.repository import Repository
from blockstore.backup.verify import verify_files
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import KiB, MiB
from blockstore.objects.s3_import import import_objects
from blockstore.runtime.object_store import DirectoryStore
from blockstore.s3_client import listing as s3_listing
from tests.support.backup.fixtures import BackupHarness, content_of
from tests.support.backup.s3_server import SeaweedServer, needs_server

pytestmark = needs_server


def test_create_read_range_list_and_delete(s3: SeaweedServer) -> None:
    before = time.time()
    files = s3.location("plain")
    content = bytes(range(256)) * 64 * KiB
    assert files.create("a/b", [content[:100], content[100:]])
    assert not files.create("a/b", [b"other"])
    assert files.read("a/b") == content
    assert files.read("a/b", 100, 50) == content[100:150]
    assert files.read("a/b", -8) == content[-8:]
    now = files.clock()
    assert before - 1 <= now <= time.time() + 1  # The server reports whole seconds.
    files.create("a/c/d", [b""])
    assert sorted((entry.name, entry.size) for entry in files.list("a")) == [
        ("a/b", len(content)),
        ("a/c/d", 0),
    ]
    files.delete("a/b")
    files.delete("a/b")
    with pytest.raises(NotFound, match="a/b"):
        files.read("a/b")
    assert list(files.list("nothing")) == []


def test_backup_export_and_prune_work_on_s3(s3: SeaweedServer, tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        harness = BackupHarness(store, s3.location("backup"), tmp_path)
        harness.bucket.put("x", b"1" * 200_000)
        harness.bucket.put("large", b"abc" * 4 * MiB)
        first = harness.back_up()
        harness.bucket.put("y", b"2")
        assert harness.back_up().n_read_bytes == 1
        assert harness.content() == harness.present()
        assert verify_files(harness.repository, read_data=True, on_progress=lambda *_: None) == {}
        carried = DirectoryStore(tmp_path / "carried")
        copied = copy_repository(harness.files, carried, lambda *_: None)
        assert copied.files == 2 + 2 + 2 + 2  # key slots, packs, listings, versions
        assert copy_repository(harness.files, carried, lambda *_: None).files == 0
        assert (
            content_of(Repository(carried, harness.repository.ident, harness.repository._data_key))
            == harness.present()
        )
        prune(harness.repository, [first.path], now=True)
        assert harness.content() == harness.present()


def test_import_copies_s3_objects_into_a_bucket(
    s3: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3_listing, "PAGE_KEYS", 2)
    content = {"a/1": b"x", "a/ü b": b"", "large": bytes(range(250)) * 80_000}
    for name, value in content.items():
        s3.put(f"data/{name}", value)
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("birds")
        result = import_objects("s3://backups/data", bucket, "in/", lambda *_: None, settings=s3.settings())
        assert (result.copied, result.equal, result.left_out) == (3, 0, {})
        assert {entry.name: bucket.get(entry.name) for entry in bucket.list()} == {
            f"in/{name}": value for name, value in content.items()
        }
        bucket.delete("in/a/1")
        result = import_objects("s3://backups/data", bucket, "in/", lambda *_: None, settings=s3.settings())
        assert result[:3] == (1, 1, 2)


def test_s3_url_requires_a_bucket() -> None:
    with pytest.raises(InvalidRequest, match="s3://BUCKET"):
        parse_repository_location("s3://")
