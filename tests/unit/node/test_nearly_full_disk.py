"""A disk that does not report itself as full accepts the first append to a new chunk."""

from __future__ import annotations

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import FragmentSpec
from blockstore.config import APPEND_BYTES_MAX, CHUNK_BYTES_MAX
from blockstore.ids import KiB
from blockstore.node.disk.allocation import LARGE_APPEND_BYTES, LARGE_STEP_BYTES
from tests.unit.node.disks import DiskHarness, chunk


@pytest.mark.parametrize("n_bytes", [LARGE_APPEND_BYTES, APPEND_BYTES_MAX])
def test_large_append_fits_just_above_the_threshold(n_bytes: int) -> None:
    """Otherwise the owner would keep opening chunks there, and puts would time out instead of failing."""
    harness, data, outcomes = DiskHarness(), bytes(n_bytes), list[object]()
    harness.disk.settle()
    slots = harness.store._slots
    harness.disk.capacity_bytes -= slots._available_bytes(False) - LARGE_STEP_BYTES - 256 * KiB
    assert not slots.is_full
    spec = FragmentSpec(0, 1, 2, CHUNK_BYTES_MAX)
    harness.store.append(chunk(1), 1, 0, memoryview(data), crc32c(data), spec, outcomes.append)
    harness.disk.settle()
    assert outcomes == [n_bytes]


def test_preallocation_of_many_writers_does_not_fill_the_disk() -> None:
    harness, data, outcomes = DiskHarness(), bytes(LARGE_APPEND_BYTES), list[object]()
    harness.disk.settle()
    harness.disk.capacity_bytes -= harness.store._slots._available_bytes(False) - 8 * LARGE_STEP_BYTES
    spec = FragmentSpec(0, 1, 2, CHUNK_BYTES_MAX)
    for number in range(1, 25):
        harness.store.append(chunk(number), 1, 0, memoryview(data), crc32c(data), spec, outcomes.append)
        harness.disk.settle()
    assert outcomes == [len(data)] * 24
