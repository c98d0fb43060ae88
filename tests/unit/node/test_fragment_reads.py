"""Inline and threaded fragment reads return the written bytes or an error."""

from __future__ import annotations

import random
from pathlib import PurePath

import pytest

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import DATA_START
from blockstore.codec.messages import FragmentLocation
from blockstore.errors import BlockStoreError, Busy, Corrupt, InvalidRequest, NotFound, OffsetMismatch
from blockstore.node.disk import fragment_reads
from tests.unit.node.disks import DiskHarness, bytes_for, chunk, file_of

VALUE = bytes_for(1, 90_000)


@pytest.fixture(params=["open", "sealed", "restarted"])
def filled(request: pytest.FixtureRequest, harness: DiskHarness) -> DiskHarness:
    harness.appended(chunk(), 0, VALUE[:100])
    harness.appended(chunk(), 100, VALUE[100:])
    if request.param != "open":
        harness.sealed(chunk(), len(VALUE))
    if request.param == "restarted":
        harness.restart()
    return harness


def read(harness: DiskHarness, mode: str, offset: int, length: int) -> bytes | BlockStoreError:
    reads, results = harness.store.reads, list[object]()
    if mode == "now":
        return harness.read(chunk(), offset, length)
    reads.submit_read(chunk(), offset, length, results.append)
    harness.disk.settle()
    assert reads.n_queued == 0
    [outcome] = results
    return outcome if isinstance(outcome, BlockStoreError) else bytes(outcome)  # type: ignore[call-overload]


@pytest.mark.parametrize("mode", ["now", "in a thread"])
def test_any_range_is_what_was_written(filled: DiskHarness, mode: str) -> None:
    rng, end = random.Random(1), len(VALUE)
    for offset, length in [
        (0, end),
        (99, 2),
        (end - 1, 1),
        *((rng.randrange(end), 1_000) for _ in range(20)),
    ]:
        length = min(length, end - offset)
        assert read(filled, mode, offset, length) == VALUE[offset : offset + length]
    for offset, length, error in (
        (0, end + 1, OffsetMismatch),
        (-1, 1, InvalidRequest),
        (0, 0, InvalidRequest),
    ):
        assert isinstance(read(filled, mode, offset, length), error)


@pytest.mark.parametrize("mode", ["now", "in a thread"])
def test_flipped_bit_is_reported_once(filled: DiskHarness, mode: str) -> None:
    filled.disk.flip(file_of(filled, chunk()), DATA_START + 50_000)
    for _ in range(2):
        assert isinstance(read(filled, mode, 49_000, 2_000), Corrupt)
    assert [code for code, _ in filled.events] == ["fragment-damaged"]
    assert filled.store.stats().n_damaged == 1
    assert read(filled, mode, 0, 100) == VALUE[:100]
    assert read(filled, mode, 80_000, 100) == VALUE[80_000:80_100]


def test_read_with_known_checksum_never_waits(filled: DiskHarness) -> None:
    reads = filled.store.reads
    crc = crc32c(VALUE[10:500])
    results = reads.read_matching_now(chunk(), 10, 490, crc)
    assert results is not None
    assert bytes(results) == VALUE[10:500]
    assert reads.read_matching_now(chunk(), 11, 490, crc) is None
    for where, offset, length in (
        (chunk(9), 0, 1),
        (chunk(), -1, 1),
        (chunk(), 0, 0),
        (chunk(), len(VALUE), 1),
    ):
        assert reads.read_unchecked_now(where, offset, length) is None


def test_any_read_clears_the_unread_flag(filled: DiskHarness) -> None:
    reads, fragment = filled.store.reads, filled.store.inventory.by_chunk[chunk()]
    for ask in (
        lambda: filled.read(chunk(), 0, 1),
        lambda: read(filled, "in a thread", 0, 1),
        lambda: reads.read_unchecked_now(chunk(), 0, 1),
        lambda: reads.locate(chunk(), lambda _: None),
    ):
        fragment.unread = True
        ask()
        filled.disk.settle()
        assert not fragment.unread


def test_too_many_reads_are_refused_and_the_next_is_taken(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "DISK_QUEUED_READS_MAX", 3)
    harness.appended(chunk(), 0, VALUE)
    results = list[object]()
    for _ in range(5):
        harness.store.reads.submit_read(chunk(), 0, 10, results.append)
    assert [type(item) for item in results] == [Busy, Busy]
    harness.disk.settle()
    assert len(results) == 5
    assert read(harness, "in a thread", 0, 10) == VALUE[:10]


def test_locate_returns_the_slot_path(filled: DiskHarness) -> None:
    results = list[object]()
    filled.store.reads.locate(chunk(), results.append)
    filled.store.reads.locate(chunk(9), results.append)
    filled.disk.settle()
    location = next(item for item in results if isinstance(item, FragmentLocation))
    assert PurePath(location.path).name == PurePath(file_of(filled, chunk())).name == f"{location.slot:08d}"
    assert any(isinstance(item, NotFound) for item in results)


def test_check_during_seal_reports_no_damage(harness: DiskHarness) -> None:
    """A slow disk can return the old header and store the new one before the rest is read."""
    for n_steps in range(12):
        harness.appended(chunk(n_steps), 0, VALUE)
        results = list[object]()
        harness.store.seal(chunk(n_steps), 1, len(VALUE), results.append)
        for _ in range(n_steps):
            harness.disk.step()
        harness.store.reads.check_stored(chunk(n_steps), 0, len(VALUE), results.append)
        harness.disk.settle()
        assert results == [None, None], n_steps
    assert not harness.store.stats().n_damaged


def test_check_verifies_data_and_repairs_headers(filled: DiskHarness) -> None:
    def check(start: int = 0, end: int = len(VALUE)) -> BlockStoreError | None:
        results = list[BlockStoreError | None]()
        filled.store.reads.check_stored(chunk(), start, end, results.append)
        filled.disk.settle()
        return results[0]

    assert check() is None
    name = file_of(filled, chunk())
    intact = filled.disk.peek(name, 0, 8192)
    filled.disk.flip(name, 40)
    assert check(50_000) is None
    assert filled.disk.peek(name, 0, 8192) != intact, "it looked at data alone"
    assert check() is None
    assert filled.disk.peek(name, 0, 8192) == intact
    filled.disk.flip(name, DATA_START + 70_000)
    assert check(0, 60_000) is None
    assert isinstance(check(60_000), Corrupt)


def test_index_cache_is_bounded(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragment_reads, "INDEXES_MAX", 3)
    for number in range(8):
        harness.appended(chunk(number), 0, b"%d" % number)
        harness.sealed(chunk(number), 1)
    fragments = harness.store.inventory.by_chunk
    for number in (*range(8), 2, 7, 0):
        assert harness.read(chunk(number), 0, 1) == b"%d" % number
        assert sum(item.index is not None for item in fragments.values()) <= 3
    assert {item.chunk.number for item in fragments.values() if item.index is not None} == {2, 7, 0}
