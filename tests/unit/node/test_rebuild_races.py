"""Races between a rebuild and other requests for its chunk, slot or space."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import FragmentSpec
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import Busy, DiskFailed, FragmentSealed, InvalidRequest
from blockstore.ids import MiB
from blockstore.node.disk.fragment import Fragment
from tests.unit.node.disks import SPEC, DiskHarness, bytes_for, chunk
from tests.unit.node.test_rebuild import DATA, A, RebuildHarness

RARE = FragmentSpec(0, 1, 2, 5 * MiB)
"""A size for which no spare slot exists."""


@pytest.fixture
def maker(harness: DiskHarness) -> RebuildHarness:
    return RebuildHarness(harness)


def test_rebuild_is_busy_while_slot_is_created(harness: DiskHarness) -> None:
    results = list[object]()
    for _ in range(3):
        harness.store.begin_rebuild(A, 1, RARE, len(DATA), results.append)
    harness.disk.settle()
    assert [type(outcome) for outcome in results] == [Busy, Busy, Fragment]


def test_delete_during_slot_creation_cancels_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    results = list[object]()
    harness.store.begin_rebuild(A, 1, RARE, len(DATA), results.append)
    harness.store.delete(A, 1, harness.value_callback("deleted"))
    harness.store.begin_rebuild(A, 1, RARE, len(DATA), results.append)
    harness.disk.settle()
    assert harness.outcomes["deleted"] is None
    assert sorted(type(outcome).__name__ for outcome in results) == [Busy.__name__, FragmentSealed.__name__]
    assert isinstance(maker.begin(chunk(2), RARE), Fragment), "the slot is another's now"


def test_slot_failure_reaches_the_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    for slot in range(1, 30):
        harness.disk.inject("sync", DiskFailed("sim", "EIO"), f"fragments/{slot:08d}")
    assert isinstance(maker.begin(A, RARE), DiskFailed)


@pytest.mark.parametrize("n_bytes", [0, -1, SPEC.capacity + 1])
def test_a_length_that_does_not_fit_is_refused(harness: DiskHarness, n_bytes: int) -> None:
    results = list[object]()
    harness.store.begin_rebuild(A, 1, SPEC, n_bytes, results.append)
    too_large = FragmentSpec(0, 1, 2, CHUNK_BYTES_MAX + 1)
    harness.store.begin_rebuild(A, 1, too_large, 10, results.append)
    assert [type(outcome) for outcome in results] == [InvalidRequest] * 2


def test_long_fragment_is_allocated_in_steps(harness: DiskHarness, maker: RebuildHarness) -> None:
    data, results = bytes_for(5, 5 * MiB), list[object]()
    harness.store.begin_rebuild(A, 1, RARE, len(data), results.append)
    harness.disk.settle()
    [fragment] = results
    assert isinstance(fragment, Fragment)
    for start in range(0, len(data), MiB):
        assert maker.append(fragment, data[start : start + MiB]) == start + MiB
    harness.store.end_rebuild(fragment, 1, len(data), results.append)
    harness.disk.settle()
    assert results[-1] is None
    assert harness.read(A, 0, len(data)) == data
    assert harness.store.load.n_queued == 0
    harness.restart()
    assert harness.read(A, 3 * MiB - 5, 10) == data[3 * MiB - 5 :][:10]


def test_forced_rebuild_replaces_intact_fragment(harness: DiskHarness, maker: RebuildHarness) -> None:
    wrong = bytes(len(DATA))
    harness.appended(A, 0, wrong)
    harness.sealed(A, len(wrong))
    assert maker.begin() is None, "the rebuild was not forced"
    results = list[object]()
    for _ in range(2):  # The first attempt is interrupted and the second resumes it.
        harness.store.begin_rebuild(A, 1, SPEC, len(DATA), results.append, force=True)
        harness.disk.settle()
        fragment = results[-1]
        assert isinstance(fragment, Fragment)
        maker.append(fragment, DATA[fragment.length :][: len(DATA) // 2])
        assert harness.read(A, 0, 10) == wrong[:10]
    assert maker.end(fragment) is None
    assert harness.read(A, 0, len(DATA)) == DATA
    for _ in range(2):
        harness.restart()
        assert harness.read(A, 0, len(DATA)) == DATA


def test_a_chunk_deleted_while_its_last_bytes_are_written_leaves_nothing(
    harness: DiskHarness, maker: RebuildHarness
) -> None:
    fragment, results = maker.begun(), list[object]()
    used = harness.store.stats().used_bytes
    harness.store.rebuilds.append(fragment, memoryview(DATA), results.append)
    harness.store.delete(A, 1, harness.value_callback("deleted"))
    harness.disk.settle()
    assert len(results) == 1
    assert isinstance(maker.end(fragment), Exception)
    for _ in range(2):
        assert harness.state(A) is None
        assert harness.store.stats().used_bytes == used
        assert isinstance(maker.begin(), FragmentSealed)
        harness.restart()
