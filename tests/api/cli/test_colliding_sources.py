"""Several sources of one copy never replace each other in the target."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from tests.support.command_line import run
from tests.support.embedded_store import directory, select_store, store
from tests.support.local_files import empty_working_directory, read_files, write_files

__all__ = ["directory", "empty_working_directory", "select_store", "store"]


@pytest.fixture
def sources(store: blockstore.Store) -> blockstore.Store:
    write_files(".", {"a/x": b"1", "b/x": b"2", "a/d/y": b"3", "b/d/y": b"4", "c/d/z": b"5", "e/x/f": b"6"})
    if not store.buckets():
        store.create_bucket("k")
        store.create_file_tree("t")
        assert run("cp -r a b c e k:") == run("fs cp a b c e t:/") == 0
    return store


@pytest.mark.parametrize(
    "command",
    [
        "cp a/x b/x k:z/", "cp -r --skip a/ b/ k:z", "cp -r a/d b/d k:z --delete --yes", "cp k:a/x k:b/x .",
        "cp -r --dry-run a/ b/ k:z", "cp -r k:a/ k:e/ z", "fs cp a/x b/x t:/z", "fs cp --dry-run a/ b/ t:/z",
        "fs cp --delete --yes a/d c/d t:/z", "fs cp --replace t:/a/ t:/b/ z", "fs cp t:/a/x t:/e/x z",
    ],
)  # fmt: skip
def test_collision_is_refused(sources: blockstore.Store, command: str) -> None:
    before = read_files(".")
    assert run(command) == 64
    assert read_files(".") == before
    assert not list(sources.bucket("k").list(prefix="z"))
    assert not sources.file_tree("t").exists("/z")


@pytest.mark.parametrize(
    "command",
    [
        "cp a/x b/../a/x k:same/",
        "fs cp a/x ./a/x t:/same",
        "fs cp t:/a/x t:/a/x out",
        "fs cp --exclude x --exclude y a/ b/ t:/none",
    ],
)
def test_repeated_or_excluded_source_is_no_collision(sources: blockstore.Store, command: str) -> None:
    assert run(command) == 0


@pytest.mark.parametrize("arguments", ["t:/a/ t:/c/", "t:/a/x t:/a/d t:/c/d", "t:/a/ t:/c/d"])
def test_directories_merge_into_new_target(sources: blockstore.Store, arguments: str) -> None:
    assert run(f"fs cp {arguments} fresh") == 0
    assert read_files("fresh") == {"x": b"1", "d/y": b"3", "d/z": b"5"}


def test_merge_does_not_replace_existing_files(sources: blockstore.Store) -> None:
    assert run("fs cp t:/a/ t:/c/ b") == 73
    assert Path("b/x").read_bytes() == b"2"
