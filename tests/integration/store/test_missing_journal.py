"""A volume whose journal file was deleted or replaced is reported as damaged, and its requests fail."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.errors import Corrupt, Unavailable
from tests.support.processes.rot import find_stored
from tests.support.sparse_copies import copy_store
from tests.support.waiting import wait_until

FIRST = b"the first write"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A store in which a sealed journal chunk of the bucket holds FIRST. `older` has a shorter copy of it."""
    path = tmp_path / "store"
    with blockstore.open(path) as store:
        store.create_bucket("other").put("key", b"value")
        bucket = store.create_bucket("b")
        bucket.put("first", FIRST)
        copy_store(find_stored(path, FIRST)[0].parent, tmp_path / "older", "*.new")
        bucket.put("second", b"2")
    with blockstore.open(path) as store:
        store.bucket("b").put("third", b"3")
    return path


def check_damaged(store: blockstore.Store) -> None:
    with pytest.raises(Corrupt, match="deleted or replaced"):
        store.bucket("b").get("third")
    assert store.bucket("other").get("key") == b"value"
    facts = wait_until(lambda: [fact for fact in store.status().facts if fact.code == "volume-damaged"])
    assert [(fact.subject, fact.severity) for fact in facts] == [("b", "danger")]


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_volume_is_damaged_until_its_file_is_back(
    directory: Path, is_replaced: bool, read_only: bool
) -> None:
    path, _ = find_stored(directory, FIRST)
    away = path.rename(directory.with_name("away"))
    if is_replaced:
        (directory.with_name("older") / path.name).rename(path)
    with blockstore.open(directory, read_only=read_only) as store:
        check_damaged(store)
    away.rename(path)
    with blockstore.open(directory) as store:
        assert list(store.bucket("b").read_many(["first", "second", "third"])) == [FIRST, b"2", b"3"]


def test_open_keeps_files_that_the_store_did_not_create(directory: Path) -> None:
    path, _ = find_stored(directory, FIRST)
    [segment, *_] = directory.rglob("raft/segment-*")
    names = (f"{path.name}.restored", "1", "\N{SUPERSCRIPT TWO}", "notes.new")
    foreign = [*map(path.with_name, names), segment.with_suffix(".bak")]
    leftovers = [path.with_name(name) for name in ("pulse", "pulse.new", "synced.new")]
    for created in (*foreign, *leftovers):
        created.write_bytes(b"content")
    with blockstore.open(directory) as store:
        assert store.bucket("b").get("first") == FIRST
        assert not store.status().severity
    assert [kept.read_bytes() for kept in foreign] == [b"content"] * len(foreign)
    assert not any(leftover.exists() for leftover in leftovers)


def test_open_removes_only_unwritten_temporary_slots(directory: Path) -> None:
    path, _ = find_stored(directory, FIRST)
    renamed = path.rename(path.with_suffix(".new"))
    empty, allocated = path.with_name("00009998.new"), path.with_name("00009999.new")
    empty.touch()
    allocated.write_bytes(bytes(100_000))
    blockstore.open(directory).close()
    assert (renamed.exists(), empty.exists(), allocated.exists()) == (True, False, False)


def test_renamed_fragment_files_count_as_missing(directory: Path) -> None:
    for path in list((directory / "disk-1" / "fragments").iterdir()):
        path.rename(path.with_suffix(".bak"))
    with pytest.raises(Corrupt, match="fragments/ are missing"):
        blockstore.open(directory)


def test_summary_warns_against_a_restart_while_a_deleted_file_is_open(tmp_path: Path) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        bucket.put("first", FIRST)
        find_stored(tmp_path / "store", FIRST)[0].unlink()
        with pytest.raises(Unavailable):
            bucket.put("second", b"2", timeout=0.5)
        wait_until(lambda: "before any restart" in store.status().sentence)
        assert "All data is readable" not in store.status().sentence
        assert bucket.get("first") == FIRST


def test_damaged_volume_can_be_deleted_and_created_again(directory: Path) -> None:
    find_stored(directory, FIRST)[0].unlink()
    with blockstore.open(directory) as store:
        check_damaged(store)
        store.delete_bucket("b", even_held=True)
        store.create_bucket("b").put("new", b"1")
        wait_until(lambda: not store.status().severity)
