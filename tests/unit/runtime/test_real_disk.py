"""Every completed operation on a real disk would survive a power failure.

The tests intercept system calls: written files and changed directories are dirty until synced. A file that is
renamed while dirty may be empty under its new name.
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from blockstore.errors import FileRefused
from blockstore.ids import KiB
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.disk.real_disk import RealDisk, open_real_disk
from blockstore.runtime.interfaces import Buffer, DiskFile, FileWrite


class Kernel:
    """A tracker of unsynced inodes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.dirty: set[int] = set()
        self.named_before_synced: list[str] = []
        pwritev, fallocate, rename, unlink = os.pwritev, os.posix_fallocate, os.rename, os.unlink
        fchown = os.fchown

        def write(fd: int, buffers: Sequence[Buffer], offset: int) -> int:
            self.dirty.add(os.fstat(fd).st_ino)
            return pwritev(fd, buffers, offset)

        def allocate(fd: int, offset: int, length: int) -> None:
            self.dirty.add(os.fstat(fd).st_ino)
            fallocate(fd, offset, length)

        def sync(really: Callable[[int], None]) -> Callable[[int], None]:
            def synced(fd: int) -> None:
                inode = os.fstat(fd).st_ino
                really(fd)
                self.dirty.discard(inode)

            return synced

        def name(old: Path, new: Path) -> None:
            if old.stat().st_ino in self.dirty:
                self.named_before_synced.append(new.name)
            rename(old, new)
            self.dirty.add(new.parent.stat().st_ino)

        def remove(path: Path) -> None:
            unlink(path)
            self.dirty.add(path.parent.stat().st_ino)

        def give(fd: int, user: int, group: int) -> None:
            fchown(fd, user, group)
            self.dirty.add(os.fstat(fd).st_ino)

        monkeypatch.setattr(os, "fchown", give)
        monkeypatch.setattr(os, "pwritev", write)
        monkeypatch.setattr(os, "posix_fallocate", allocate)
        monkeypatch.setattr(os, "fdatasync", sync(os.fdatasync))
        monkeypatch.setattr(os, "fsync", sync(os.fsync))
        monkeypatch.setattr(os, "rename", name)
        monkeypatch.setattr(os, "unlink", remove)

    @contextmanager
    def everything_kept(self) -> Generator[None]:
        """At the end of the block a power failure would lose nothing."""
        yield
        assert not self.dirty
        assert not self.named_before_synced


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[RealDisk]:
    async with open_real_disk(tmp_path, key=None) as disk:
        yield disk


@pytest.fixture
def file(disk: RealDisk) -> Iterator[DiskFile]:
    file = disk.open("folder/file", 64 * KiB)
    yield file
    file.close()


@pytest.fixture
def kernel(disk: RealDisk) -> Iterator[Kernel]:
    """Start tracking after the disk is open, because its lock file need not be durable."""
    with pytest.MonkeyPatch.context() as monkeypatch:  # undone before pytest removes the disk's directory
        yield Kernel(monkeypatch)


async def test_submitted_write_is_durable_on_completion(file: DiskFile, kernel: Kernel) -> None:
    lost: list[set[int]] = []
    done = trio.Event()

    def on_done(error: object) -> None:
        assert error is None
        lost.append(set(kernel.dirty))
        done.set()

    with kernel.everything_kept():
        file.submit([FileWrite(0, [b"header"]), FileWrite(8 * KiB, [b"data"])], on_done)
        await done.wait()
    assert lost == [set()]


async def test_synchronous_write_is_durable(file: DiskFile, kernel: Kernel) -> None:
    with kernel.everything_kept():
        file.write([FileWrite(0, [b"header"])])


async def test_created_file_is_durable(disk: RealDisk, kernel: Kernel) -> None:
    with kernel.everything_kept():
        disk.open("other/file", 64 * KiB).close()


async def test_replaced_file_is_synced_before_rename(disk: RealDisk, kernel: Kernel) -> None:
    with kernel.everything_kept():
        disk.replace_file("superblock", b"of this disk")
        disk.replace_file("superblock", b"of this disk, again")


async def test_a_file_that_may_not_be_read_is_neither_damaged_nor_missing(
    disk: RealDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.replace_file("vote", b"what was promised")

    def refuse(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied", os.fspath(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(FileRefused, match=f"{disk.path}/vote.*Permission denied"):
        read_redundant_file(disk, "vote")


async def test_removal_is_durable(disk: RealDisk, file: DiskFile, kernel: Kernel) -> None:
    with kernel.everything_kept():
        disk.remove(file.name)


async def test_tracker_detects_unsynced_changes(disk: RealDisk, file: DiskFile, kernel: Kernel) -> None:
    fd = os.open(Path(disk.path) / file.name, os.O_RDWR)
    os.pwritev(fd, [b"never synced"], 0)
    assert kernel.dirty == {os.fstat(fd).st_ino}
    os.rename(Path(disk.path) / file.name, Path(disk.path) / "folder/renamed")
    assert kernel.named_before_synced == ["renamed"]
    os.close(fd)
