"""Disk selection for new chunks."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from blockstore.errors import QuorumLost
from blockstore.ids import DiskId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.allocator import AVOID_SECONDS, ChunkAllocator
from blockstore.volume.chunks.disk_selection import STRIDE_MIN, can_place_chunk, choose_placement

POLICY = Policy.parse("replicated(3)")


def disks(*numbers: int) -> tuple[DiskId, ...]:
    return tuple(DiskId(number) for number in numbers)


GROUPS = [disks(1, 2, 3), disks(2, 3, 4), disks(3, 4, 5), disks(4, 5, 6)]


def choose(usable: tuple[DiskId, ...], preferred: tuple[DiskId, ...] = ()) -> tuple[DiskId, ...]:
    return choose_placement(POLICY, GROUPS, usable, preferred, Counter(), random.Random(1)).disks


def test_complete_group_is_preferred() -> None:
    for _ in range(10):
        assert choose(disks(1, 2, 3, 4)) in GROUPS[:2]


def test_group_with_preferred_disk_is_chosen() -> None:
    for _ in range(10):
        assert choose(disks(1, 2, 3, 4, 5, 6), disks(1)) == GROUPS[0]


def test_most_complete_group_is_the_fallback() -> None:
    assert choose(disks(1, 2, 5)) == disks(1, 2, 0)


def test_most_complete_writable_group_is_chosen() -> None:
    """The best group is incomplete but has more disks than the minimum."""
    policy, groups = Policy.parse("ec(2,3)"), [disks(1, 2, 3, 4, 5), disks(1, 2, 3, 6, 7)]
    for seed in range(20):
        chosen = choose_placement(policy, groups, disks(1, 2, 3, 4), (), Counter(), random.Random(seed))
        assert chosen.disks == disks(1, 2, 3, 4, 0)


def test_too_few_are_refused() -> None:
    with pytest.raises(QuorumLost):
        choose(disks(1, 6))
    with pytest.raises(QuorumLost):
        choose_placement(POLICY, [], disks(1, 2, 3), (), Counter(), random.Random(1))


def test_load_spreads() -> None:
    used: Counter[DiskId] = Counter()
    chance = random.Random(1)
    for _ in range(400):
        choose_placement(POLICY, GROUPS, disks(1, 2, 3, 4, 5, 6), (), used, chance)
    by_group = used[DiskId(1)], used[DiskId(6)]  # each is in one group alone
    assert min(by_group) > 60 * STRIDE_MIN


def test_failed_disk_is_avoided_temporarily_unless_needed() -> None:
    allocator = ChunkAllocator(VolumeId(1), 3, random.Random(1))
    live = disks(1, 2, 3, 4)
    allocator.avoid(DiskId(1), 0.0)
    for _ in range(10):
        assert allocator.choose(POLICY, GROUPS, live, (), 1.0).disks == GROUPS[1]
    chosen = {allocator.choose(POLICY, GROUPS, live, (), AVOID_SECONDS + 1.0).disks for _ in range(50)}
    assert chosen == set(GROUPS[:2])
    allocator.avoid(DiskId(2), 0.0)
    assert allocator.choose(POLICY, GROUPS[:1], live, (), 1.0).disks == GROUPS[0], "one is not enough"


def test_disks_avoided_by_one_client_remain_available_to_others() -> None:
    allocator = ChunkAllocator(VolumeId(1), 3, random.Random(1))
    live = disks(1, 2, 3, 4)
    for _ in range(10):
        assert allocator.choose(POLICY, GROUPS, live, (), 0.0, disks(1)).disks == GROUPS[1]
    assert {allocator.choose(POLICY, GROUPS, live, (), 0.0).disks for _ in range(50)} == set(GROUPS[:2])


def test_chunk_ids_count_up_under_the_epoch() -> None:
    allocator = ChunkAllocator(VolumeId(1), 3, random.Random(1))
    assert [allocator.next_chunk() for _ in range(2)] == [(1, 3, 1), (1, 3, 2)]


def test_free_space_requires_a_write_set() -> None:
    assert can_place_chunk(POLICY, GROUPS, disks(1, 4, 5))
    assert not can_place_chunk(POLICY, GROUPS, disks(1, 5))
    assert not can_place_chunk(POLICY, [], disks(1, 2, 3))
