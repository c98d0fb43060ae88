"""S3 folder markers do not hinder a copy to a directory."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]


def test_copy_skips_only_empty_markers(store: blockstore.Store) -> None:
    bucket = store.create_bucket("k")
    for name, content in {"y/": b"", "y/d/": b"", "y/d/f": b"1", "y/empty": b"", "z/d/": b"data"}.items():
        bucket.put(name, content)
    assert run("cp -r k:y out") == 0
    assert read_files("out") == {"d/f": b"1", "empty": b""}
    assert run("cp -r k:z other") == 64


def test_backup_restore_skips_markers_and_spares_repository(
    store: blockstore.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "a passphrase for the test")
    bucket = store.create_bucket("b")
    for name, content in {"y/": b"", "y/d/": b"", "y/f": b"1", "repo/new": b"2"}.items():
        bucket.put(name, content)
    assert run("backup init repo") == run("backup run repo b") == 0
    assert run("backup restore repo b:y/ out") == 0
    assert read_files("out") == {"f": b"1"}
    assert run("backup restore repo b: .") != 0
    assert not Path("repo/new").exists()
