"""Detecting a restored or duplicated node from the generation that its peers remember."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from blockstore.codec.messages import PeerHistory
from blockstore.control.generation import (
    PEER_WAIT_SECONDS,
    SILENT_SECONDS,
    RestoredCopy,
    StartupState,
    detect_restore,
    find_disks_added_since,
)
from blockstore.errors import RunsElsewhere
from blockstore.ids import DiskId, NodeId
from tests.unit.mentions import numbers_in

HERE, THERE = ("a", 1), ("b", 2)
VOTERS = tuple(map(NodeId, (1, 2, 3)))


def remembered(**overrides: object) -> PeerHistory:
    """Return a peer's record that agrees with the node, with overrides."""
    usual = {"age": 5, "incarnation": 4, "host": "a", "port": 1, "term": 7}
    return PeerHistory(**(usual | overrides))  # type: ignore[arg-type]


def judge_node(
    told: Mapping[int, PeerHistory], n_silent: int = 0, seconds: float = 0.0, *, has_moved: bool = False
) -> RestoredCopy | bool:
    """Judge as node 3, at generation 5 and term 7, with 100 log entries."""
    own = StartupState(NodeId(3), 5, HERE, has_moved, 7, 100)
    return detect_restore(
        own, {NodeId(node): record for node, record in told.items()}, VOTERS, n_silent, seconds
    )


def test_higher_generation_from_any_peer_proves_a_copy() -> None:
    copy = judge_node({9: remembered(age=6, is_doubtful=True)}, 2)
    assert isinstance(copy, RestoredCopy)
    assert not copy.is_all_stale, "some of its disks may be as old as they should be"
    assert numbers_in(copy.reason) == [9, 6, 5]


def test_current_leader_confirmation_suffices() -> None:
    assert judge_node({1: remembered(is_leader=True)}, 1) is True
    assert judge_node({1: remembered(is_leader=True, term=6)}, 1) is False, (
        "it is the leader of an earlier term"
    )


def test_missing_acknowledged_entries_prove_a_copy() -> None:
    assert judge_node({1: remembered(is_leader=True, acknowledged=100)}, 1) is True
    copy = judge_node({1: remembered(is_leader=True, acknowledged=101)}, 1)
    assert isinstance(copy, RestoredCopy)
    assert copy.is_all_stale
    # A later leader may have truncated the entry.
    deposed = remembered(is_leader=True, acknowledged=101, term=6)
    assert judge_node({1: deposed, 2: remembered()}) is True


def test_majority_is_needed_without_a_leader() -> None:
    assert judge_node({}, 2, 60.0) is False
    assert judge_node({1: remembered()}, 1) is False
    assert judge_node({1: remembered()}, 1, PEER_WAIT_SECONDS) is True
    assert judge_node({1: remembered(), 2: remembered()}) is True
    assert judge_node({1: remembered(is_doubtful=True)}, 1, 60.0) is False, "it may have forgotten it"
    assert judge_node({8: remembered(), 9: remembered()}, 2, 60.0) is False, "they have no vote"


def test_peers_that_remember_nothing_raise_no_objection() -> None:
    assert judge_node({1: PeerHistory(), 2: PeerHistory()}) is True


def test_duplicate_node_is_refused_unless_moved() -> None:
    reported = {1: remembered(is_leader=True, is_live=True, host="b", port=2)}
    assert judge_node(reported) is False, "it may only just have moved"
    with pytest.raises(RunsElsewhere, match=r"Node 3\b.*b:2"):
        judge_node(reported, seconds=SILENT_SECONDS)
    copy = judge_node(reported, seconds=SILENT_SECONDS, has_moved=True)
    assert isinstance(copy, RestoredCopy)
    assert (copy.original, copy.is_all_stale) == (THERE, True)
    assert judge_node({1: remembered(is_leader=True, is_live=True)}) is True, (
        "heard a moment ago, at this address"
    )


def test_disk_added_after_the_copy_is_missing() -> None:
    own = StartupState(NodeId(3), 5, HERE, False, 7, 100)
    new, old = remembered(age=7, disks=(DiskId(3), DiskId(8))), remembered(age=4, disks=(DiskId(2),))
    assert find_disks_added_since(own, [DiskId(3)], [new, old]) == [8]
    assert find_disks_added_since(own, [DiskId(3), DiskId(8)], [new, old]) == []
