"""Changes to existing files on the copy-on-write disk."""

import errno
import os
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from blockstore.errors import BlockStoreError
from blockstore.runtime.disk.copy_on_write import PAGE_BYTES, open_copy_on_write_disk
from blockstore.runtime.interfaces import FileWrite


def read(file, start, end):
    file.read(start, into := memoryview(bytearray(end - start)))
    return bytes(into)


@pytest.mark.parametrize("seed", range(20))
async def test_reads_combine_writes_with_the_original(tmp_path, seed):
    random = Random(seed)
    original = random.randbytes(20 * PAGE_BYTES + seed)
    (tmp_path / "file").write_bytes(original)
    expected = bytearray(original)

    def choose_range(n_pages_max):
        first = random.randrange(22)
        pages = first, first + random.randrange(n_pages_max)
        offsets = (page * PAGE_BYTES + random.choice((-1, 0, 1, 500)) for page in pages)
        return sorted(min(abs(offset), len(expected)) for offset in offsets)

    async with open_copy_on_write_disk(tmp_path, key=None) as disk:
        with closing(disk.open("file")) as earlier:
            for step in range(20):
                with closing(disk.open("file")) as file:
                    if step == 15:
                        expected += bytes(5_000)
                        file.allocate([(0, len(expected))])
                    start, end = choose_range(3)
                    expected[start:end] = data = random.randbytes(end - start)
                    file.write([FileWrite(start, [data[:7], data[7:]])])
                    start, end = choose_range(20)
                    assert read(file, start, end) == read(earlier, start, end) == expected[start:end]
                assert disk.read_file("file") == expected
    assert (tmp_path / "file").read_bytes() == original


async def test_read_error_affects_only_original_pages(tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(b"a" * 2 * PAGE_BYTES)
    monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(errno.EIO, "bad sector")))
    async with open_copy_on_write_disk(tmp_path, key=None) as disk:
        with closing(disk.open("file")) as file:
            file.write([FileWrite(0, [b"b" * PAGE_BYTES])])
            with pytest.raises(BlockStoreError):
                file.write([FileWrite(PAGE_BYTES - 1, [b"cc"])])
            assert read(file, 0, PAGE_BYTES) == b"b" * PAGE_BYTES
            assert not file.read_now(PAGE_BYTES, memoryview(bytearray(1)))
            with pytest.raises(BlockStoreError):
                read(file, 0, PAGE_BYTES + 1)
