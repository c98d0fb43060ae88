"""Reserved slots let journals and checkpoints continue on a full disk."""

from __future__ import annotations

from random import Random

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import FragmentSpec
from blockstore.config import RESERVE_CHUNK_BYTES, RESERVE_JOURNAL_BYTES, RESERVE_RUN_BYTES
from blockstore.errors import FragmentFull, NoSpace
from blockstore.ids import KiB, MiB
from blockstore.node.disk.reserved_slots import N_FOR_CHECKPOINTS, N_RESERVED
from tests.unit.node.disks import DiskHarness, chunk

PIECE = Random(1).randbytes(256 * KiB)


@pytest.fixture
def filled() -> DiskHarness:
    """A disk that another program filled after the node started."""
    harness = DiskHarness()
    harness.disk.settle()
    harness.disk.capacity_bytes -= harness.disk.free_bytes()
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
