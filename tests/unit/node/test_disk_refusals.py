"""A refused request fails for all waiters and leaves the disk unchanged."""

from __future__ import annotations

import pytest

from blockstore.codec.messages import FragmentSpec
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import (
    DiskFailed,
    FragmentSealed,
    InvalidRequest,
    NotFound,
    OffsetMismatch,
    StaleEpoch,
)
from blockstore.ids import MiB, VolumeId
from tests.unit.node.disks import SPEC, VOLUME, DiskHarness, chunk, file_of


@pytest.mark.parametrize(
    "where", [chunk(-1), chunk(1, -1), chunk(1, 1, -1)], ids=["number", "epoch", "volume"]
)
def test_negative_chunk_ids_are_refused(harness: DiskHarness, where: object) -> None:
    assert isinstance(harness.appended(where, 0, b"x"), InvalidRequest)  # type: ignore[arg-type]
    assert harness.store.load.n_queued == 0
    assert isinstance(harness.fenced(1, volume=VolumeId(-1)), InvalidRequest)


@pytest.mark.parametrize(
    "spec",
    [
        FragmentSpec(0, 1, 2, 0), FragmentSpec(0, 1, 2, CHUNK_BYTES_MAX + 1), FragmentSpec(3, 1, 2, MiB),
        FragmentSpec(-1, 1, 2, MiB), FragmentSpec(0, 0, 2, MiB), FragmentSpec(0, 1, -1, MiB),
    ],
)  # fmt: skip
def test_invalid_fragment_spec_is_refused(harness: DiskHarness, spec: FragmentSpec) -> None:
    harness.append("a", chunk(), 0, b"x", spec=spec)
    harness.disk.settle()
    assert isinstance(harness.outcomes["a"], InvalidRequest)
    assert harness.state(chunk()) is None


def test_only_the_first_append_under_the_chunks_own_epoch_makes_a_fragment(harness: DiskHarness) -> None:
    harness.append("other epoch", chunk(), 0, b"x", epoch=2)
    results: list[object] = []
    harness.store.append(chunk(), 1, 5, memoryview(b"x"), 0, SPEC, results.append)
    harness.store.append(chunk(), 1, 0, memoryview(b"x"), 0, None, results.append)
    harness.disk.settle()
    assert isinstance(harness.outcomes["other epoch"], InvalidRequest)
    assert [type(outcome) for outcome in results] == [OffsetMismatch, NotFound]
    assert harness.state(chunk()) is None


def test_slot_failure_reaches_all_waiting_appends(harness: DiskHarness) -> None:
    for slot in range(1, 40):
        harness.disk.inject("sync", DiskFailed("sim", "EIO"), f"fragments/{slot:08d}")
    rare = FragmentSpec(0, 1, 2, 5 * MiB)  # no slot of this length is ready
    for number in range(3):
        harness.append((number, 0), chunk(number), 0, b"x", spec=rare)
        harness.append((number, 1), chunk(number), 1, b"y")
    assert harness.outcomes == {}
    harness.disk.settle()
    assert [type(outcome) for outcome in harness.outcomes.values()] == [DiskFailed] * 6
    assert harness.store.load.n_queued == 0
    assert harness.store.suspect


def test_delete_during_creation_is_final(harness: DiskHarness) -> None:
    harness.append("first", chunk(), 0, b"x")
    harness.append("second", chunk(), 1, b"y")
    harness.store.delete(chunk(), 1, harness.value_callback("delete"))
    harness.disk.settle()
    assert harness.outcomes["delete"] is None
    assert harness.state(chunk()) is None
    assert isinstance(harness.appended(chunk(), 0, b"x"), FragmentSealed)
    harness.restart()
    assert harness.state(chunk()) is None


def test_stop_reports_length_and_refuses_appends(harness: DiskHarness) -> None:
    harness.appended(chunk(1), 0, b"abc")
    harness.appended(chunk(2), 0, b"abc")
    harness.append("under way", chunk(1), 3, b"def")
    results: list[object] = []
    harness.store.stop((chunk(1), chunk(9)), 1, results.append)
    assert results == [], "stop waits for in-flight appends"
    harness.append("late", chunk(1), 6, b"ghi")
    harness.disk.settle()
    [states] = results
    assert isinstance(states, tuple)
    assert [(state.chunk, state.length, state.sealed) for state in states] == [(chunk(1), 6, False)]
    assert isinstance(harness.outcomes["late"], FragmentSealed)
    assert harness.appended(chunk(2), 3, b"def") == 6
    harness.fenced(5)
    harness.store.stop((chunk(2),), 1, results.append)
    assert isinstance(results[-1], StaleEpoch)
    assert harness.appended(chunk(2), 6, b"ghi", epoch=5) == 9


def test_read_error_marks_disk_suspect_but_corruption_does_not(harness: DiskHarness) -> None:
    harness.appended(chunk(1), 0, b"x")
    harness.appended(chunk(2), 0, b"x")
    name = file_of(harness, chunk(1))
    for at in range(0, 8192, 64):
        harness.disk.flip(name, at)
    harness.restart()
    assert (harness.store.suspect, harness.store.stats().n_damaged) == (False, 1)
    harness.disk.make_unreadable(file_of(harness, chunk(2)), 0)
    harness.restart()
    assert (harness.store.suspect, harness.store.stats().n_damaged) == (True, 2)


def test_slots_in_use_are_not_given_out_again_after_a_restart(harness: DiskHarness) -> None:
    for number in range(1, 9):
        harness.appended(chunk(number), 0, b"%d" % number)
        harness.restart()
    assert [harness.read(chunk(number), 0, 1) for number in range(1, 9)] == [b"%d" % n for n in range(1, 9)]
    assert harness.store.highest_epoch(VOLUME) == 1
