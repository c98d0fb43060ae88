"""Backups, restores and archives of versioned buckets."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import blockstore
from blockstore import Expiry
from blockstore.backup.archive.create import create_archive, open_source
from blockstore.errors import InvalidRequest, ReadOnlyVolume
from tests.integration.backup.test_rebuild_coverage import BackupSite, command, site
from tests.integration.backup.test_volume_settings import restore_into
from tests.support.processes.release import released

__all__ = ["command", "site"]

OLD_CLIENT = """
import sys, blockstore
with blockstore.open(sys.argv[1]) as store:
    docs = store.bucket("docs")
    print(store.bucket("plain").rules()[0].days, docs.get("x").decode())
    for method in (docs.rules, docs.confirm_rules, docs.expire):
        try:
            method()
        except blockstore.BlockStoreError as error:
            print(type(error).__name__)
"""


def history(bucket: blockstore.Bucket) -> list[tuple[str, int | None]]:
    return [(each.name, None if each.info is None else each.info.size) for each in bucket.versions()]


def test_plain_restore_writes_only_current_objects(site: BackupSite) -> None:
    path = site.directory / "old"
    with blockstore.open(path) as store:
        bucket = store.create_bucket("docs")
        bucket.set_versioning()
        bucket.set_lock("compliance", 1)
        bucket.put("x", b"1")
        site.back_up(docs=b"22")
        bucket.put("gone", b"1")
        bucket.delete("gone")
        bucket.delete_version("gone", bucket.version_info("gone").id)
        bucket.delete("gone")
        for _ in range(2):  # The second run finds no change.
            report = json.loads(site.command("backup", "run", site.path, "--store", path, "--json").out)
            assert (report["objects"], report["omitted_versions"], report["omitted_locks"]) == (1, 0, False)
            assert report["noncurrent_versions"] == 3
        assert "bucket lock copy" in restore_into(site, "docs:", "copy:")
        copy = store.bucket("copy")
        assert (copy.versioning(), history(copy)) == (blockstore.Versioning("enabled"), [("x", 2)])
        bucket.put("x", b"333")
        bucket.put("y", b"1")
        restore_into(site, "docs:", "docs:")
        assert history(bucket)[2:] == [("x", 2), ("x", 3), ("x", 2), ("x", 1), ("y", None), ("y", 1)]
        assert bucket.version_info("x").mode == "compliance"


def test_resumed_rebuild_restores_suspended_versioning(site: BackupSite) -> None:
    with blockstore.open(site.directory / "old") as old, blockstore.open(site.directory / "new") as new:
        old.create_bucket("docs").set_versioning()
        old.bucket("docs").set_versioning(False)
        site.back_up(docs=b"1", plain=b"2")
        new.create_bucket("docs")
        site.rebuild("--yes")
        assert [new.bucket(name).versioning().state for name in ("docs", "plain")] == ["suspended", "off"]


def test_released_rebuild_cannot_apply_rules_for_versions(site: BackupSite) -> None:
    with blockstore.open(site.directory / "old") as store:
        store.create_bucket("plain").set_rules([Expiry(days=7)])
        store.create_bucket("docs").set_versioning()
        store.bucket("docs").set_rules([Expiry(noncurrent_days=1)])
        site.back_up(docs=b"data")
    python, path = [*released("1756af66"), sys.executable], site.directory / "new"
    subprocess.run(
        [*python, "-m", "blockstore_cli.main", "backup", "rebuild", site.path, "--store", path], check=True
    )
    output = subprocess.check_output([*python, "-c", OLD_CLIENT, path], text=True)
    assert output.split() == ["7", "data", "UnknownFormat", "UnknownFormat", "PreconditionFailed"]


def test_archive_refuses_a_versioned_bucket_and_leaves_nothing(site: BackupSite) -> None:
    files = set(site.path.rglob("*"))
    with blockstore.open(site.directory / "old") as store:
        bucket = store.create_bucket("docs")
        volume = open_source(store, "docs")
        bucket.set_versioning()
        with pytest.raises(InvalidRequest, match="versioned"):
            open_source(store, "docs")
        with pytest.raises(InvalidRequest, match="versioned"):
            create_archive(store, volume, site.repository)
        bucket.put("x", b"1")
        assert (store.archives(), bucket.snapshots(), set(site.path.rglob("*"))) == ([], [], files)


def test_versioning_cannot_begin_during_an_archive(site: BackupSite) -> None:
    def try_versioning(stage: str):
        if stage == "stored":
            with pytest.raises(ReadOnlyVolume):
                bucket.set_versioning()
        return lambda n_keys, n_bytes: None

    with blockstore.open(site.directory / "old") as store:
        bucket = store.create_bucket("docs")
        assert (
            create_archive(store, open_source(store, "docs"), site.repository, try_versioning).state
            == "archived"
        )
