"""Snapshot access through the hidden `.snapshots` directory and through `mount --at`."""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable
from pathlib import Path

import pytest

import blockstore
from tests.support.mounts.fixtures import MountProcess


def test_file_is_restored_by_copying_from_snapshots_directory(
    store: blockstore.Store, home_mount: MountProcess, here: Path
) -> None:
    (here / "docs").mkdir()
    (here / "docs" / "f").write_text("then")
    store.file_tree("home").snapshot("monday")
    (here / "docs" / "f").write_text("now")
    (here / "docs").rename(here / "papers")
    assert os.listdir(here) == ["papers"], ".snapshots must be hidden"
    then = here / "papers" / ".snapshots" / "monday"
    assert (then / "f").read_text() == "then", "snapshots follow a renamed directory"
    assert "monday" in os.listdir(here / ".snapshots")
    assert os.system(f"cp {then}/f {here}/papers/") == 0
    assert (here / "papers" / "f").read_text() == "then"
    with pytest.raises(OSError, match="Read-only"):
        (then / "f").write_text("")
    with pytest.raises(FileNotFoundError):
        (here / ".snapshots" / "never").stat()
    (here / "new").mkdir()
    assert not (here / "new" / ".snapshots" / "monday").exists(), "the directory is newer than the snapshot"
    assert "monday" not in os.listdir(here / "new" / ".snapshots")


def test_snapshot_is_mounted_read_only(
    store: blockstore.Store, store_path: str, mount: Callable[..., MountProcess], tmp_path: Path
) -> None:
    tree = store.create_file_tree("data")
    for number in range(50):
        tree.write(f"/{number}", os.urandom(number * 3_000))
    tree.mkdir("/d")
    tree.symlink("../1", "/d/link")
    tree.snapshot("v1")
    tree.rmtree("/")
    fixed = mount(store_path, "data", "--at", "v1").directory
    tree.restore("/d", "v1")
    tree.at("v1").copy_out("/", tmp_path / "copy")
    assert sorted(os.listdir(fixed)) == sorted(os.listdir(tmp_path / "copy"))
    assert not filecmp.cmpfiles(fixed, tmp_path / "copy", [str(number) for number in range(50)], False)[1]
    assert (fixed / "d" / "link").read_bytes() == (fixed / "1").read_bytes()
    with pytest.raises(OSError, match="Read-only"):
        (fixed / "new").touch()
