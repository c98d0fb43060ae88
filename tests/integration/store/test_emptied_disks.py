"""An embedded store with three directories survives losing, replacing or moving them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon import embedded_add_disk
from blockstore.daemon.setup.node_directory import NodeFile
from blockstore.daemon.setup.pending_node import PendingNode
from blockstore.errors import Corrupt, NotAStore
from tests.support.sparse_copies import copy_store
from tests.support.waiting import wait_until

VALUES = {"small": b"1", "large": os.urandom(2_000_000)}


@pytest.fixture
def places(tmp_path: Path) -> list[Path]:
    """The directories of a store that has VALUES in a bucket."""
    created = [tmp_path / name for name in "abc"]
    with blockstore.open(created) as store:
        bucket = store.create_bucket("b")
        for name, value in VALUES.items():
            bucket.put(name, value)
    return created


def check(store: blockstore.Store) -> None:
    assert dict(zip(VALUES, store.bucket("b").read_many(VALUES), strict=True)) == VALUES


def test_emptied_disk_is_replaced_with_accept_empty_disks(places: list[Path]) -> None:
    shutil.rmtree(places[1] / "disk")
    (places[1] / "disk").mkdir()
    with pytest.raises(NotAStore, match=r"mounted.*accept_empty_disks=True"):
        blockstore.open(places)
    for options in ({"accept_empty_disks": True}, {}):  # the second open finds no empty disk
        with blockstore.open(places, **options) as store:
            check(store)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_any_directory_can_be_replaced_by_a_new_disk(places: list[Path], number: int) -> None:
    """The new disk is a fresh file system that contains only lost+found."""
    shutil.rmtree(places[number])
    (places[number] / "lost+found").mkdir(parents=True)
    with pytest.raises(NotAStore, match=r"mounted.*accept_empty_disks=True"):
        blockstore.open(places)
    assert [path.name for path in places[number].iterdir()] == ["lost+found"]
    for options in ({"accept_empty_disks": True}, {}):
        with blockstore.open(places, **options) as store:
            check(store)


@pytest.mark.parametrize("number", [1, 2])
def test_store_keeps_working_when_a_disk_disappears(places: list[Path], number: int) -> None:
    with blockstore.open(places) as store:
        places[number].rename(places[number].with_name("gone"))
        stats = wait_until(lambda: store.status().facts)
        store.bucket("b").put("later", VALUES["large"])
        assert {fact.code for fact in stats} <= {"disk-suspect", "under-protected"}
        assert "All data is readable" in store.status().sentence
        check(store)
    with blockstore.open(places, accept_empty_disks=True) as store:
        check(store)
        assert store.bucket("b").get("later") == VALUES["large"]


def test_directories_may_be_moved_and_copied(places: list[Path], tmp_path: Path) -> None:
    """A copy uses its own disks, although the copied record names those of the original."""
    (tmp_path / "copy").mkdir()
    copies = [copy_store(path, tmp_path / "copy" / path.name) for path in places]
    for named in (copies[0], copies):
        with blockstore.open(named) as copy:
            copy.bucket("b").put("small", b"other")
            with blockstore.open(places) as store:
                check(store)
    moved = [path.rename(path.with_name(f"moved-{path.name}")) for path in places]
    for read_only in (True, False):
        with blockstore.open(moved, read_only=read_only) as store:
            check(store)
    (tmp_path / "all").mkdir()
    moved = [path.rename(tmp_path / "all" / path.name) for path in moved]
    with blockstore.open(moved[0]) as store:
        check(store)


def test_added_directories_become_disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the process dies after allocating a disk ID or before updating node.json."""
    first, second, third = (tmp_path / name for name in "abc")
    with blockstore.open(first) as store:
        store.create_bucket("alone").put("x", b"1")

    def end(*_: object) -> None:
        raise Corrupt("This process", "it ends here")

    for attribute in ("format_disk", "DiskLocation"):
        with monkeypatch.context() as patched:
            patched.setattr(embedded_add_disk, attribute, end)
            with pytest.raises(Corrupt):
                blockstore.open([first, second])
    for _ in range(2):
        with blockstore.open([first, second, third]) as store:
            assert store.bucket("alone").get("x") == b"1"
            assert store.create_bucket("b", exist_ok=True).policy == "replicated(3,domain=disk)"
            assert [disk for disk, *_ in store.status().nodes[0].disks] == [1, 2, 3]
            for name, value in VALUES.items():
                store.bucket("b").put(name, value)
    shutil.rmtree(second)
    with blockstore.open([first, third], read_only=True) as store:
        for _ in range(20):
            check(store)


