"""An error from `fstat`, `close` or a cache hint stops neither the event loop nor a disk thread."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from blockstore.errors import BlockStoreError
from blockstore.runtime.disk import presence
from blockstore.runtime.disk.direct_io import DirectIo
from blockstore.runtime.disk.directory_lock import DirectoryLock
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore.runtime.disk.real_file import RealFile
from tests.support.waiting import async_wait_until

EIO = OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.fixture
async def file(tmp_path: Path) -> AsyncIterator[RealFile]:
    (tmp_path / "file").write_bytes(b"data" * 1024)
    async with open_real_disk(tmp_path, key=None) as disk:
        with closing(disk.open("file")) as opened:
            yield opened


async def test_failed_fstat_keeps_last_allocated_size(file: RealFile) -> None:
    n_bytes = file.allocated_bytes()
    with patch.object(os, "fstat", side_effect=EIO):
        assert file.allocated_bytes() == n_bytes


async def test_file_that_cannot_be_identified_is_not_deleted(file: RealFile) -> None:
    with patch.object(os, "fstat", side_effect=EIO), patch.object(presence, "identify", side_effect=EIO):
        assert not file.is_deleted


async def test_stored_read_completes_without_fstat_and_cache_hint(file: RealFile) -> None:
    data, outcomes = bytearray(4), list[BlockStoreError | None]()
    with (
        patch.object(DirectIo, "open", lambda _, path: os.open(path, os.O_RDONLY)),
        patch.object(os, "fstat", side_effect=EIO),
        patch.object(os, "posix_fadvise", side_effect=EIO),
    ):
        file.submit_read_stored(0, memoryview(data), outcomes.append)
        assert await async_wait_until(lambda: outcomes) == [None]
    assert data == b"data"


async def test_failed_close_is_ignored(file: RealFile, tmp_path: Path) -> None:
    (directory := tmp_path / "locked").mkdir()
    lock, close = DirectoryLock.take(directory), os.close

    def close_and_fail(fd: int) -> None:
        close(fd)
        raise EIO

    with patch.object(os, "close", close_and_fail):
        file.close()
        lock.release()
    DirectoryLock.take(directory).release()
