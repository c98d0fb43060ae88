"""An open file knows that it has lost its name, without reading its timestamps where the kernel allows."""

import errno
import os

import pytest

from blockstore.runtime.disk import presence, statx
from blockstore.runtime.disk.real_disk import open_real_disk

STATX_TIMESTAMPS = 0x20 | 0x40 | 0x80


@pytest.fixture
def path(tmp_path):
    (tmp_path / "disk" / "földer").mkdir(parents=True)
    return tmp_path / "disk" / "földer" / "file"


@pytest.fixture
async def file(path):
    async with open_real_disk(path.parents[1], key=None) as disk:
        opened = disk.open("földer/file", 4096)
        assert not opened.is_deleted
        yield opened
        opened.close()


@pytest.fixture(
    params=[statx._statx, None, lambda *_: -1, lambda *_: 0], ids=["real", "missing", "refused", "no inode"]
)
def any_statx(request, monkeypatch):
    monkeypatch.setattr(statx, "_statx", request.param)


async def test_check_reads_no_timestamps(file, monkeypatch):
    """Reading them before each append costs a disk write per sync."""
    masks, real_statx = [], statx._statx

    def record(fd, name, flags, mask, result):
        masks.append(mask)
        return real_statx(fd, name, flags, mask, result)

    with monkeypatch.context() as patch:
        patch.setattr(statx, "_statx", record)
        patch.delattr(os, "stat")
        patch.delattr(os, "fstat")
        is_deleted = file.is_deleted
    assert not is_deleted
    assert [mask & STATX_TIMESTAMPS for mask in masks] == [0]


def test_statx_agrees_with_stat(tmp_path):
    status = tmp_path.stat()
    assert statx.identify(bytes(tmp_path)) == (status.st_dev, status.st_ino)


@pytest.mark.usefixtures("any_statx")
@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize("how", ["deleted", "replaced", "folder moved"])
async def test_lost_name_is_detected(file, path, tmp_path, how, is_linked):
    if is_linked:
        os.link(path, tmp_path / "backup")
        assert not file.is_deleted
    if how == "deleted":
        path.unlink()
    elif how == "replaced":
        (tmp_path / "copy").write_bytes(path.read_bytes())
        (tmp_path / "copy").rename(path)
    else:
        path.parent.rename(tmp_path / "away")
    assert file.is_deleted


@pytest.mark.usefixtures("any_statx")
async def test_file_of_a_missing_disk_is_not_deleted(file, path, tmp_path):
    away = path.parents[1].rename(tmp_path / "away")
    assert not file.is_deleted
    (away / "földer" / "file").unlink()
    assert file.is_deleted


async def test_failed_lookup_is_no_deletion(file, monkeypatch):
    def identify(target):
        if isinstance(target, bytes):
            raise OSError(errno.EIO, "Input/output error")
        return statx.identify(target)

    monkeypatch.setattr(presence, "identify", identify)
    assert not file.is_deleted
