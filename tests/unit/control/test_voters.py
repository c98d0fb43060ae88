from __future__ import annotations

import dataclasses
from collections import Counter

import pytest
from msgspec.structs import replace

from blockstore import config
from blockstore.codec.files.control_record import NodeRecord
from blockstore.control.state.voters import (
    VoterCandidate,
    VoterConfiguration,
    is_needed_for_quorum,
    next_membership,
    target_voter_count,
)
from blockstore.ids import NodeId

LONG = config.VOTER_DEAD_SECONDS + 1


def node(
    number: int, *, silent: float = 0.0, lag: int = 0, zone: tuple[str, ...] = (), state: str = "active"
) -> VoterCandidate:
    record = NodeRecord(NodeId(number), 1, "host", number, number, "", "", b"", zone, "", state)
    return VoterCandidate(record, silent < config.NODE_LEASE_SECONDS, silent, lag)


def members(voters: set[int], learners: set[int] = set()) -> VoterConfiguration:  # noqa: B006  # never changed
    return VoterConfiguration(frozenset(map(NodeId, voters)), frozenset(map(NodeId, learners)))


def settle(now: VoterConfiguration, nodes: list[VoterCandidate], leader: int = 1) -> VoterConfiguration:
    """Apply membership changes until none is due, checking that each changes at most one voter."""
    for _ in range(80):
        following = next_membership(now, nodes, NodeId(leader))
        if following is None:
            return now
        assert len(now.voters ^ following.voters) <= 1
        assert not following.voters & following.learners
        assert NodeId(leader) in following.voters
        now = following
    raise AssertionError("it never comes to rest")


@pytest.mark.parametrize(("n_nodes", "n_voters"), [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (50, 5)])
def test_one_three_or_five_nodes_vote_and_all_others_learn(n_nodes: int, n_voters: int) -> None:
    assert target_voter_count(n_nodes) == n_voters
    final = settle(members({1}), [node(number) for number in range(1, n_nodes + 1)])
    assert len(final.voters) == n_voters
    assert len(final.voters | final.learners) == n_nodes


def test_voters_are_spread_over_zones() -> None:
    rooms = ["a", "a", "a", "b", "b", "c"]
    nodes = [node(number, zone=(room, f"rack-{number}")) for number, room in enumerate(rooms, 1)]
    final = settle(members({1}, {2, 3, 4, 5, 6}), nodes[:4] + nodes[5:])
    assert {1, 4, 6} <= final.voters


def test_a_learner_far_behind_or_dead_is_not_promoted() -> None:
    late = [node(1), node(2, lag=config.VOTER_LAG_ENTRIES_MAX + 1), node(3)]
    assert next_membership(members({1}, {2, 3}), late, NodeId(1)) is None
    dead = [node(1), node(2, silent=5.0), node(3)]
    assert next_membership(members({1}, {2, 3}), dead, NodeId(1)) is None


def test_a_voter_dead_for_long_is_replaced_if_another_is_live() -> None:
    nodes = [node(1), node(2, silent=LONG), node(3), node(4)]
    first = next_membership(members({1, 2, 3}, {4}), nodes, NodeId(1))
    # Removing first means that no majority needs both the dead and the new voter.
    assert first == members({1, 3}, {2, 4})
    assert settle(members({1, 2, 3}, {4}), nodes) == members({1, 3, 4}, {2})


def test_a_voter_dead_for_a_short_time_or_without_a_successor_stays() -> None:
    assert (
        next_membership(members({1, 2, 3}, {4}), [node(1), node(2, silent=60.0), node(3), node(4)], NodeId(1))
        is None
    )
    assert next_membership(members({1, 2, 3}), [node(1), node(2, silent=LONG), node(3)], NodeId(1)) is None
    both = [node(1), node(2, silent=LONG), node(3), node(4, silent=LONG)]
    assert next_membership(members({1, 2, 3}, {4}), both, NodeId(1)) is None


def test_nodes_that_are_gone_leave_and_the_leader_keeps_its_vote() -> None:
    assert settle(members({1, 2, 3}, {4}), [node(1)], leader=1) == members({1})
    assert 3 in settle(members({1, 2, 3}), [node(1), node(3)], leader=3).voters


def on_machines(layout: str, silent: str = "") -> list[VoterCandidate]:
    """Return a node for each letter, which names its machine. Machines in `silent` have just failed."""
    nodes = [node(number, silent=5.0 * (name in silent)) for number, name in enumerate(layout, 1)]
    return [
        dataclasses.replace(candidate, record=replace(candidate.record, machine=name))
        for candidate, name in zip(nodes, layout, strict=True)
    ]


@pytest.mark.parametrize("n_first_voters", [1, 3, 5])
@pytest.mark.parametrize(
    ("layout", "expected"),
    [
        ("aaaabbbbcccc", [1, 1, 1]),
        ("aaaaabcd", [1, 1, 1]),
        ("aaaaabbcde", [1, 1, 1, 1, 1]),
        ("aaaaabbb", [2, 3]),
        ("aaaaa", [5]),
    ],
)
def test_voters_move_to_distinct_machines(layout: str, expected: list[int], n_first_voters: int) -> None:
    final = settle(members(set(range(1, n_first_voters + 1))), on_machines(layout))
    assert sorted(Counter(layout[voter - 1] for voter in final.voters).values()) == expected


def test_voter_moves_by_promotion_first_and_only_while_all_are_live() -> None:
    crowded = members({1, 2, 3}, {4})
    assert next_membership(crowded, on_machines("aabc"), NodeId(1)) == members({1, 2, 3, 4})
    assert next_membership(crowded, on_machines("aabc", silent="b"), NodeId(1)) is None


def test_silent_voter_is_demoted_before_a_live_one() -> None:
    following = next_membership(members({1, 2, 3, 4, 5}), on_machines("abbcc", silent="b"), NodeId(1))
    assert following == members({1, 2, 4, 5}, {3})


def test_retiring_sole_voter_hands_its_vote_over():
    nodes = [node(1, state="retiring"), node(2)]
    assert settle(members({1}, {2}), nodes) == members({1, 2})
    assert settle(members({1, 2}), nodes, leader=2) == members({2}, {1})
    assert settle(members({1}, {2}), [node(1, state="retiring"), node(2, silent=5.0)]) == members({1}, {2})


@pytest.mark.parametrize(
    ("voters", "live", "is_needed"),
    [({1}, {1, 2}, True), ({1, 2}, {1, 2}, True), ({1, 2, 3}, {1, 2}, True), ({1, 2, 3}, {1, 2, 3}, False),
     ({2}, {1, 2}, False), ({1, 2, 3}, {2, 3}, False)],
)  # fmt: skip
def test_quorum_needs_a_node(voters, live, is_needed):
    assert is_needed_for_quorum(1, frozenset(voters), frozenset(live)) == is_needed
