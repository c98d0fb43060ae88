"""Raft elections: pre-votes, votes and terms."""

from __future__ import annotations

import math
import random

import pytest

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import (
    NO_NODE,
    Members,
    PreVote,
    PreVoteResponse,
    RaftMessage,
    RequestVote,
    VoteResponse,
)
from blockstore.config import ELECTION_SECONDS_MAX, ELECTION_SECONDS_MIN
from blockstore.consensus.election import RaftElection, RaftRole
from blockstore.consensus.log_view import LogView
from blockstore.consensus.membership import RaftMembership
from blockstore.ids import NodeId
from tests.unit.consensus.raft_group import A, B, C, D, E, entries

NOW = 100.0


class ElectionHarness:
    """Node A of five in term 3, with entries of terms 1 and 2 and no recent leader contact."""

    def __init__(self, vote: NodeId = NO_NODE, doubt: int = 0) -> None:
        self.sent: list[tuple[NodeId, RaftMessage]] = []
        self.at_once: list[tuple[NodeId, RaftMessage]] = []
        members = RaftMembership(0, Members((A, B, C, D, E)))
        self.voting = RaftElection(
            A, HardState(3, vote, doubt), LogView(0, 0, entries(1, 2)), members,
            lambda to, message: self.sent.append((to, message)),
            lambda to, message: self.at_once.append((to, message)),
            random.Random(1), 0.0,
        )  # fmt: skip

    def asked(self, vote: RequestVote, sender: NodeId = B, now: float = NOW) -> bool | None:
        """Return whether the vote was granted, or None if there was no response."""
        self.sent.clear()
        self.voting.on_vote(sender, vote, now)
        if not self.sent:
            return None
        [(to, answer)] = self.sent
        assert isinstance(answer, VoteResponse)
        assert (to, answer.term) == (sender, self.voting.term)
        return answer.granted


def test_pre_vote_majority_starts_election_and_vote_majority_wins() -> None:
    harness = ElectionHarness()
    voting = harness.voting
    assert not voting.start_pre_vote(NOW)
    assert {to for to, _ in harness.at_once} == {B, C, D, E}
    assert {message for _, message in harness.at_once} == {PreVote(4, 2, 2)}
    assert (voting.term, voting.role) == (3, RaftRole.PRE_CANDIDATE)
    for answer in (PreVoteResponse(4, True), PreVoteResponse(4, True), PreVoteResponse(3, False)):
        assert not voting.on_pre_vote_response(B, answer, NOW)
    assert not voting.on_pre_vote_response(C, PreVoteResponse(3, True), NOW), "asked in another term"
    assert voting.role is RaftRole.PRE_CANDIDATE
    assert not voting.on_pre_vote_response(C, PreVoteResponse(4, True), NOW)
    assert (voting.term, voting.vote, voting.role) == (4, A, RaftRole.CANDIDATE)
    assert {message for _, message in harness.sent} == {RequestVote(4, 2, 2)}
    for sender, vote in (
        (B, VoteResponse(4, True)),
        (B, VoteResponse(4, True)),
        (C, VoteResponse(4, False)),
        (D, VoteResponse(3, True)),
    ):
        assert not voting.on_vote_response(sender, vote, NOW)
        assert voting.role is RaftRole.CANDIDATE
    assert voting.on_vote_response(E, VoteResponse(4, True), NOW)
    assert (voting.role, voting.leader) == (RaftRole.LEADER, A)
    assert not voting.on_vote_response(D, VoteResponse(4, True), NOW), "it leads already"


def test_unsolicited_vote_responses_are_ignored() -> None:
    voting = ElectionHarness().voting
    for sender in (B, C, D):
        assert not voting.on_pre_vote_response(sender, PreVoteResponse(4, True), NOW)
        assert not voting.on_vote_response(sender, VoteResponse(3, True), NOW)
    assert (voting.role, voting.term) == (RaftRole.FOLLOWER, 3)


@pytest.mark.parametrize("is_pre_vote", [True, False])
def test_later_term_in_response_makes_candidate_a_follower(is_pre_vote: bool) -> None:
    voting = ElectionHarness(vote=A).voting
    voting.campaign(NOW)
    if is_pre_vote:
        assert not voting.on_pre_vote_response(B, PreVoteResponse(9, False), NOW)
    else:
        assert not voting.on_vote_response(B, VoteResponse(9, False), NOW)
    assert (voting.role, voting.term, voting.vote, voting.leader) == (RaftRole.FOLLOWER, 9, NO_NODE, NO_NODE)


def test_each_attempt_resets_election_timer() -> None:
    voting = ElectionHarness().voting
    voting.on_leader_message(3, B, NOW - 1)
    for begin in (voting.start_pre_vote, voting.campaign):
        voting.election_at = 0.0
        begin(NOW)
        assert voting.election_at >= NOW + ELECTION_SECONDS_MIN
        assert voting.leader == NO_NODE


