"""Formatting a disk and cleaning up after a failed setup delete only what the store itself created."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.setup.setup_places import SetupPlaces
from blockstore.errors import Unavailable


@pytest.mark.parametrize("has_leftovers", [False, True])
def test_accepting_an_empty_disk_keeps_other_files(tmp_path: Path, has_leftovers: bool) -> None:
    """The wrong file system is mounted, or only the fragments and the superblock were deleted."""
    directories = [tmp_path / name for name in "abc"]
    with blockstore.open(directories) as store:
        store.create_bucket("b").put("key", b"value")
    disk = directories[1] / "disk"
    shutil.rmtree(disk / "fragments" if has_leftovers else disk)
    disk.mkdir(exist_ok=True)
    (disk / "superblock").unlink(missing_ok=True)
    (disk / "thesis.tex").write_text("the only copy")
    for options in ({"accept_empty_disks": True}, {}):
        with blockstore.open(directories, **options) as store:
            assert store.bucket("b").get("key") == b"value"
    assert (disk / "thesis.tex").read_text() == "the only copy"


@pytest.mark.parametrize("has_sibling", [False, True])
def test_failed_setup_removes_a_parent_that_it_created_only_if_it_is_empty(
    tmp_path: Path, has_sibling: bool
) -> None:
    parent = tmp_path / "stores"

    def fail() -> None:
        with SetupPlaces(parent / "first", [parent / "disks" / "one"]):
            if has_sibling:
                with blockstore.open(parent / "second") as store:
                    store.create_bucket("b").put("key", b"value")
            raise Unavailable("The cluster does not answer.")

    with pytest.raises(Unavailable):
        fail()
    if has_sibling:
        assert [path.name for path in parent.iterdir()] == ["second"]
        with blockstore.open(parent / "second", create=False) as store:
            assert store.bucket("b").get("key") == b"value"
    else:
        assert not parent.exists()
