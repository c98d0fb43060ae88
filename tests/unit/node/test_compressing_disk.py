"""Space accounting on a file system that compresses, where ordinary slots are not preallocated."""

import pytest

from blockstore.errors import NoSpace
from blockstore.ids import KiB, MiB
from blockstore.node.disk.reserved_slots import N_RESERVED, RESERVED_SLOT_BYTES
from tests.support.simulator.disk import SimDisk
from tests.unit.node.disks import DiskHarness, bytes_for, chunk

DATA = bytes_for(1, 600 * KiB)


@pytest.fixture
def harness(monkeypatch):
    monkeypatch.setattr(SimDisk, "compresses", property(lambda _: True, lambda *_: None), raising=False)
    harness = DiskHarness(capacity_bytes=128 * MiB)
    harness.disk.settle()
    return harness


def test_granted_space_counts_as_used_until_the_seal(harness):
    assert harness.disk.capacity_bytes - harness.disk.free_bytes() >= N_RESERVED * RESERVED_SLOT_BYTES
    stored, before = harness.disk.free_bytes(), harness.store.stats()
    harness.appended(chunk(), 0, DATA)
    during = harness.store.stats()
    assert stored - harness.disk.free_bytes() < MiB
    assert before.free_bytes - during.free_bytes >= 2 * MiB <= during.used_bytes
    harness.sealed(chunk(), len(DATA))
    after = harness.store.stats()
    assert (after.free_bytes, after.used_bytes < MiB) == (harness.disk.free_bytes(), True)


def test_granted_appends_never_run_out_of_space(harness):
    number = 1
    while not isinstance(harness.appended(chunk(number), 0, DATA), NoSpace):
        number += 1
    assert harness.store.stats().free_bytes < harness.disk.free_bytes() - 4 * MiB
    for fragment in list(harness.store.inventory.open.values()):
        end = fragment.allocation.data
        assert harness.appended(fragment.chunk, len(DATA), bytes(end - len(DATA))) == end
    assert harness.disk.free_bytes() >= 64 * MiB - (N_RESERVED + 2) * RESERVED_SLOT_BYTES, (
        "the reserve is intact"
    )
