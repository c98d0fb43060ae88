"""Flatten admission: free space checks and queue order."""

from __future__ import annotations

import pytest

from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import GiB, MiB, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.flatten_admission import (
    FREE_BYTES_MIN,
    OPENED_BYTES,
    DiskHeadroom,
    FlattenQueue,
    has_space_to_flatten,
)

ONE, THREE, CODED = (Policy.parse(text) for text in ("replicated(1)", "replicated(3)", "ec(4,2)"))


@pytest.mark.parametrize(
    ("n_disks", "free", "policy", "n_bytes", "expected"),
    [
        (1, 30 * GiB, ONE, 19 * GiB, True),
        (1, 30 * GiB, ONE, 20 * GiB, False),  # a tenth of the disk is reserved
        (3, 30 * GiB, THREE, 19 * GiB, True),
        (3, 30 * GiB, THREE, 20 * GiB, False),
        (6, 30 * GiB, CODED, 79 * GiB, True),
        (6, 30 * GiB, CODED, 80 * GiB, False),
        (2, 30 * GiB, THREE, GiB, True),  # one disk is offline, and a chunk may be opened on two
        (1, 30 * GiB, THREE, GiB, False),
        (0, 0, ONE, 0, False),
        (1, 10 * GiB, ONE, 0, False),
        (1, 10 * GiB + 1, ONE, 0, True),
    ],
)
def test_copies_leave_a_tenth_of_the_disks(
    n_disks: int, free: int, policy: Policy, n_bytes: int, expected: bool
) -> None:
    assert has_space_to_flatten([DiskHeadroom(100 * GiB, free)] * n_disks, policy, n_bytes) is expected


def test_small_disk_reserves_space_for_several_chunks() -> None:
    free = FREE_BYTES_MIN + OPENED_BYTES + MiB
    assert has_space_to_flatten([DiskHeadroom(GiB, free)], ONE, MiB)
    assert not has_space_to_flatten([DiskHeadroom(GiB, free)], ONE, MiB + 1)
    assert FREE_BYTES_MIN >= 2 * CHUNK_BYTES_MAX


def test_clone_is_flattened_up_to_the_usable_share_of_the_smallest_disk() -> None:
    assert has_space_to_flatten([DiskHeadroom(2 * GiB, 2 * GiB // 5 + 40 * MiB)], ONE, 40 * MiB)


def test_clones_copy_in_request_order() -> None:
    turns, a, b, c = FlattenQueue(), VolumeId(3), VolumeId(1), VolumeId(2)
    assert [turns.try_acquire(volume) for volume in (a, b, c, a)] == [True, False, False, True]
    turns.release(b)  # its owner has stopped
    turns.release(a)
    assert [turns.try_acquire(volume) for volume in (a, c)] == [False, True]
    turns.release(c)
    turns.release(c)
    assert turns.try_acquire(a)