def test_vote_is_granted_once_per_term_and_never_for_old_terms() -> None:
    harness = ElectionHarness()
    assert harness.asked(RequestVote(2, 9, 9)) is False
    assert harness.voting.vote == NO_NODE
    harness.voting.election_at = 0.0
    assert harness.asked(RequestVote(3, 2, 2)) is True
    assert harness.voting.election_at >= NOW + ELECTION_SECONDS_MIN, "it lets the one it chose begin"
    assert harness.asked(RequestVote(3, 9, 9), C) is False
    assert harness.asked(RequestVote(3, 2, 2), B) is True
    assert harness.asked(RequestVote(4, 2, 2), C) is True
    assert (harness.voting.term, harness.voting.vote) == (4, C)
    assert harness.asked(RequestVote(5, 1, 2), D) is False, "its log is shorter"
    assert (harness.voting.term, harness.voting.vote) == (5, NO_NODE)


def test_member_with_live_leader_withholds_vote_and_rejects_old_terms() -> None:
    harness = ElectionHarness()
    harness.voting.on_leader_message(3, C, NOW)
    assert harness.asked(RequestVote(3, 9, 9)) is None
    assert harness.asked(RequestVote(4, 9, 9)) is None
    assert harness.asked(RequestVote(3, 9, 9, handover=True)) is None
    assert harness.asked(RequestVote(2, 9, 9)) is False
    assert harness.voting.term == 3
    assert harness.asked(RequestVote(4, 9, 9, handover=True)) is True
    harness.voting.on_leader_message(4, C, NOW)
    assert harness.asked(RequestVote(5, 9, 9), now=NOW + ELECTION_SECONDS_MIN) is True


@pytest.mark.parametrize(
    ("asked", "answer"),
    [
        (PreVote(4, 2, 2), PreVoteResponse(4, True)), (PreVote(9, 1, 3), PreVoteResponse(9, True)),
        (PreVote(3, 2, 2), PreVoteResponse(3, False)), (PreVote(4, 1, 2), PreVoteResponse(3, False)),
        (PreVote(4, 9, 1), PreVoteResponse(3, False)),
    ],
)  # fmt: skip
def test_a_pre_vote_is_answered_and_changes_nothing(asked: PreVote, answer: PreVoteResponse) -> None:
    harness = ElectionHarness()
    before = harness.voting.hard_state, harness.voting.election_at
    harness.voting.on_pre_vote(B, asked, NOW)
    assert (harness.at_once, harness.sent) == ([(B, answer)], [])
    assert (harness.voting.hard_state, harness.voting.election_at) == before
    harness.voting.on_leader_message(3, C, NOW)
    harness.voting.on_pre_vote(B, asked, NOW)
    assert harness.at_once[-1] == (B, PreVoteResponse(3, False))


def test_vote_is_kept_within_a_term_and_cleared_after_it() -> None:
    voting = ElectionHarness(vote=B).voting
    voting.follow(3, C, NOW)
    assert (voting.vote, voting.leader) == (B, C)
    voting.follow(4, C, NOW)
    assert (voting.term, voting.vote) == (4, NO_NODE)


def win(voting: RaftElection, now: float, *, handover: bool = False) -> None:
    voting.campaign(now, handover)
    voting.on_vote_response(B, VoteResponse(voting.term, True), now)
    assert voting.on_vote_response(C, VoteResponse(voting.term, True), now)


def test_only_an_ordinary_election_proves_that_earlier_leases_ended() -> None:
    voting = ElectionHarness().voting
    win(voting, NOW)
    assert voting.earlier_leases_ended_by == NOW
    voting.follow(voting.term + 1, NO_NODE, NOW)
    win(voting, NOW + 10, handover=True)
    assert voting.earlier_leases_ended_by == math.inf


def election_of(me: NodeId, n_voters: int) -> RaftElection:
    members = RaftMembership(0, Members(tuple(NodeId(n) for n in range(1, n_voters + 1))))
    return RaftElection(
        me, HardState(3), LogView(0, 0, ()), members, lambda *_: None, lambda *_: None, random.Random(me), NOW
    )


def test_restarted_sole_voter_may_be_within_its_own_earlier_lease() -> None:
    voting = election_of(A, 1)
    assert voting.campaign(NOW)
    assert voting.earlier_leases_ended_by == math.inf


def test_resigned_leader_votes_only_for_a_successor_until_its_lease_has_run_out() -> None:
    harness = ElectionHarness()
    win(harness.voting, NOW)
    harness.voting.follow(4, NO_NODE, NOW)
    assert harness.asked(RequestVote(5, 9, 9), now=NOW + 0.99 * ELECTION_SECONDS_MIN) is None
    assert harness.asked(RequestVote(5, 9, 9, True), now=NOW) is True


@pytest.mark.parametrize("n_voters", [3, 5, 50])
def test_voters_campaign_in_turns_within_the_election_timeout(n_voters: int) -> None:
    timeouts: list[float] = []
    for number in range(1, n_voters + 1):
        if number != B:
            voting = election_of(NodeId(number), n_voters)
            voting.on_leader_message(3, B, NOW)
            timeouts.append(voting.election_at - NOW)
    assert all(ELECTION_SECONDS_MIN <= timeout <= ELECTION_SECONDS_MAX for timeout in timeouts)
    assert timeouts[:4] == pytest.approx([0.51, 0.57, 0.63, 0.69][: n_voters - 1])