def test_disks_of_another_store_are_left_alone(places: list[Path], tmp_path: Path) -> None:
    """The replaced first directory was opened alone, so it now holds a different, empty store."""
    shutil.rmtree(places[0])
    blockstore.open(places[0]).close()
    with pytest.raises(NotAStore, match="different store"):
        blockstore.open(places)
    shutil.rmtree(places[0])
    with blockstore.open(places, accept_empty_disks=True) as store:
        check(store)


def test_replacement_disk_may_have_a_new_path(places: list[Path], tmp_path: Path) -> None:
    shutil.rmtree(places[2])
    named = [*places[:2], tmp_path / "new"]
    with pytest.raises(NotAStore, match="accept_empty_disks=True"):
        blockstore.open(named)
    for options in ({"accept_empty_disks": True}, {}):
        with blockstore.open(named, **options) as store:
            check(store)
    assert (tmp_path / "new" / "disk" / "superblock").exists()
    assert not places[2].exists()


def test_concurrent_processes_replace_the_first_disk_once(places: list[Path]) -> None:
    """Workers start together. One replaces the disk, and none fails."""
    shutil.rmtree(places[0])
    program = (
        "import blockstore, os, sys\n"
        "with blockstore.open(sys.argv[1:], accept_empty_disks=True, timeout=60) as store:\n"
        "    store.bucket('b').put(str(os.getpid()), b'1')"
    )
    workers = [subprocess.Popen([sys.executable, "-c", program, *map(str, places)]) for _ in range(4)]
    assert [worker.wait() for worker in workers] == [0, 0, 0, 0]
    with blockstore.open(places) as store:
        check(store)
        assert {str(worker.pid) for worker in workers} <= {entry.name for entry in store.bucket("b").list()}


def test_directories_may_be_given_in_any_order(places: list[Path]) -> None:
    with blockstore.open(places[::-1]) as store:
        check(store)
    places[0].rename(places[0].with_name("elsewhere"))
    with pytest.raises(NotAStore, match="one disk"):
        blockstore.open(places[1:])
    with pytest.raises(NotAStore, match=r"\b3 directories.* 2 "):
        blockstore.open(places[:2], accept_empty_disks=True)
    assert not places[0].exists()
    with blockstore.open([places[1], places[0], places[2]], accept_empty_disks=True) as store:
        check(store)
    assert (places[0] / "node.json").exists()


def test_stale_first_directory_is_refused(places: list[Path]) -> None:
    """The directory was replaced while its file system was only unmounted."""
    away = places[0].with_name("away")
    places[0].rename(away)
    with blockstore.open(places, accept_empty_disks=True) as store:
        store.bucket("b").put("later", b"2")
    new = places[0].rename(places[0].with_name("new"))
    away.rename(places[0])
    with pytest.raises(NotAStore, match="out of date"):
        blockstore.open(places)
    with blockstore.open([new, *places[1:]]) as store:
        check(store)
        assert store.bucket("b").get("later") == b"2"


def test_rebuilding_the_first_directory_survives_a_power_failure(
    places: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(places[0])
    part = places[0].with_name("part")

    def fail(self: PendingNode, stats: NodeFile) -> None:
        copy_store(places[0], part)
        raise ZeroDivisionError

    with monkeypatch.context() as patched:
        patched.setattr(PendingNode, "finish", fail)
        with pytest.raises(ZeroDivisionError):
            blockstore.open(places, accept_empty_disks=True)
    assert not places[0].exists()
    part.rename(places[0])
    with blockstore.open(places) as store:
        check(store)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_deleting_the_fragments_of_one_disk_loses_no_data(places: list[Path], number: int) -> None:
    for path in (places[number] / "disk" / "fragments").iterdir():
        path.unlink()
    with blockstore.open(places) as store:
        check(store)


@pytest.mark.parametrize("n_opens", [1, 2])
def test_store_without_any_fragment_file_is_refused(tmp_path: Path, n_opens: int) -> None:
    path = tmp_path / "store"
    for _ in range(n_opens):
        with blockstore.open(path) as store:
            store.create_bucket("b", exist_ok=True).put("key", b"value")
    away = (path / "disk-1" / "fragments").rename(tmp_path / "away")
    for read_only in (True, False):
        with pytest.raises(Corrupt, match="fragments/ are missing"):
            blockstore.open(path, read_only=read_only)
    away.rename(path / "disk-1" / "fragments")
    with blockstore.open(path) as store:
        assert store.bucket("b").get("key") == b"value"
