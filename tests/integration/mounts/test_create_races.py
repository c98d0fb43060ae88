"""`open` with `O_CREAT` when another client creates the name after the kernel's lookup."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mounts.exported import errno_of
from tests.support.mounts.fixtures import NUMBERS, MountProcess


@pytest.fixture
def raced(store, store_path, tmp_path) -> Iterator[tuple]:
    """A tree with the file `raced`, and that file's path in a mount whose lookups miss it."""
    tree = store.create_file_tree(f"raced{next(NUMBERS)}")
    tree.write("raced", b"theirs")
    mounted = MountProcess(store_path, tree.name, tmp_path, program="tests.integration.mounts.outrun_lookups")
    yield tree, Path(tmp_path, "raced")
    assert mounted.end() == 0


def test_create_opens_the_file_of_the_client_that_was_first(raced) -> None:
    tree, path = raced
    with path.open("a+b", buffering=0) as file:
        assert os.pread(file.fileno(), 100, 0) == b"theirs"
        file.write(b" and ours")
    assert tree.read("raced") == b"theirs and ours"
    assert errno_of(os.open, path, os.O_RDWR | os.O_CREAT | os.O_EXCL) == errno.EEXIST


def test_create_leaves_a_file_that_the_mode_protects_to_the_kernel(raced) -> None:
    tree, path = raced
    tree.chmod("raced", 0o444)
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT))
    assert errno_of(os.open, path, os.O_RDWR | os.O_CREAT) == errno.ESTALE
