"""`.snapshots/.by-time` names every snapshot by its time."""

from __future__ import annotations

import errno
import os
import time
from contextlib import chdir
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest


def read_versions(directory: Path) -> dict[str, str]:
    return {path.name: (path / "file").read_text() for path in (directory / ".snapshots/.by-time").iterdir()}


def take_snapshots(store: blockstore.Store, here: Path, count: int) -> None:
    for number in range(count):
        (here / "file").write_text(str(number))
        store.file_tree("home").snapshot(f"{here.name}-{number}")


def test_name_is_the_time_in_utc(store: blockstore.Store, here: Path) -> None:
    take_snapshots(store, here, 1)
    created = store.file_tree("home").at(f"{here.name}-0")._record.created
    assert read_versions(here) == {time.strftime("@GMT-%Y.%m.%d-%H.%M.%S", time.gmtime(created)): "0"}


def test_every_snapshot_keeps_its_name_when_another_is_deleted(store: blockstore.Store, here: Path) -> None:
    take_snapshots(store, here, 8)
    versions = read_versions(here)
    assert [versions[name] for name in sorted(versions)] == list("01234567")
    store.file_tree("home").delete_snapshot(f"{here.name}-0")
    del versions[min(versions)]
    assert read_versions(here) == versions


def test_walking_the_snapshots_sees_each_once(store: blockstore.Store, here: Path) -> None:
    take_snapshots(store, here, 2)
    assert len(read_versions(here)) == 2
    assert sum(len(files) for _, _, files in os.walk(here / ".snapshots")) == 2
    assert not (here / ".snapshots/.by-time/.by-time").exists()
    assert not (here / f".snapshots/.by-time/{here.name}-0").exists()


def test_both_paths_have_their_own_directory(store: blockstore.Store, here: Path) -> None:
    take_snapshots(store, here, 1)
    [by_time] = (here / ".snapshots/.by-time").iterdir()
    with chdir(by_time):
        assert (here / f".snapshots/{here.name}-0/file").samefile("file")
        assert Path.cwd() == by_time


def test_the_directory_is_read_only(here: Path) -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (here / ".snapshots/.by-time/new").mkdir()


def test_no_snapshot_can_have_the_name(store: blockstore.Store) -> None:
    with pytest.raises(InvalidRequest):
        store.file_tree("home").snapshot(".by-time")
