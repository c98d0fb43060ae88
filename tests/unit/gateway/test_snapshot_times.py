"""Names of snapshots in `.snapshots/.by-time`."""

from __future__ import annotations

from blockstore.codec.messages import SnapshotRecord
from blockstore.gateway.fuse.snapshot_times import DELETED_NAMES_MAX, SnapshotTimes

A, B, C = SnapshotRecord("a", 1, 60.1), SnapshotRecord("b", 2, 60.9), SnapshotRecord("c", 3, 61.5)
FIRST, SECOND, THIRD = (b"@GMT-1970.01.01-00.01.0%d" % second for second in range(3))


def test_snapshots_of_one_second_get_consecutive_names() -> None:
    assert SnapshotTimes().assign_names([A, B, C]) == {FIRST: A, SECOND: B, THIRD: C}


def test_a_new_mount_agrees_with_one_that_saw_each_snapshot_appear() -> None:
    times = SnapshotTimes()
    times.assign_names([A])
    times.assign_names([A, B])
    assert times.assign_names([A, B, C]) == SnapshotTimes().assign_names([A, B, C])


def test_a_name_never_passes_to_another_snapshot() -> None:
    times = SnapshotTimes()
    times.assign_names([A])
    assert times.assign_names([]) == {}
    recreated = SnapshotRecord("a", 2, 60.8)
    assert times.assign_names([recreated]) == {SECOND: recreated}


def test_an_outdated_list_renames_nothing() -> None:
    times = SnapshotTimes()
    names = times.assign_names([A, B])
    times.assign_names([A])
    assert times.assign_names([A, B]) == names


def test_only_the_latest_deleted_names_stay_reserved() -> None:
    times = SnapshotTimes()
    times.assign_names([SnapshotRecord("old", second, second) for second in range(DELETED_NAMES_MAX + 5)])
    times.assign_names([])
    assert len(times) == DELETED_NAMES_MAX
    late = SnapshotRecord("late", 1 << 20, DELETED_NAMES_MAX + 4)
    assert times.assign_names([late]) != SnapshotTimes().assign_names([late])
