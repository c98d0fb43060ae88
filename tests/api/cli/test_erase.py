"""The output and exit codes of `blockstore erase`."""

from __future__ import annotations

from pathlib import Path

import blockstore
from tests.support.command_line import CommandRunner, command, mentions
from tests.support.store.markers import fill_with, find_marker, new_marker

__all__ = ["command"]


def test_backup_snapshot_is_named_and_its_repository_listed(command: CommandRunner, tmp_path: Path) -> None:
    location, repository, marker = tmp_path / "store", tmp_path / "repository", new_marker()
    store_option, key_option = ("--store", location), ("--key-file", tmp_path / "key")
    (tmp_path / "key").write_text("k" * 64)
    (tmp_path / "key").chmod(0o600)
    with blockstore.open(location) as store:
        store.create_bucket("customers").put(marker, fill_with(marker, 1_000))
    command(*store_option, "backup", "init", repository, *key_option)
    command(*store_option, "backup", "run", repository, *key_option)
    with blockstore.open(location) as store:
        store.bucket("customers").delete(marker)
        [snapshot] = store.bucket("customers").snapshots()

    assert mentions(command(*store_option, "erase", "customers", code=65).out, snapshot.name, str(repository))
    report = command(*store_option, "erase", "customers", "--json", code=65).json()
    assert not report["erased"]
    assert [(each["kind"], each["name"]) for each in report["obstacles"]] == [("snapshot", snapshot.name)]
    assert find_marker(location, marker)

    command(*store_option, "backup", "run", repository, *key_option)
    report = command(*store_option, "erase", "customers", "--json").json()
    assert report["erased"]
    assert [(each["kind"], each["name"]) for each in report["external"]] == [("backup", str(repository))]
    assert not find_marker(location, marker)
    command(*store_option, "erase", "typo", code=66)
