"""Incomplete copies, mixed copies and swapped directories are refused with advice that does no harm."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore
from blockstore.errors import ControlLost, Corrupt, NotAStore
from tests.support.sparse_copies import copy_store

SEGMENT = "control/raft/segment-000000000001"


@pytest.fixture
def directories(tmp_path: Path) -> list[Path]:
    """A closed store with one object."""
    paths = [tmp_path / "store" / name for name in "abc"]
    with blockstore.open(paths) as store:
        store.create_bucket("b").put("key", b"value")
    return paths


def check_complete(directories: list[Path]) -> None:
    with blockstore.open(directories) as store:
        assert store.bucket("b").get("key") == b"value"


def swap(first: Path, second: Path) -> None:
    aside = first.rename(first.with_name("aside"))
    second.rename(first)
    aside.rename(second)


@pytest.mark.parametrize("index", [0, 1])
def test_swapped_directories_are_recognized(directories: list[Path], index: int) -> None:
    swap(directories[index], directories[2])
    with pytest.raises(NotAStore) as refusal:
        blockstore.open(directories)
    assert "swapped" in refusal.value.next_step
    swap(directories[index], directories[2])
    check_complete(directories)


def test_incomplete_copy_does_not_use_the_disks_of_its_original(
    directories: list[Path], tmp_path: Path
) -> None:
    copies = [tmp_path / path.name for path in directories]
    copy_store(directories[0], copies[0])
    for original, copy in zip(directories[1:], copies[1:], strict=True):
        with pytest.raises(NotAStore):
            blockstore.open(copies)
        copy_store(original, copy)
    check_complete(copies)
    check_complete(directories)


@pytest.mark.parametrize("name", ["node.json", "disk/superblock", "control/raft/vote", SEGMENT])
def test_missing_file_can_be_put_back_after_a_failed_open(
    directories: list[Path], tmp_path: Path, name: str
) -> None:
    aside = (directories[0] / name).rename(tmp_path / "aside")
    with pytest.raises(Corrupt if name.startswith("control") else NotAStore) as refusal:
        blockstore.open(directories)
    assert "copy" in refusal.value.next_step.partition("cluster recover")[0]
    aside.rename(directories[0] / name)
    check_complete(directories)


def test_log_without_the_last_change_before_the_close_is_refused(directories: list[Path]) -> None:
    with blockstore.open(directories) as store:
        store.bucket("b").get("key")
        older = (directories[0] / SEGMENT).read_bytes()
        store.create_bucket("empty")
    (directories[0] / SEGMENT).write_bytes(older)
    with pytest.raises(ControlLost) as refusal:
        blockstore.open(directories)
    assert "empty directory" in refusal.value.next_step.partition("cluster recover")[0]


def test_copy_of_the_first_directory_is_refused_until_the_original_is_gone(directories: list[Path]) -> None:
    copy = directories[0].with_name("copy")
    copy_store(directories[0], copy)
    with pytest.raises(NotAStore):
        blockstore.open(copy)
    directories[0].rename(copy.with_name("retired"))
    check_complete([copy])


def test_original_adds_a_disk_without_naming_the_others(directories: list[Path]) -> None:
    added = directories[0].with_name("d")
    check_complete([directories[0], added])
    assert (added / "disk" / "superblock").exists()
