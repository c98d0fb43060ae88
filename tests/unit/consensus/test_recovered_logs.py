"""Elections and replication after a disk has lost entries or a vote without a trace."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import combinations

import pytest

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import (
    AppendEntries,
    AppendRefused,
    AppendResponse,
    PreVote,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from blockstore.config import ELECTION_SECONDS_MAX, HEARTBEAT_SECONDS
from blockstore.consensus.election import RaftRole
from blockstore.consensus.log_view import CommittedEntriesLost, LeaderLacksCommits
from blockstore.consensus.recovered_logs import WAIT_SECONDS, count_skipped_terms, is_conclusive
from blockstore.ids import NodeId
from tests.unit.consensus.raft_group import A, B, C, RaftCoreGroup, entries

ELECTED_SECONDS = WAIT_SECONDS + 3 * ELECTION_SECONDS_MAX


def find_leaders(group: RaftCoreGroup) -> list[NodeId]:
    return [node for node, core in group.cores.items() if core.role is RaftRole.LEADER]


def lose_entry_of_bare_majority() -> RaftCoreGroup:
    """Commit entry 2 on A and B, then cut A off and restart B without that entry."""
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.cut = {C}
    group.propose(A, b"acknowledged")
    group.deliver()
    assert group.applied[A] == [1, 2]
    group.cut = {A}
    group.restart(B, n_entries=1, is_recovered=True)
    return group


@pytest.mark.parametrize("n_voters", range(2, 6))
def test_ballot_is_conclusive_exactly_if_no_single_loss_can_hide_a_commit(n_voters: int) -> None:
    voters = frozenset(map(NodeId, range(1, n_voters + 1)))
    subsets = [frozenset(nodes) for n in range(n_voters + 1) for nodes in combinations(voters, n)]
    majorities = [nodes for nodes in subsets if 2 * len(nodes) > n_voters]
    for ballot in majorities:
        for recovered in subsets:
            can_hide = any(ballot & holders <= {damaged} for holders in majorities for damaged in recovered)
            assert is_conclusive(ballot, recovered, voters) is not can_hide


def test_recovered_log_does_not_outvote_a_voter_that_returns_within_the_wait() -> None:
    group = lose_entry_of_bare_majority()
    group.pass_time(WAIT_SECONDS)
    group.cut = set()
    group.pass_time(ELECTED_SECONDS)
    assert find_leaders(group) == [A]
    assert all(core.log.entry(2).payload == b"acknowledged" for core in group.cores.values())


def test_voter_that_refuses_gets_a_full_wait_but_cannot_block_the_election() -> None:
    group = lose_entry_of_bare_majority()
    group.pass_time(WAIT_SECONDS - ELECTION_SECONDS_MAX)
    group.cut = set()

    def pass_time_without_campaign_of_a(seconds: float) -> None:
        end = group.now + seconds
        while group.now < end and not find_leaders(group):
            group.now += 0.05
            group.tick(B, C)
            group.deliver()

    pass_time_without_campaign_of_a(WAIT_SECONDS)
    assert not find_leaders(group)
    group.cores[A].commit_index = 1  # Otherwise it reports the loss.
    pass_time_without_campaign_of_a(ELECTED_SECONDS)
    assert find_leaders(group)


def test_restarted_bare_majority_elects_after_the_wait() -> None:
    group = RaftCoreGroup(A, B, C)
    group.cut = {A}
    for node in (B, C):
        group.restart(node, is_recovered=True)
    group.pass_time(WAIT_SECONDS)
    assert not find_leaders(group)
    group.pass_time(ELECTED_SECONDS - WAIT_SECONDS)
    assert len(find_leaders(group)) == 1


@pytest.mark.parametrize("nodes", [(A,), (A, B), (A, B, C)])
def test_restart_of_all_voters_does_not_wait(nodes: tuple[NodeId, ...]) -> None:
    group = RaftCoreGroup(*nodes)
    for node in nodes:
        group.restart(node, is_recovered=True)
    group.pass_time(ELECTION_SECONDS_MAX)
    assert len(find_leaders(group)) == 1


def test_failover_does_not_wait_once_a_leader_has_confirmed_the_logs() -> None:
    group = RaftCoreGroup(A, B, C)
    for node in (A, B, C):
        group.restart(node, is_recovered=True)
    group.elect(A)
    assert not any(core.voting.is_recovered for core in group.cores.values())
    group.cut = {A}
    group.pass_time(0.6)
    assert B in find_leaders(group)


@pytest.mark.parametrize(
    ("append", "is_confirmed"),
    [
        (AppendEntries(2, 1, 2, 2, 2), True),
        (AppendEntries(2, 1, 2, 2, 3), False),  # It lacks a committed entry.
        (AppendEntries(2, 1, 1, 1, 2), False),  # Its entry 2 has not been compared.
        (AppendEntries(3, 1, 2, 2, 2), False),  # The leader does not know the commit index yet.
    ],
)
def test_log_is_confirmed_by_matching_a_commit_of_the_leaders_term(
    append: AppendEntries, is_confirmed: bool
) -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 2)})
    core = group.restart(B, is_recovered=True)
    group.receive(B, A, append)
    assert core.voting.is_recovered is not is_confirmed


def test_recovered_voter_votes_only_after_its_pre_vote() -> None:
    """The request may be for a transfer, or for a term in which the voter has forgotten its vote."""
    group = RaftCoreGroup(A, B, C)
    group.restart(B, is_recovered=True)
    group.now += 1.0
    assert group.receive(B, C, RequestVote(1, 0, 0, handover=True)).hard_state == HardState(1)
    group.receive(B, C, PreVote(2, 0, 0))
    group.receive(B, C, RequestVote(2, 0, 0))
    assert group.sent(VoteResponse, B) == [(C, VoteResponse(1, False)), (C, VoteResponse(2, True))]


def test_recovered_voter_does_not_accept_a_transfer() -> None:
    group = lose_entry_of_bare_majority()
    group.receive(B, A, TimeoutNow(1))
    assert not group.sent(RequestVote, B)


def test_forgotten_vote_does_not_give_a_term_two_leaders() -> None:
    group = RaftCoreGroup(A, B, C)
    group.cut = {C}
    first_term = group.elect(A).term
    group.cut = {A}
    group.restart(B, HardState(), n_entries=0, is_recovered=True)
    group.pass_time(ELECTED_SECONDS)
    [leader] = find_leaders(group)
    assert group.cores[leader].term > first_term
    assert len({count_skipped_terms(node, {A, B, C}) for node in (A, B, C)}) == 3


def test_leader_repairs_a_follower_that_lost_acknowledged_entries() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.propose(A, b"x", b"y")
    group.deliver()
    group.restart(B, n_entries=1, is_recovered=True)
    group.pass_time(3 * HEARTBEAT_SECONDS)
    assert group.applied[B] == [1, 2, 3]


def test_late_refusal_is_not_taken_for_a_loss() -> None:
    group = RaftCoreGroup(A, B, C)
    leading = group.elect(A).leading
    assert leading is not None
    group.receive(A, B, AppendRefused(1, leading.rounds.last, 1, 0, 0))
    assert leading.progress[B].match == 1


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize(
    "append",
    [
        AppendEntries(5, 1, 2, 5, 0),
        AppendEntries(5, 1, 3, 5, 0),
        AppendEntries(5, 1, 1, 1, 0, entries(1, 5)[1:]),
    ],
)
def test_follower_detects_a_leader_without_its_committed_entries(
    append: AppendEntries, is_compacted: bool
) -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 1, 1)})
    group.receive(B, A, AppendEntries(1, 1, 3, 1, 3))
    if is_compacted:
        group.cores[B].compact(3)
    with pytest.raises(CommittedEntriesLost):
        group.receive(B, C, append)


def test_leader_detects_a_follower_that_has_committed_more_than_its_log() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    with pytest.raises(CommittedEntriesLost):
        group.receive(A, B, AppendResponse(1, 1, 5))


@pytest.mark.parametrize(
    ("remembered", "doubt", "is_rejected"),
    [((3, 1), 0, True), ((2, 1), 0, True), ((1, 1), 0, False), ((3, 2), 0, False), ((4, 1), 0, False),
     ((3, 1), 7, False)],
    ids=["later", "replaced", "earlier", "other term", "beyond the log", "in doubt"],
)  # fmt: skip
def test_restarted_follower_defends_only_a_remembered_commit_in_its_log(
    remembered: tuple[int, int], doubt: int, is_rejected: bool
) -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 1, 1)})
    core = group.restart(B, HardState(1, doubt=doubt), is_recovered=True)
    core.remember_commit(*remembered)
    with pytest.raises(LeaderLacksCommits) if is_rejected else nullcontext():
        group.receive(B, C, AppendEntries(5, 1, 1, 1, 0, entries(1, 5)[1:]))
    assert core.log.term_at(2) == (1 if is_rejected else 5)
