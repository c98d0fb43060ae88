"""The store works on Python builds that lack newer Linux calls, such as conda-forge's."""

import errno
import os
import random

import pytest

import blockstore
from blockstore import config, portability
from blockstore.chunk import striping
from blockstore.ids import KiB, MiB


def test_a_reopened_store_is_readable_without_nonblocking_reads(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.setattr(portability, "_preadv2", None)
    values = {str(size): random.Random(size).randbytes(size) for size in (10, 100 * KiB, 2 * MiB)}
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("data")
        for key, value in values.items():
            bucket.put(key, value)
    for read_only in (False, True):
        with blockstore.open(tmp_path / "store", read_only=read_only) as store:
            assert {key: store.bucket("data").get(key) for key in values} == values


def test_the_c_library_reads_cached_data_if_python_cannot(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    into, far = bytearray(b"........"), 5 << 30
    with open(tmp_path / "sparse", "w+b", buffering=0) as file:
        os.pwrite(fd := file.fileno(), b"cached", far)
        assert portability.read_cached(fd, memoryview(into)[1:4], far + 1) == 3
        assert into == b".ach...."
        assert portability.read_cached(fd, into, far) == 6
        assert portability.read_cached(fd, bytearray(), far) == 0
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        portability.read_cached(-1, into, 0)
    del into[:]  # This would fail if the buffer were still exported.


def test_a_read_of_more_uncached_ranges_than_a_disk_queues_succeeds(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.setattr(portability, "_preadv2", None)
    monkeypatch.setattr(striping, "APPEND_BYTES_MAX", 200)
    value = random.Random(1).randbytes(200 * 3 * config.DISK_QUEUED_READS_MAX)
    with blockstore.open(tmp_path / "store") as store:
        store.create_bucket("data").put("many extents", value)
    with blockstore.open(tmp_path / "store") as store:
        assert store.bucket("data").get("many extents", timeout=20) == value
