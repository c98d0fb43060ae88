"""An fsspec call that could not do what was asked raises an error, and deletes only what was asked."""

from __future__ import annotations

import pytest

from blockstore.errors import InvalidRequest


def test_a_nested_transaction_joins_the_outer_one(fs, folder):
    def fail_in_inner_transaction():
        with fs.transaction:
            fs.pipe(f"{folder}/failed", b"")
            raise ZeroDivisionError

    with fs.transaction:
        fs.pipe(f"{folder}/before", b"")
        with fs.transaction:
            fs.pipe(f"{folder}/inner", b"")
        with pytest.raises(ZeroDivisionError):
            fail_in_inner_transaction()
        fs.pipe(f"{folder}/after", b"")
        assert fs.find(folder) == []
    assert fs.find(folder) == [f"{folder}/{name}" for name in ("after", "before", "inner")]


def test_starting_a_transaction_again_keeps_its_files(fs, folder):
    fs.start_transaction()
    fs.pipe(f"{folder}/a", b"")
    with fs.start_transaction():
        fs.pipe(f"{folder}/b", b"")
    assert fs.find(folder) == [f"{folder}/a", f"{folder}/b"]


def test_a_transaction_with_an_open_file_fails(fs, folder):
    fs.start_transaction()
    fs.pipe(f"{folder}/a", b"")
    fs.open(f"{folder}/b", "wb").write(b"not closed")
    with pytest.raises(InvalidRequest):
        fs.end_transaction()
    assert fs.find(folder) == []


def test_exclusive_creation_sees_the_files_of_its_transaction(fs, folder):
    with fs.transaction:
        fs.pipe(f"{folder}/a", b"first", mode="create")
        with pytest.raises(FileExistsError):
            fs.pipe(f"{folder}/a", b"second", mode="create")
    assert fs.cat(f"{folder}/a") == b"first"


def test_rm_with_maxdepth_does_not_follow_links(fs, store):
    tree = store.create_file_tree("links")
    fs.pipe({"links/keep/a": b"", "links/d/b": b""})
    for link in ("/d/link", "/link"):
        tree.symlink("/keep", link)
    fs.rm(["links/d", "links/link"], recursive=True, maxdepth=3)
    assert (tree.listdir("/keep"), tree.exists("/d/b")) == (["a"], False)


def test_rm_of_a_pattern_with_a_final_slash_keeps_files(fs, folder):
    fs.pipe({f"{folder}/a": b"", f"{folder}/d/b": b""})
    fs.rm(f"{folder}/*/", recursive=True)
    assert fs.find(folder) == [f"{folder}/a"]


def test_rm_of_nested_matches_succeeds(fs, folder):
    fs.pipe({f"{folder}/a": b"", f"{folder}/x.tmp/y.tmp/b": b""})
    fs.rm(f"{folder}/**/*.tmp", recursive=True)
    assert fs.find(folder) == [f"{folder}/a"]
