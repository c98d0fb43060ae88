"""The event loop does not read from a congested disk, and cached data does not wait for that disk."""

import os
import threading
from contextlib import closing

import pytest

from blockstore.runtime.disk import cached_reads, real_file
from blockstore.runtime.disk.real_disk import N_READERS, open_real_disk
from tests.support.waiting import async_wait_until


@pytest.fixture
async def file(tmp_path, monkeypatch):
    """A file whose first four bytes are cached, on a disk whose reads all count as slow."""

    def read_cached(fd, into, offset):
        if offset:
            raise BlockingIOError
        return os.preadv(fd, (into,), offset)

    monkeypatch.setattr(real_file, "read_cached", read_cached)
    monkeypatch.setattr(real_file, "SLOW_READ_SECONDS", -1)
    monkeypatch.setattr(cached_reads, "CONGESTED_SECONDS", 3600)
    (tmp_path / "file").write_bytes(b"warmcold")
    async with open_real_disk(tmp_path, key=None) as disk:
        with closing(disk.open("file")) as opened:
            yield opened


def submit(file, offset):
    data, outcomes = bytearray(4), []
    file.submit_read(offset, memoryview(data), lambda error: outcomes.append(error or bytes(data)))
    return lambda: outcomes


@pytest.mark.parametrize(("congested_seconds", "is_inline"), [(3600, False), (0, True)])
async def test_slow_read_suspends_reads_in_the_event_loop(file, monkeypatch, congested_seconds, is_inline):
    monkeypatch.setattr(cached_reads, "CONGESTED_SECONDS", congested_seconds)
    assert file.read_now(0, memoryview(bytearray(4)))
    await async_wait_until(submit(file, 4))
    assert file.read_now(0, memoryview(bytearray(4))) == is_inline


async def test_cached_read_overtakes_slow_reads(file, monkeypatch):
    await async_wait_until(submit(file, 4))
    released, read = threading.Event(), type(file).read
    monkeypatch.setattr(type(file), "read", lambda *arguments: released.wait() and read(*arguments))
    try:
        cold = [submit(file, 4) for _ in range(N_READERS + 1)]
        assert await async_wait_until(submit(file, 0)) == [b"warm"]
    finally:
        released.set()
    file.close()
    for outcomes in cold:
        assert await async_wait_until(outcomes) == [b"cold"]
