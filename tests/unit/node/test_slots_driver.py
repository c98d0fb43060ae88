"""Space reservations and the cache of open slot files."""

from __future__ import annotations

import pytest

from blockstore.errors import DiskFailed
from blockstore.node.disk import slots_driver
from blockstore.node.disk.reserved_slots import N_RESERVED, RESERVED_SLOT_BYTES
from tests.unit.node.disks import DiskHarness, chunk


def test_space_is_reserved_once_and_released(harness: DiskHarness) -> None:
    slots = harness.store._slots
    reserve = slots.reserve_bytes
    assert reserve
    harness.disk.settle()
    # Reserved slots are already allocated.
    room = harness.disk.free_bytes() - (reserve - N_RESERVED * RESERVED_SLOT_BYTES)
    assert slots.begin_growing(room - 10, vital=False)
    assert not slots.begin_growing(11, vital=False)
    assert slots.begin_growing(10, vital=False)
    assert slots.is_full
    for_deletes = reserve - N_RESERVED * RESERVED_SLOT_BYTES - reserve // 4
    assert not slots.begin_growing(for_deletes + 1, vital=True)
    assert slots.begin_growing(for_deletes, vital=True)
    slots.end_growing(for_deletes)
    slots.end_growing(room)
    assert not slots.is_full
    assert slots.begin_growing(room, vital=False)


def test_only_vital_writes_try_a_refusing_disk(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness.disk, "is_out_of_space", True)
    slots = harness.store._slots
    assert slots.is_full
    assert not slots.begin_growing(1, vital=False)
    assert slots.begin_growing(1, vital=True)


def test_open_files_are_evicted_in_lru_order(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots_driver, "FILES_OPEN_MAX", 3)
    for number in range(6):
        harness.appended(chunk(number), 0, b"x")
    slots = harness.store._slots
    numbers = [fragment.slot for fragment in harness.store.inventory.by_chunk.values()]
    for slot in (*numbers, numbers[4]):
        file = slots.file(slot)
        assert slots.file(slot) is file
        assert len(slots._files) <= 3
    assert list(slots._files) == [numbers[3], numbers[5], numbers[4]]
    slots.drop(numbers[5])
    slots.drop(numbers[0])
    assert list(slots._files) == [numbers[3], numbers[4]]
    assert slots.path(7).endswith("/fragments/00000007")


def test_nothing_is_written_into_a_slot_whose_file_was_deleted(harness: DiskHarness) -> None:
    slots = harness.store._slots
    harness.appended(chunk(1), 0, b"x")  # from here on some of that size are kept free
    deleted = {header.slot for free in slots.slots._free.values() for header in free}
    assert deleted
    for slot in deleted:
        slots.file(slot)
        harness.disk.remove(slots_driver.file_name(slot))
    harness.appended(chunk(2), 0, b"x")
    assert harness.store.inventory.by_chunk[chunk(2)].slot not in deleted


def test_a_closed_disk_opens_nothing(harness: DiskHarness) -> None:
    harness.appended(chunk(), 0, b"x")
    slot = harness.store.inventory.by_chunk[chunk()].slot
    harness.store.close()
    with pytest.raises(DiskFailed):
        harness.store._slots.file(slot)


def test_free_slot_of_other_size_is_reclaimed() -> None:
    harness = DiskHarness(capacity_bytes=300 << 20)
    slots = harness.store._slots
    harness.disk.settle()
    free = [header for headers in slots.slots._free.values() for header in headers]
    assert free
    # Nothing is left for a new one.
    slots.begin_growing(max(0, slots._available_bytes(False) - 1), vital=False)
    results: list[object] = []
    slots.take(5 << 20, False, results.append)
    harness.disk.settle()
    assert len(results) == 1
    assert slots.slots._free[free[0].slot_bytes] == []
