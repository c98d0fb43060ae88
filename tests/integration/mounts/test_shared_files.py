"""One file on several real mounts (invariant 16). `tests/extended` covers the other mount modes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.mounts.fixtures import NUMBERS
from tests.support.mounts.shared_files import SharedFiles
from tests.support.seeds import seeds
from tests.support.waiting import wait_until


def test_mounts_agree_with_a_local_directory(home_mount, store_path, mount, tmp_path) -> None:
    roots = [home_mount.directory, mount(store_path, "home").directory]
    for seed in seeds(4):
        SharedFiles(roots, tmp_path / str(seed), seed).run(100)


@pytest.mark.parametrize("old_kernel", ["", "old kernel"])
def test_cleared_cache_keeps_nested_mounts_and_working_directories(
    store, store_path, mount, old_kernel
) -> None:
    tree = store.create_file_tree(f"nested{next(NUMBERS)}")
    for name in ("work", "work/nested", "first", "second"):
        tree.mkdir(name)
    program, prefix = "tests.integration.mounts.missed_changes", ("env", f"OLD_KERNEL={old_kernel}")
    root = mount(store_path, tree.name, program=program, prefix=prefix).directory
    tree.write("watched", b"")
    with (root / "watched").open("rb") as file:  # the first report clears the cache too
        tree.write("watched", b"1")
        wait_until(lambda: os.fstat(file.fileno()).st_size)
    nested = root / "work/nested"
    subprocess.run(["mount", "-t", "tmpfs", "none", nested], check=True)
    try:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=root / "work") as process:
            for name in ("first", "second"):  # the second round shows that the first one has ended
                assert (root / name).exists()
                tree.rename(name, "gap")
                wait_until(lambda name=name: not (root / name).exists())
            assert os.readlink(f"/proc/{process.pid}/cwd") == str(root / "work")
        assert nested.is_mount()
    finally:
        subprocess.run(["umount", nested], check=False)


def test_writes_of_an_mpi_rank_are_not_buffered(store, here) -> None:
    program = "import os; os.write(os.open('f', os.O_RDWR | os.O_CREAT), input().encode()); print(); input()"
    for content in (b"created", b"overwritten"):
        with subprocess.Popen(
            [sys.executable, "-uISc", program], cwd=here, env={**os.environ, "PMI_RANK": "0"}, bufsize=0,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        ) as rank:  # fmt: skip
            rank.stdin.write(content + b"\n")
            rank.stdout.readline()
            assert store.file_tree("home").read(f"{here.name}/f") == content
            rank.stdin.write(b"\n")


@pytest.mark.parametrize("is_new", [False, True])
def test_buffered_writes_do_not_undo_a_later_chmod(store, here, is_new) -> None:
    tree, name = store.file_tree("home"), f"{here.name}/f"
    if not is_new:
        tree.write(name, b"")
    with (here / "f").open("wb", buffering=0) as file:
        file.write(b"data")
        os.fchmod(file.fileno(), 0o666)
        file.truncate(3)  # stores a new file without its data
        assert tree.stat(name).st_mode & 0o777 == 0o666
        file.write(b"more")
        tree.chmod(name, 0o600)
        with (here / "f").open("rb"):
            wait_until(lambda: os.fstat(file.fileno()).st_mode & 0o777 == 0o600)
    assert (tree.stat(name).st_mode & 0o777, tree.read(name)) == (0o600, b"dat\0more")
