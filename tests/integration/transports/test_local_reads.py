"""The `LocalFiles` contract for local reads, tested on real and simulated files."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from blockstore.errors import BlockStoreError
from blockstore.ids import KiB
from blockstore.runtime.disk.local_reads import RealLocalFiles
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore.runtime.interfaces import Address, DiskIo, FileWrite, LocalFiles
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.local_reads import SimLocalFiles

HERE = Address("127.0.0.1", 7440, "/run/node", "this machine")


@pytest.fixture(params=["real", "sim"])
async def disk_and_files(
    request: pytest.FixtureRequest, tmp_path: Path
) -> AsyncIterator[tuple[DiskIo, LocalFiles]]:
    if request.param == "real":
        async with open_real_disk(tmp_path, key=None) as disk:
            yield disk, RealLocalFiles("this machine")
    else:
        simulated = SimDisk(Random(1), path="machine/disk")
        yield simulated, SimLocalFiles(lambda: [simulated])


async def test_parts_of_a_file_are_read(disk_and_files: tuple[DiskIo, LocalFiles]) -> None:
    disk, files = disk_and_files
    disk.open("data", 64 * KiB).write([FileWrite(10, (b"some bytes",))])
    first, second = memoryview(bytearray(4)), memoryview(bytearray(5))
    result = [files.read_now(f"{disk.path}/data", ((10, first), (15, second))) for _ in range(10)]
    assert any(result)  # The simulated page cache sometimes misses.
    assert (bytes(first), bytes(second)) == (b"some", b"bytes")


async def test_read_past_end_fails(disk_and_files: tuple[DiskIo, LocalFiles]) -> None:
    disk, files = disk_and_files
    disk.open("data", 64 * KiB)
    assert not files.read_now(f"{disk.path}/data", ((64 * KiB - 2, memoryview(bytearray(4))),))


async def test_missing_file_raises(disk_and_files: tuple[DiskIo, LocalFiles]) -> None:
    disk, files = disk_and_files
    with pytest.raises(BlockStoreError):
        files.read_now(f"{disk.path}/other", ((0, memoryview(bytearray(4))),))


async def test_nodes_on_this_machine_are_local(disk_and_files: tuple[DiskIo, LocalFiles]) -> None:
    _, files = disk_and_files
    assert files.is_local(HERE)


def test_prefetch_is_refused_where_cached_reads_cannot_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, path = RealLocalFiles("this machine"), tmp_path / "data"
    assert not files.prefetch(str(path), 0, 5)
    path.write_bytes(b"bytes")
    assert files.prefetch(str(path), 0, 5) == files.read_now(str(path), ((0, memoryview(bytearray(5))),))
    assert not files.prefetch(str(path), 5, 5)
    monkeypatch.delattr("os.RWF_NOWAIT", raising=False)
    monkeypatch.setattr("blockstore.portability._preadv2", None)
    assert not files.prefetch(str(path), 0, 5)


def test_nodes_on_other_machines_are_not_local() -> None:
    assert not RealLocalFiles("another machine").is_local(HERE)
    assert not RealLocalFiles("").is_local(Address("127.0.0.1", 7440))


async def test_disk_opened_by_relative_path_is_readable_after_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "disk").mkdir()
    monkeypatch.chdir(tmp_path)
    async with open_real_disk("disk", key=None) as disk:
        disk.open("data", 64 * KiB).write([FileWrite(0, (b"bytes",))])
        monkeypatch.chdir("/")
        result = memoryview(bytearray(5))
        assert RealLocalFiles("this machine").read_now(f"{disk.path}/data", ((0, result),))
        assert bytes(result) == b"bytes"
