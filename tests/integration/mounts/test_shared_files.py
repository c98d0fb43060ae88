"""One file on several real mounts (invariant 16). `tests/extended` covers the other mount modes."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.support.mounts.fixtures import NUMBERS
from tests.support.mounts.shared_files import SharedFiles
from tests.support.seeds import seeds
from tests.support.waiting import wait_until


def test_mounts_agree_with_a_local_directory(home, place, mount, tmp_path) -> None:
    roots = [home.directory, mount(place, "home").directory]
    for seed in seeds(4):
        SharedFiles(roots, tmp_path / str(seed), seed).run(100)


@pytest.mark.parametrize("old_kernel", ["", "old kernel"])
def test_cleared_cache_keeps_nested_mounts_and_working_directories(store, place, mount, old_kernel) -> None:
    tree = store.create_file_tree(f"nested{next(NUMBERS)}")
    for name in ("work", "work/nested", "first", "second"):
        tree.mkdir(name)
    program, prefix = "tests.integration.mounts.missed_changes", ("env", f"OLD_KERNEL={old_kernel}")
    root = mount(place, tree.name, program=program, prefix=prefix).directory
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
