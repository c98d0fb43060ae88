"""What the kernel's NFS server sees of other clients' changes. A thread with its name plays its part."""

from __future__ import annotations

import ctypes
import errno
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import blockstore
from tests.support.mounts.exported import HeldMount, errno_of
from tests.support.mounts.fixtures import NUMBERS
from tests.support.waiting import wait_until

PR_SET_NAME = 15
CLOCK_MONOTONIC_COARSE = 6


@pytest.fixture
def tree(store: blockstore.Store) -> blockstore.FileTree:
    tree = store.create_file_tree(f"nfs{next(NUMBERS)}")
    tree.write("/file", b"old")
    return tree


@pytest.fixture
def held(namespace: None, tree: blockstore.FileTree, store_path: str, tmp_path: Path) -> Iterator[HeldMount]:
    mounted = HeldMount(store_path, tree.name, tmp_path)
    yield mounted
    mounted.close()


@pytest.fixture
def as_nfsd() -> Iterator[Callable[..., Any]]:
    with ThreadPoolExecutor(1, initializer=lambda: ctypes.CDLL(None).prctl(PR_SET_NAME, b"nfsd")) as pool:
        yield lambda call, *arguments: pool.submit(call, *arguments).result()


def overwrite(tree: blockstore.FileTree, data: bytes) -> None:
    with tree.open("/file", "r+b") as file:
        file.write(data)


def test_attributes_are_current_and_replace_cached_pages(tree, held, as_nfsd) -> None:
    held.start("unwatched")
    with open(held.path / "file", "rb", buffering=0) as file:
        before = os.fstat(file.fileno())
        assert os.pread(file.fileno(), 3, 0) == b"old"
        overwrite(tree, b"new")
        assert os.fstat(file.fileno()).st_ctime_ns == before.st_ctime_ns, "Other callers use the cache."
        assert as_nfsd(os.fstat, file.fileno()).st_ctime_ns != before.st_ctime_ns
        assert as_nfsd(os.pread, file.fileno(), 3, 0) == b"new"


def test_attributes_of_a_directory_are_current(tree, held, as_nfsd) -> None:
    held.start("unwatched")
    before = as_nfsd(os.stat, held.path)
    tree.rename("/file", "/renamed")
    # The kernel caches the attributes of a file that is not open through the next tick of its clock.
    expiry = time.clock_gettime(CLOCK_MONOTONIC_COARSE) + 2.5 * time.clock_getres(CLOCK_MONOTONIC_COARSE)
    wait_until(lambda: time.clock_gettime(CLOCK_MONOTONIC_COARSE) > expiry)
    assert as_nfsd(os.stat, held.path).st_ctime_ns != before.st_ctime_ns


def test_deleted_file_has_no_links_and_refuses_data_access(tree, held, as_nfsd) -> None:
    held.start("unwatched")
    with open(held.path / "file", "r+b", buffering=0) as file:
        assert file.read() == b"old"
        tree.write("/new", b"new")
        tree.rename("/new", "/file")
        assert as_nfsd(os.fstat, file.fileno()).st_nlink == 0
        assert as_nfsd(errno_of, os.pread, file.fileno(), 3, 0) == errno.ESTALE
        assert as_nfsd(errno_of, os.pwrite, file.fileno(), b"bad", 0) == errno.ESTALE
    assert tree.read("/file") == b"new"


def test_file_that_was_unlinked_here_stays_usable(held, as_nfsd) -> None:
    held.start()
    with open(held.path / "file", "r+b", buffering=0) as file:
        (held.path / "file").unlink()
        assert as_nfsd(os.fstat, file.fileno()).st_nlink == 0
        as_nfsd(os.pwrite, file.fileno(), b"n", 0)
        assert as_nfsd(os.pread, file.fileno(), 3, 0) == b"nld"


@pytest.mark.parametrize("n_bytes", [10_000, 2 << 20])
@pytest.mark.parametrize("has_other_writer", [False, True])
def test_flush_changes_the_times_only_if_it_merges_other_writes(
    tree, held, n_bytes: int, has_other_writer: bool
) -> None:
    """An NFS client that has seen the times of its own write would otherwise keep its old pages."""
    tree.write("/file", b"o" * n_bytes)
    held.start("unwatched")
    with open(held.path / "file", "r+b", buffering=0) as file:
        assert file.read(3) == b"ooo"
        os.pwrite(file.fileno(), b"ours", 8_192)
        buffered = os.fstat(file.fileno())
        if has_other_writer:
            overwrite(tree, b"new")
    with open(held.path / "file", "rb") as file:
        assert (os.fstat(file.fileno()).st_ctime_ns != buffered.st_ctime_ns) == has_other_writer
        content = file.read()
    assert (content[:3], content[8_192:8_196]) == (b"new" if has_other_writer else b"ooo", b"ours")
