"""Direct I/O writes the same bytes regardless of file system support."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Sequence
from pathlib import Path
from random import Random

import pytest
import trio

from blockstore.errors import BlockStoreError, DiskFailed
from blockstore.ids import KiB, MiB
from blockstore.runtime.disk import direct_io
from blockstore.runtime.disk.buffer_address import address_of
from blockstore.runtime.disk.direct_io import (
    COPY_BYTES,
    DirectIo,
    DirectIoAlignment,
    query_alignment,
    slice_buffers,
)
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore.runtime.interfaces import Buffer, FileWrite
from tests.support.descriptors import list_descriptors
from tests.support.waiting import LIMIT_SECONDS


def test_cut_spans_buffer_boundaries() -> None:
    buffers: list[Buffer] = [b"abc", bytearray(b"defg"), memoryview(b"hi")]
    expected = b"abcdefghi"
    for start in range(10):
        for end in range(start, 10):
            assert b"".join(slice_buffers(buffers, start, end)) == expected[start:end]


@pytest.mark.parametrize("n_bytes", [512 * KiB, 3 * COPY_BYTES, 2 * COPY_BYTES + 5_000])
def test_unaligned_memory_is_copied(n_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some disks reject buffers that are not aligned to 512 bytes."""
    path = tmp_path / "file"
    path.write_bytes(bytes(4 * MiB))
    data = Random(1).randbytes(n_bytes)
    pwritev = os.pwritev

    def strict(fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        if len(buffers) > 1:
            raise OSError(errno.EINVAL, "Invalid argument")
        return pwritev(fd, buffers, offset)

    monkeypatch.setattr(os, "pwritev", strict)
    direct = DirectIo()
    fd = direct.open(str(path))
    assert fd is not None
    n_written = direct.write(fd, 8 * KiB, [data[:7], data[7:]])
    os.close(fd)
    assert n_written == n_bytes // 4096 * 4096
    assert path.read_bytes()[8 * KiB :][:n_written] == data[:n_written]


def test_unsupported_file_system_is_probed_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str, flags: int) -> int:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "open", refuse)
    direct = DirectIo()
    assert direct.should_use(MiB)
    assert direct.open(str(tmp_path / "file")) is None
    assert not direct.should_use(MiB)


def test_alignment_checks_address_and_length() -> None:
    with mmap.mmap(-1, 8 * KiB) as pages:
        view = memoryview(pages)
        assert address_of(view[512:]) - address_of(pages) == 512
        strict = DirectIoAlignment(memory=512, offset=4 * KiB)
        assert strict.fits([view[: 4 * KiB], view[512 : 512 + 4 * KiB]])
        assert not strict.fits([view[: 4 * KiB], view[1 : 1 + 4 * KiB]])
        assert not strict.fits([view[:512]])
        view.release()


def test_kernel_alignment_is_a_power_of_two(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    fd = os.open(tmp_path / "file", os.O_RDWR)
    alignment = query_alignment(fd)
    os.close(fd)
    for unit in (alignment.memory, alignment.offset) if alignment else ():
        assert unit > 0
        assert unit & (unit - 1) == 0


@pytest.mark.parametrize(
    "said", [None, DirectIoAlignment(2 * mmap.PAGESIZE), DirectIoAlignment(offset=2 * COPY_BYTES)]
)
def test_excessive_alignment_falls_back_to_page_cache(
    said: DirectIoAlignment | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_io, "query_alignment", lambda fd: said)
    (tmp_path / "file").write_bytes(b"")
    before = list_descriptors()
    direct = DirectIo()
    assert direct.open(str(tmp_path / "file")) is None
    assert not direct.should_use(MiB)
    assert list_descriptors() <= before


async def _write(path: Path, offset: int, buffers: Sequence[Buffer]) -> list[BlockStoreError | None]:
    """Write to a disk in `path` and return the outcomes. On success, verify the bytes."""
    outcomes = list[BlockStoreError | None]()
    done = trio.Event()

    def on_done(error: BlockStoreError | None) -> None:
        outcomes.append(error)
        done.set()

    async with open_real_disk(path, key=None) as disk:
        file = disk.open("file", 4 * MiB)
        file.submit((FileWrite(offset, buffers),), on_done)
        with trio.fail_after(LIMIT_SECONDS):
            await done.wait()
        if outcomes == [None]:
            expected = b"".join(buffers)
            actual = bytearray(len(expected))
            file.read(offset, memoryview(actual))
            assert actual == expected
            file._read_stored(offset, memoryview(actual))
            assert actual == expected
        file.close()
    return outcomes


async def test_unaligned_buffers_never_reach_direct_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even a rejected write counts against the container's I/O limit."""
    refused = list[OSError]()
    pwritev = os.pwritev

    def watched(fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        try:
            if fd in direct_fds and any(address_of(buffer) % 512 for buffer in buffers):
                raise OSError(errno.EINVAL, "Invalid argument")  # whatever this file system would say
            return pwritev(fd, buffers, offset)
        except OSError as error:
            refused.append(error)
            raise

    direct_fds = set[int]()
    really = DirectIo.open

    def opened(self: DirectIo, path: str) -> int | None:
        fd = really(self, path)
        direct_fds.update(() if fd is None else (fd,))
        return fd

    monkeypatch.setattr(os, "pwritev", watched)
    monkeypatch.setattr(DirectIo, "open", opened)
    records, values = Random(2).randbytes(5_001), Random(3).randbytes(2 * MiB)
    assert await _write(tmp_path, 12_345, [records, values]) == [None]
    assert not refused


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOMEM, errno.EPERM, errno.ENOTBLK, errno.EOPNOTSUPP])
async def test_rejected_direct_write_falls_back_to_page_cache(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fallback also works after a partial write."""
    n_asked = 0
    pwritev, preadv = os.pwritev, os.preadv

    def is_direct(fd: int) -> bool:
        return bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT)

    def write(fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        nonlocal n_asked
        if is_direct(fd):
            n_asked += 1
            if n_asked > 1:
                raise OSError(number, os.strerror(number))
        return pwritev(fd, buffers, offset)

    def read(fd: int, buffers: Sequence[bytearray], offset: int, flags: int = 0) -> int:
        if is_direct(fd):
            raise OSError(number, os.strerror(number))
        return preadv(fd, buffers, offset, flags)

    monkeypatch.setattr(os, "pwritev", write)
    monkeypatch.setattr(os, "preadv", read)
    odd = memoryview(Random(4).randbytes(3 * MiB + 1))[1:]  # so it is copied, and written in parts
    assert await _write(tmp_path, 4 * KiB, [odd]) == [None]
    assert n_asked == 2


async def test_direct_write_io_error_fails_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwritev = os.pwritev

    def write(fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
            raise OSError(errno.EIO, "Input/output error")
        return pwritev(fd, buffers, offset)

    monkeypatch.setattr(os, "pwritev", write)
    (outcome,) = await _write(tmp_path, 4 * KiB, [bytes(MiB)])
    assert isinstance(outcome, DiskFailed)
