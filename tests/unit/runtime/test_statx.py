"""An open file knows that it was deleted, without reading its timestamps where the kernel allows that."""

import os

import pytest

from blockstore.runtime.disk import statx
from blockstore.runtime.disk.real_disk import open_real_disk

STATX_TIMESTAMPS = 0x20 | 0x40 | 0x80


async def check_detects_deletion(folder):
    async with open_real_disk(folder) as disk:
        (folder / "file").touch()
        file = disk.open("file")
        try:
            assert not file.is_deleted
            os.link(folder / "file", folder / "link")
            (folder / "file").unlink()
            assert not file.is_deleted
            (folder / "link").unlink()
            assert file.is_deleted
        finally:
            file.close()


async def test_check_for_deletion_reads_no_timestamps(tmp_path, monkeypatch):
    """Reading them before each append costs a disk write per sync."""
    masks, real_statx = [], statx._statx

    def record(fd, path, flags, mask, result):
        masks.append(mask)
        return real_statx(fd, path, flags, mask, result)

    async with open_real_disk(tmp_path) as disk:
        file = disk.open("file", 4096)
        with monkeypatch.context() as patch:
            patch.setattr(statx, "_statx", record)
            patch.setattr(os, "fstat", lambda fd: pytest.fail("fstat reads the timestamps"))
            is_deleted = file.is_deleted
        file.close()
    assert not is_deleted
    assert [mask & STATX_TIMESTAMPS for mask in masks] == [0]


@pytest.mark.parametrize(
    "function",
    [statx._statx, None, lambda *_: -1, lambda *_: 0],
    ids=["real", "missing", "refused", "no link count reported"],
)
async def test_deletion_is_detected_with_or_without_statx(tmp_path, monkeypatch, function):
    monkeypatch.setattr(statx, "_statx", function)
    await check_detects_deletion(tmp_path)


def test_invalid_descriptor_raises():
    with pytest.raises(OSError, match="Bad file descriptor"):
        statx.count_links(-1)
