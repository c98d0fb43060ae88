"""New files in a restored tree never get the inode numbers of restored files."""

from __future__ import annotations

import pytest

import blockstore
from blockstore.ids import MiB
from tests.support.backup.own_store import repository, run_released, run_released_python, select_store, store
from tests.support.command_line import command

__all__ = ["command", "repository", "select_store", "store"]

N_FILES = 12

WRITE_FILES = """
import sys, blockstore
with blockstore.open(sys.argv[1]) as store:
    store.create_file_tree("home", exist_ok=True)
    for path in sys.argv[2:]:
        store.file_tree("home").write(path, bytes(1 << 20) + path.encode())
        if path.startswith("/old"):
            store.file_tree("home").chmod(path, 0o600)
"""


def content_of(path):
    return bytes(MiB) + path.encode()


def paths(prefix, count=N_FILES):
    return [f"/{prefix}-{index}" for index in range(count)]


def write_files(store, names):
    """Write each file through a new handle, which claims a range of numbers like a new program."""
    for path in names:
        store.file_tree("home").write(path, content_of(path))
        if path.startswith("/old"):  # with different strides, old and new sequences are bound to meet
            store.file_tree("home").chmod(path, 0o600)


def damaged_files(store):
    tree = store.file_tree("home")
    return [name for name in tree.listdir("/") if tree.read(f"/{name}") != content_of(f"/{name}")]


def back_up_tree(command, store, repository):
    """Back up a tree whose numbers are far ahead of those of a new volume, and delete it."""
    tree = store.create_file_tree("home")
    for _ in range(2 * N_FILES):
        tree.chmod("/", 0o755)
    write_files(store, paths("old"))
    command("backup", "run", repository)
    command("fs", "delete", "home", "--yes")


def assert_new_files_are_safe(store):
    write_files(store, paths("new", 4 * N_FILES))
    assert damaged_files(store) == []
    assert store.file_tree("home").check() == ([], 0)


def test_new_files_do_not_damage_a_rebuilt_tree(command, store, repository):
    back_up_tree(command, store, repository)
    command("backup", "rebuild", repository, "--yes")
    assert_new_files_are_safe(store)


def test_new_files_do_not_damage_a_tree_restored_over_another_after_a_restart(command, repository, tmp_path):
    with blockstore.open(tmp_path / "store") as store:
        back_up_tree(command, store, repository)
        store.create_file_tree("home").write("/other", b"1")
        command("backup", "restore", repository, "home:", "home:", "--yes")
    with blockstore.open(tmp_path / "store") as store:
        assert_new_files_are_safe(store)


def test_a_released_client_does_not_damage_a_restored_tree(command, store, repository, tmp_path):
    back_up_tree(command, store, repository)
    command("backup", "rebuild", repository, "--yes")
    run_released_python("-c", WRITE_FILES, tmp_path / "store", *paths("new", 4 * N_FILES))
    assert damaged_files(store) == []


@pytest.fixture
def restored_by_release(command, repository, tmp_path):
    """Return a store in which commit 5685fc84 has rebuilt a tree that it wrote."""
    run_released_python("-c", WRITE_FILES, tmp_path / "lost", *paths("old", 2 * N_FILES))
    run_released("--store", tmp_path / "lost", "backup", "run", repository)
    run_released("backup", "rebuild", repository, "--yes")
    return tmp_path / "store"


def test_a_tree_that_a_release_restored_becomes_safe(restored_by_release):
    with blockstore.open(restored_by_release) as store:
        assert_new_files_are_safe(store)


def test_a_released_command_restores_a_new_backup_safely(command, store, repository):
    back_up_tree(command, store, repository)
    run_released("backup", "rebuild", repository, "--yes")
    assert_new_files_are_safe(store)


def test_check_reports_and_separates_files_that_share_an_inode(command, restored_by_release):
    run_released_python("-c", WRITE_FILES, restored_by_release, *paths("new", N_FILES))
    with blockstore.open(restored_by_release) as store:
        damaged = damaged_files(store)
        assert damaged, "the release reuses numbers"
        problems = " ".join(command("fs", "check", "home", "--json", code=74).json()["problems"])
        assert all(f"/{name}," in problems or f"/{name}." in problems for name in damaged)

        tree = store.file_tree("home")
        before = {name: tree.read(f"/{name}") for name in tree.listdir("/")}
        command("fs", "check", "home", "--repair", "--offline")
        assert tree.check() == ([], 0)
        for name in paths("new", N_FILES):
            tree.unlink(name)
        assert all(tree.read(f"/{name}") == before[name] for name in tree.listdir("/"))
