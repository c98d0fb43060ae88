"""Every path to a snapshot directory has its own FUSE node: the kernel gives a directory one parent."""

from __future__ import annotations

import os
from contextlib import chdir
from pathlib import Path

import pytest

import blockstore


@pytest.fixture
def snapshot(store: blockstore.Store, here: Path) -> str:
    """The name of a snapshot in which `here` holds `a/b/file` and `z/file`."""
    for directory in (here / "a" / "b", here / "z"):
        directory.mkdir(parents=True)
        (directory / "file").write_text("then")
    store.file_tree("home").snapshot(here.name)
    return here.name


@pytest.mark.parametrize(
    ("inside", "other"),
    [
        (".snapshots/{}/a", "a/.snapshots/{}"),
        ("a/.snapshots/{}", ".snapshots/{}/a"),
        (".snapshots/{}/a/b", "a/.snapshots/{}/b"),
    ],
)
@pytest.mark.parametrize("visit", [os.stat, lambda path: list(os.walk(path.parent))], ids=["stat", "walk"])
def test_visiting_another_path_does_not_move_a_process(
    here: Path, snapshot: str, inside, other, visit
) -> None:
    directory = here / inside.format(snapshot)
    with chdir(directory):
        parent = os.stat("..")
        visit(here / other.format(snapshot))
        assert Path.cwd() == directory
        assert os.path.samestat(os.stat(".."), parent)


def test_listings_report_the_inode_numbers_of_stat(here: Path, snapshot: str) -> None:
    for directory in (here / "a" / ".snapshots", here / ".snapshots" / snapshot):
        for entry in list(os.scandir(directory)):
            assert entry.inode() == os.stat(entry.path).st_ino


def test_a_file_is_the_same_on_both_paths(here: Path, snapshot: str) -> None:
    assert (here / f".snapshots/{snapshot}/a/b/file").samefile(here / f"a/b/.snapshots/{snapshot}/file")
