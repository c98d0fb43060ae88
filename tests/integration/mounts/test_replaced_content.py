"""A reader on a mount never continues a file with the content that replaced it (invariant 26)."""

import errno
import fcntl
import mmap
import os
from contextlib import suppress

import pytest

from blockstore.ids import KiB, MiB
from tests.support.waiting import wait_until

SIZES = [100, 300 * KiB, 3 * MiB]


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


def read_half(tree, path, size, flags=os.O_RDONLY):
    replace(tree, path, b"o" * size)
    descriptor = os.open(path, flags)
    assert os.read(descriptor, size // 2) == b"o" * (size // 2)
    return descriptor


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("factor", [0.25, 1, 2], ids=["shorter", "equal", "longer"])
@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR], ids=["read-only", "writable"])
def test_reader_fails_after_another_process_has_read_the_new_content(tree, path, size, factor, flags):
    descriptor, new = read_half(tree, path, size, flags), b"n" * int(size * factor)
    replace(tree, path, new)
    assert path.read_bytes() == new
    with raises_stale():
        os.read(descriptor, 10)
    assert path.stat().st_size == len(new)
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
def test_mapping_of_the_new_content_does_not_reach_a_reader(tree, path, size):
    descriptor = read_half(tree, path, size)
    replace(tree, path, b"n" * size)
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        assert set(mapping[:]) == set(b"n")
        with raises_stale():
            os.read(descriptor, 10)
        assert os.path.sameopenfile(descriptor, file.fileno())
        assert [entry.inode() for entry in os.scandir(path.parent)] == [os.fstat(descriptor).st_ino]
    os.close(descriptor)


@pytest.mark.parametrize("size", SIZES)
def test_restarted_reader_cannot_cache_new_pages_for_an_outdated_one(tree, path, size):
    descriptor = read_half(tree, path, size)
    restarted = os.open(path, os.O_RDONLY)
    replace(tree, path, b"n" * size)
    os.fsync(restarted)
    for reader in (restarted, descriptor):
        with raises_stale():
            os.pread(reader, 10, size // 2)
    os.close(descriptor)
    wait_until(lambda: can_read(restarted))  # `close` does not wait for the release
    assert os.pread(restarted, size, 0) == b"n" * size
    os.close(restarted)


@pytest.mark.parametrize("size", SIZES)
def test_sendfile_does_not_end_at_the_new_size(tree, path, size, tmp_path):
    descriptor = read_half(tree, path, size)
    replace(tree, path, b"new")
    assert path.read_bytes() == b"new"
    with suppress(OSError):
        os.fstat(descriptor)
    with (tmp_path / "copy").open("wb") as copy, pytest.raises(OSError, match=r"Stale|Input/output"):
        os.sendfile(copy.fileno(), descriptor, None, size)
    os.close(descriptor)


def can_read(descriptor):
    try:
        return bool(os.pread(descriptor, 1, 0))
    except OSError:
        return False


@pytest.mark.parametrize("size", SIZES)
def test_each_version_has_its_own_readers(tree, path, size):
    readers = []
    for letter in b"abcd":
        replace(tree, path, bytes([letter]) * size)
        readers.append(os.open(path, os.O_RDONLY))
        assert os.read(readers[-1], size) == bytes([letter]) * size
    for descriptor in readers[:-1]:
        with raises_stale():
            os.pread(descriptor, 10, 0)
    for descriptor in readers:
        os.close(descriptor)
    assert path.read_bytes() == b"d" * size


@pytest.mark.parametrize("size", SIZES)
def test_descriptors_of_both_versions_share_locks_and_writes(tree, path, size):
    older = read_half(tree, path, size, os.O_RDWR)
    replace(tree, path, b"n" * size)
    newer = os.open(path, os.O_RDWR)
    expected = b"nnnn"
    for turn, (descriptor, other) in enumerate([(older, newer), (newer, older)] * 3):
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert os.pread(descriptor, 4, 0) == expected
        expected = b"%04d" % turn
        os.pwrite(descriptor, expected, 0)
        os.fsync(descriptor)  # The mount then takes the writer's pages for current.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(older)
    os.close(newer)
    assert path.read_bytes() == expected + b"n" * (size - 4)


def test_appender_continues_after_a_replacement(tree, path):
    reader = read_half(tree, path, 100)
    with path.open("ab", buffering=0) as log:
        replace(tree, path, b"first\n")
        assert path.read_bytes() == b"first\n"
        log.write(b"second\n")
        assert path.read_bytes() == b"first\nsecond\n"
    os.close(reader)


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


def test_mount_that_is_alone_keeps_its_locks_and_writes(store, store_path, mount):
    tree = store.create_file_tree("alone")
    tree.write("/f", b"A" * 8192)
    path = mount(store_path, tree.name, "--alone").directory / "f"
    older, reader = os.open(path, os.O_RDWR), os.open(path, os.O_RDONLY)
    fcntl.flock(older, fcntl.LOCK_EX)
    tree.write("/f", b"B" * 4096)
    wait_until(lambda: path.read_bytes() == b"B" * 4096)
    with path.open("rb") as newer, pytest.raises(BlockingIOError):
        fcntl.flock(newer, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with raises_stale():
        os.read(reader, 10)
    with raises_stale():
        os.close(reader)
    os.pwrite(older, b"xxxx", 0)
    os.fsync(older)
    os.close(older)
    assert path.read_bytes() == tree.read("/f") == b"xxxx" + b"B" * 4092
