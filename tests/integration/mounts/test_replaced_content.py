"""A reader on a mount never continues a file with the content that replaced it (invariant 26)."""

import errno
import fcntl
import mmap
import os

import pytest

from blockstore.ids import KiB, MiB
from tests.support.waiting import wait_until

SIZES = [100, 300 * KiB, 3 * MiB]
needs_direct_mappings = pytest.mark.skipif(
    tuple(map(int, os.uname().release.split(".")[:2])) < (6, 6),
    reason="before Linux 6.6, a new handle fills the page cache",
)


@pytest.fixture
def tree(store):
    return store.file_tree("home")


@pytest.fixture
def path(here):
    return here / "f"


def replace(tree, path, content):
    tree.write(f"/{path.parent.name}/f", content)


def raises_stale():
    return pytest.raises(OSError, match=f"Errno {errno.ESTALE}")


def read_half(tree, path, size):
    replace(tree, path, b"o" * size)
    descriptor = os.open(path, os.O_RDONLY)
    assert os.read(descriptor, size // 2) == b"o" * (size // 2)
    return descriptor


@needs_direct_mappings
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("factor", [0.25, 1, 2], ids=["shorter", "equal", "longer"])
def test_reader_fails_after_another_process_has_read_the_new_content(tree, path, size, factor):
    descriptor, new = read_half(tree, path, size), b"n" * int(size * factor)
    replace(tree, path, new)
    assert path.read_bytes() == new
    with raises_stale():
        os.read(descriptor, 10)
    assert os.fstat(descriptor).st_size == len(new)
    os.close(descriptor)
    assert path.read_bytes() == new


@pytest.mark.parametrize("size", SIZES)
def test_reader_fails_without_another_reader(tree, path, size):
    descriptor = read_half(tree, path, size)
    replace(tree, path, b"n" * (size + 1))
    wait_until(lambda: path.stat().st_size == size + 1)
    data = b""
    with raises_stale():
        while part := os.read(descriptor, 64 * KiB):
            data += part
    assert b"n" not in data
    os.close(descriptor)


@pytest.mark.parametrize("size", SIZES)
def test_mapping_of_the_new_content_fails_the_last_read_and_the_close(tree, path, size):
    descriptor = read_half(tree, path, size)
    replace(tree, path, b"n" * size)
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        assert set(mapping[:]) == set(b"n")
        with raises_stale():
            os.read(descriptor, size)
        with raises_stale():
            os.close(descriptor)


@needs_direct_mappings
@pytest.mark.parametrize("size", SIZES)
def test_reader_that_has_finished_closes_without_an_error(tree, path, size):
    replace(tree, path, b"o" * size)
    with path.open("rb") as file:
        assert set(file.read()) == set(b"o")
        replace(tree, path, b"new")
        assert path.read_bytes() == b"new"


def test_lock_lets_a_reader_start_again(tree, path):
    descriptor = read_half(tree, path, 100)
    replace(tree, path, b"new")
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    assert os.pread(descriptor, 100, 0) == b"new"
    os.close(descriptor)
