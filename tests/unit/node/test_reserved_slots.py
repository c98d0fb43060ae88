"""Reserved slots let journals and checkpoints continue on a full disk."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import encode_header
from blockstore.codec.messages import FragmentSpec
from blockstore.config import RESERVE_CHUNK_BYTES, RESERVE_JOURNAL_BYTES, RESERVE_RUN_BYTES
from blockstore.errors import FragmentFull, NoSpace
from blockstore.ids import KiB, MiB
from blockstore.node.disk.reserved_slots import (
    N_FOR_CHECKPOINTS,
    N_RESERVED,
    RESERVED_RANGES,
    RESERVED_SLOT_BYTES,
)
from blockstore.node.disk.slots_driver import file_name
from blockstore.runtime.interfaces import FileWrite
from tests.support.simulator.disk import SimFile
from tests.unit.node.disks import DiskHarness, chunk

PIECE = Random(1).randbytes(256 * KiB)


@pytest.fixture
def filled() -> DiskHarness:
    """A disk that another program filled after the node started."""
    harness = DiskHarness()
    harness.disk.settle()
    harness.disk.capacity_bytes -= harness.disk.free_bytes()
    return harness


@pytest.fixture
def exact(monkeypatch: pytest.MonkeyPatch) -> DiskHarness:
    """A disk that allocates space in blocks of 4 KiB, like most real file systems."""
    monkeypatch.setattr("tests.support.simulator.disk_content.ALLOCATION_BYTES", 4 * KiB)
    harness = DiskHarness()
    harness.disk.settle()
    return harness


def write(harness: DiskHarness, number: int, capacity: int, *, n: int = 1) -> list[object]:
    """Append `n` pieces as vital writes."""
    outcomes = list[object]()
    for piece in range(n):
        spec = None if piece else FragmentSpec(0, 1, 2, capacity)
        data, at = memoryview(PIECE), piece * len(PIECE)
        harness.store.append(chunk(number), 1, at, data, crc32c(PIECE), spec, outcomes.append, vital=True)
        harness.disk.settle()
    return outcomes


def test_a_long_series_of_deletes_uses_the_same_slots_again(filled: DiskHarness) -> None:
    for number in range(5 * N_RESERVED):
        assert write(filled, number, RESERVE_JOURNAL_BYTES, n=4) == [256 * KiB, 512 * KiB, 768 * KiB, MiB]
        filled.sealed(chunk(number), MiB)
        assert filled.deleted(chunk(number)) is None
        if number % N_RESERVED == 0:
            filled.restart()
        if number % N_RESERVED == 1:
            filled.crash(Random(number))
    assert filled.disk.free_bytes() < KiB * 100, "no space is released to other programs"


def test_full_reserved_slot_is_followed_by_another(filled: DiskHarness) -> None:
    *_, last = write(filled, 1, RESERVE_JOURNAL_BYTES, n=5)
    assert isinstance(last, FragmentFull)
    assert write(filled, 2, RESERVE_JOURNAL_BYTES) == [len(PIECE)]


def test_slots_are_reserved_for_checkpoints(filled: DiskHarness) -> None:
    assert isinstance(write(filled, 100, RESERVE_CHUNK_BYTES)[0], NoSpace)
    outcomes = [write(filled, number, RESERVE_JOURNAL_BYTES)[0] for number in range(N_RESERVED)]
    assert [isinstance(outcome, int) for outcome in outcomes].count(True) == N_RESERVED - N_FOR_CHECKPOINTS
    for number in range(N_FOR_CHECKPOINTS):
        assert write(filled, 50 + number, RESERVE_RUN_BYTES) == [len(PIECE)]


def test_reserve_is_refilled_when_space_returns(filled: DiskHarness) -> None:
    assert write(filled, 1, RESERVE_RUN_BYTES) == [len(PIECE)]
    assert filled.store._slots.reserved.n_missing == 1
    filled.disk.capacity_bytes += 100 * MiB
    filled.store.replenish_reserve()
    filled.disk.settle()
    assert filled.store._slots.reserved.n_missing == 0


def test_restart_does_not_allocate_unused_reserved_slots_again(
    exact: DiskHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    allocations = list[object]()
    monkeypatch.setattr(SimFile, "allocate", lambda _, ranges: allocations.append(ranges))
    exact.restart()
    assert RESERVED_RANGES not in allocations
    assert exact.store._slots.reserved.n_missing == 0


@pytest.mark.parametrize(("tenancy", "extra_bytes"), [(1, 0), (0, 64 * KiB)])
def test_restart_completes_a_reserved_slot_with_space_in_other_ranges(
    exact: DiskHarness, tenancy: int, extra_bytes: int
) -> None:
    header = exact.store._slots.reserved.take(RESERVE_RUN_BYTES)
    assert header is not None
    file = exact.disk.open(file_name(header.slot))
    file.trim(((64 * KiB, 128 * KiB),))
    file.allocate(((3 * MiB, 3 * MiB + 64 * KiB + extra_bytes),))
    file.write((FileWrite(0, (encode_header(replace(header, tenancy=tenancy)),)),))
    assert file.allocated_bytes() == RESERVED_SLOT_BYTES + extra_bytes
    exact.restart()
    assert file.allocated_bytes() == RESERVED_SLOT_BYTES + extra_bytes + 64 * KiB
