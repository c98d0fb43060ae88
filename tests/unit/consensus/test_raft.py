"""The Raft core: rules from the papers, and regressions known from other implementations.

"Paper" is Ongaro & Ousterhout's extended version; "dissertation" is Ongaro's.
"""

from __future__ import annotations

import pytest

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import (
    NO_NODE,
    NOOP,
    AppendEntries,
    AppendRefused,
    AppendResponse,
    Members,
    PreVote,
    PreVoteResponse,
    ReadIndexResponse,
    RequestVote,
    SnapshotOffer,
    TimeoutNow,
    VoteResponse,
)
from blockstore.config import (
    CLOCK_DRIFT_MAX,
    ELECTION_SECONDS_MAX,
    ELECTION_SECONDS_MIN,
    HEARTBEAT_SECONDS,
    RAFT_UNCOMMITTED_MAX,
)
from blockstore.consensus.election import RaftRole
from blockstore.consensus.raft import Raft
from blockstore.errors import Busy, InvalidRequest, NotLeader, ProtocolViolation
from blockstore.ids import NodeId
from tests.unit.consensus.raft_group import A, B, C, D, E, RaftCoreGroup, entries

# --- elections (paper 5.2, 5.4.1)


def test_single_member_leads_immediately() -> None:
    group = RaftCoreGroup(A)
    group.act(A, group.cores[A].start(0.0))
    assert group.cores[A].role is RaftRole.LEADER
    assert group.applied[A] == [1]  # its no-op


def test_a_follower_that_hears_nothing_is_elected_and_writes_a_no_op() -> None:
    group = RaftCoreGroup(A, B, C)
    leader = group.elect(A)
    assert leader.role is RaftRole.LEADER
    assert leader.log.entry(1).kind == NOOP
    assert [group.cores[node].leader for node in (A, B, C)] == [A, A, A]
    assert [group.applied[node] for node in (A, B, C)] == [[1], [1], [1]]


def test_each_server_votes_for_at_most_one_candidate_in_a_term_first_come() -> None:
    group = RaftCoreGroup(A, B, C)
    group.receive(C, A, RequestVote(5, 0, 0))
    group.receive(C, B, RequestVote(5, 0, 0))
    group.receive(C, A, RequestVote(5, 0, 0))  # its answer was lost
    granted = [
        (to, answer.granted) for to, answer in group.sent(VoteResponse, C) if isinstance(answer, VoteResponse)
    ]
    assert granted == [(A, True), (B, False), (A, True)]


def test_a_vote_survives_a_restart() -> None:
    group = RaftCoreGroup(A, B, C)
    group.receive(C, A, RequestVote(5, 0, 0))
    group.restart(C)
    group.now += 1
    group.wire.clear()
    group.receive(C, B, RequestVote(5, 0, 0))
    assert group.sent(VoteResponse, C) == [(B, VoteResponse(5, False))]


def test_a_vote_is_not_sent_before_it_is_durable() -> None:
    group = RaftCoreGroup(A, B, C)
    group.slow[C] = []
    group.receive(C, A, RequestVote(5, 0, 0))
    assert group.wire == []
    group.sync(C)
    assert group.sent(VoteResponse, C) == [(A, VoteResponse(5, True))]


def test_vote_superseded_by_later_term_is_not_sent() -> None:
    group = RaftCoreGroup(A, B, C)
    group.slow[C] = []
    group.receive(C, A, RequestVote(5, 0, 0))
    group.receive(C, B, RequestVote(6, 0, 0))
    group.sync(C)
    assert group.sent(VoteResponse, C) == [(B, VoteResponse(6, True))]


def test_a_candidate_asks_for_votes_once_its_own_is_durable() -> None:
    group = RaftCoreGroup(A, B, C)
    group.slow[A] = []
    group.now += 2
    group.tick(A)
    group.receive(A, B, PreVoteResponse(1, True))
    assert group.cores[A].role is RaftRole.CANDIDATE
    assert group.sent(RequestVote, A) == []
    group.sync(A)
    assert [to for to, _ in group.sent(RequestVote, A)] == [B, C]


@pytest.mark.parametrize(
    ("asked", "granted"),
    [((2, 2), False), ((3, 2), False), ((2, 3), False), ((3, 3), True), ((4, 3), True), ((1, 4), True)],
)
def test_a_voter_denies_its_vote_if_its_own_log_is_more_up_to_date(
    asked: tuple[int, int], granted: bool
) -> None:
    group = RaftCoreGroup(A, B, C, logs={C: (1, 2, 3)})
    group.receive(C, A, PreVote(7, *asked))
    group.receive(C, A, RequestVote(7, *asked))
    assert [
        message.granted
        for _, message in group.sent(PreVoteResponse, C)
        if isinstance(message, PreVoteResponse)
    ] == [granted]
    assert group.sent(VoteResponse, C) == [(A, VoteResponse(7, granted))]


def test_a_candidate_that_hears_a_leader_of_its_term_follows() -> None:
    group = RaftCoreGroup(A, B, C)
    group.cut = {B, C}
    group.now += 2
    group.tick(A)
    group.receive(A, B, PreVoteResponse(1, True))
    assert group.cores[A].role is RaftRole.CANDIDATE
    group.receive(A, B, AppendEntries(1, 1, 0, 0, 0))
    assert (group.cores[A].role, group.cores[A].leader) == (RaftRole.FOLLOWER, B)


def test_if_a_server_hears_of_a_higher_term_it_becomes_a_follower_of_it() -> None:
    group = RaftCoreGroup(A, B, C)
    leader = group.elect(A)
    group.receive(A, B, AppendRefused(9, 1, 0, 0, 0))
    assert (leader.role, leader.term) == (RaftRole.FOLLOWER, 9)
    assert group.hard[A].term == 9


def test_a_request_of_an_old_term_is_refused_with_the_new_one() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.elect(B)
    group.wire.clear()
    group.receive(C, A, AppendEntries(1, 7, 1, 1, 1))
    assert group.sent(AppendRefused, C) == [(A, AppendRefused(2, 7, 1, 0, 0))]


def test_election_timers_are_drawn_at_random() -> None:
    group = RaftCoreGroup(A, B, C, D, E)
    due = {core.next_tick for core in group.cores.values()}
    assert len(due) == 5
    assert all(ELECTION_SECONDS_MIN <= when <= ELECTION_SECONDS_MAX for when in due)


# --- the log (paper 5.3, 5.4)


def test_follower_rejects_append_without_previous_entry() -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 1)})
    group.receive(B, A, AppendEntries(3, 1, 5, 3, 0))
    assert group.sent(AppendRefused, B) == [(A, AppendRefused(3, 1, 5, 2, 1))]
    assert group.terms(B) == (1, 1)


def test_a_conflicting_entry_is_deleted_with_all_that_follow_it() -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 1, 2, 2, 2)})
    new = entries(1, 1, 2, 3)[3:]
    group.receive(B, A, AppendEntries(3, 1, 3, 2, 0, new))
    assert group.terms(B) == (1, 1, 2, 3)


def test_late_append_keeps_matching_entries() -> None:
    group = RaftCoreGroup(A, B, C, logs={B: (1, 1, 1, 1)})
    group.receive(B, A, AppendEntries(1, 1, 1, 1, 0, entries(1, 1)[1:]))
    assert group.terms(B) == (1, 1, 1, 1)
    # The follower does not know whether its later entries match.
    assert group.sent(AppendResponse, B) == [(A, AppendResponse(1, 1, 2))]


@pytest.mark.parametrize(
    "follower",
    [
        (1, 1, 1, 4, 4, 5, 5, 6, 6),  # figure 7: a
        (1, 1, 1, 4),  # b
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),  # c
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),  # d
        (1, 1, 1, 4, 4, 4, 4),  # e
        (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),  # f
    ],
)
def test_the_leader_brings_the_logs_of_figure_7_to_its_own(follower: tuple[int, ...]) -> None:
    leader = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    group = RaftCoreGroup(A, B, C, logs={A: leader, B: follower, C: leader})
    for node in (A, B, C):
        group.cores[node].voting.term = 7
    group.elect(A)
    group.propose(A, b"x")
    group.deliver()
    assert group.terms(A) == (*leader, 8, 8)
    assert group.terms(B) == group.terms(C) == group.terms(A)


def test_log_backtracking_skips_entire_terms() -> None:
    group = RaftCoreGroup(A, B, C, logs={A: (1, *[5] * 100), B: (1, *[2] * 30, *[3] * 30, *[4] * 30)})
    group.elect(A)
    group.cut = {C}
    group.wire.clear()
    core = group.cores[A]
    assert core.leading is not None
    assert core.leading.progress[B].match == 102


def test_an_entry_is_committed_when_a_majority_has_it_durably() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.slow = {B: [], C: []}
    group.propose(A, b"x")
    group.deliver()
    assert core.commit_index == 1
    group.sync(B)
    group.deliver()
    assert core.commit_index == 2
    assert group.applied[A] == [1, 2]


def test_the_leader_itself_counts_only_what_is_on_its_disk() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.slow = {A: []}
    group.cut = {C}
    group.propose(A, b"x")
    group.deliver()
    assert core.commit_index == 1
    group.sync(A)
    assert core.commit_index == 2


def test_an_entry_replaced_while_it_was_written_is_not_acknowledged() -> None:
    group = RaftCoreGroup(A, B, C)
    group.slow = {C: []}
    group.receive(C, A, AppendEntries(1, 1, 0, 0, 0, entries(1, 1)))
    group.receive(C, B, AppendEntries(2, 1, 0, 0, 0, entries(2, 2)))
    first, second = group.slow[C]
    core = group.cores[C]
    assert core.persisted(first.hard_state, first.persist[-1], group.now).send == ()
    ready = core.persisted(second.hard_state, second.persist[-1], group.now)
    assert ready.send == ((B, AppendResponse(2, 1, 2)),)


def test_a_follower_acknowledges_only_what_is_on_its_disk() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.slow = {C: []}
    group.propose(A, b"x")
    group.deliver()
    group.wire.clear()
    group.receive(C, A, AppendEntries(1, 9, 2, 1, 1))  # a heartbeat is answered all the same
    assert group.wire == [(C, A, AppendResponse(1, 9, 1))]
    group.wire.clear()
    group.sync(C)
    assert group.sent(AppendResponse, C)[-1] == (A, AppendResponse(1, group.cores[A].term, 2))


def test_only_entries_of_its_own_term_are_committed_by_counting() -> None:
    """Figure 8: S1 leads again in term 4 and replicates its entry of term 2 to a majority; it may be lost."""
    group = RaftCoreGroup(A, B, C, D, E, logs={A: (1, 2), B: (1, 2), C: (1,), D: (1,), E: (1, 3)})
    core = group.cores[A]
    core.voting.term = 3
    group.slow = {A: []}
    group.now += 2
    group.tick(A)
    for node in (B, C, D):
        group.receive(A, node, PreVoteResponse(4, True))
    for node in (B, C, D):
        group.receive(A, node, VoteResponse(4, True))
    for node in (B, C, D):
        group.receive(A, node, AppendResponse(4, 1, 2))
    assert core.commit_index == 0
    group.sync(A)
    for node in (B, C):
        group.receive(A, node, AppendResponse(4, 1, 3))
    assert core.commit_index == 3


def test_commit_index_reaches_followers_immediately() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.propose(A, b"x")
    group.deliver()
    assert group.applied == {A: [1, 2], B: [1, 2], C: [1, 2]}


def test_lost_entries_are_found_by_the_next_heartbeat() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {B}
    group.propose(A, b"x", b"y")
    group.deliver()
    group.cut = set()
    group.pass_time(2 * HEARTBEAT_SECONDS)
    assert group.applied[B] == [1, 2, 3]
    assert core.leading is not None
    assert core.leading.progress[B].match == 3


def test_duplicated_and_reordered_messages_are_harmless() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    for n in range(10):
        group.propose(A, b"%d" % n)
    group.wire = [*reversed(group.wire), *group.wire, *reversed(group.wire)]
    group.deliver()
    group.pass_time(0.3)
    assert group.applied[A] == group.applied[B] == group.applied[C] == list(range(1, 12))


def test_append_replacing_committed_entry_is_rejected() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.propose(A, b"x")
    group.deliver()
    before = (group.terms(B), group.cores[B].term)
    with pytest.raises(ProtocolViolation):
        group.receive(B, C, AppendEntries(8, 1, 1, 1, 1, entries(1, 8)[1:]))
    assert (group.terms(B), group.cores[B].term) == before


def test_two_leaders_of_one_term_are_refused() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    with pytest.raises(ProtocolViolation):
        group.receive(A, B, AppendEntries(core.term, 1, 0, 0, 0))
    assert core.role is RaftRole.LEADER


def test_proposals_are_bounded_and_only_for_the_leader() -> None:
    group = RaftCoreGroup(A, B, C)
    with pytest.raises(NotLeader):
        group.propose(B, b"x")
    group.elect(A)
    group.cut = {B, C}
    with pytest.raises(Busy):
        group.propose(A, *[b"x"] * (RAFT_UNCOMMITTED_MAX + 1))


# --- pre-vote, check-quorum, leases (dissertation 6.2, 6.4.1, 9.6); killers 18, 19, 20


def test_rejoining_member_does_not_depose_leader() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {C}
    group.pass_time(10)
    assert group.cores[C].term == core.term  # a pre-vote changes nothing
    group.cut = set()
    group.pass_time(2)
    assert core.role is RaftRole.LEADER
    assert group.cores[C].leader == A


def test_a_member_that_hears_its_leader_ignores_a_higher_term() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.receive(B, C, RequestVote(50, 99, 50))
    group.receive(A, C, RequestVote(50, 99, 50))
    assert (core.term, group.cores[B].term) == (1, 1)
    assert core.role is RaftRole.LEADER


def test_resignation_hands_over_to_most_up_to_date_voter() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.deaf = {B}
    group.propose(A, b"x")
    group.deliver()
    group.deaf = set()
    before = group.now
    group.act(A, group.cores[A].resign(group.now))
    assert (group.cores[A].role, group.cores[A].lease_until) == (RaftRole.FOLLOWER, 0.0)
    group.deliver()
    # no election timeout elapsed, although every member had just heard from the leader
    assert group.now == before
    assert group.cores[C].role is RaftRole.LEADER
    assert [group.cores[node].leader for node in (A, B, C)] == [C, C, C]
    assert group.terms(B) == (1, 1, 2)  # committed entries are preserved


def test_stale_or_foreign_handover_request_is_ignored() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.receive(B, C, TimeoutNow(1))  # not from the leader it knows
    group.receive(B, A, TimeoutNow(0))
    group.receive(A, C, TimeoutNow(1))
    assert [group.cores[node].term for node in (A, B, C)] == [1, 1, 1]
    group.elect(B)
    group.receive(C, A, TimeoutNow(1))
    assert [group.cores[node].leader for node in (A, B, C)] == [B, B, B]


def test_handover_vote_needs_a_later_term() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.receive(B, C, RequestVote(1, 1, 1, handover=True))
    assert group.cores[B].leader == A
    group.receive(B, C, RequestVote(2, 1, 1, handover=True))
    assert group.cores[B].term == 2


def test_leader_without_reachable_successor_does_not_resign() -> None:
    alone = RaftCoreGroup(A)
    alone.act(A, alone.cores[A].start(0.0))
    alone.act(A, alone.cores[A].resign(alone.now))
    assert alone.cores[A].role is RaftRole.LEADER
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.now += ELECTION_SECONDS_MAX
    group.act(A, core.resign(group.now))
    assert core.role is RaftRole.LEADER
    group.act(B, group.cores[B].resign(group.now))  # a follower has nothing to resign
    assert group.cores[B].leader == A


def test_member_in_doubt_ignores_handover_request() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.restart(C, HardState(1, doubt=7))
    group.receive(C, A, TimeoutNow(1))
    assert group.cores[C].role is RaftRole.FOLLOWER


def test_restarted_member_withholds_votes_for_an_election_timeout() -> None:
    """The lease of a leader may depend on an acknowledgment sent before the restart."""
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.restart(B)
    group.wire.clear()
    group.receive(B, C, PreVote(2, 9, 1))
    group.receive(B, C, RequestVote(2, 9, 1))
    assert group.sent(PreVoteResponse, B) == [(C, PreVoteResponse(1, False))]
    assert group.sent(VoteResponse, B) == []
    group.now += ELECTION_SECONDS_MIN
    group.receive(B, C, RequestVote(2, 9, 1))
    assert group.sent(VoteResponse, B) == [(C, VoteResponse(2, True))]


def test_a_leader_without_a_majority_steps_down_after_an_election_timeout() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {B, C}
    group.pass_time(ELECTION_SECONDS_MAX - 0.1)
    assert core.role is RaftRole.LEADER
    group.pass_time(0.3)
    assert core.leading is None
    assert core.lost_quorum == (1, 2)
    assert core.lease_until == 0


def test_paused_leader_retries_heartbeats_before_stepping_down() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.now += 5
    group.tick(A)
    assert core.role is RaftRole.LEADER
    assert core.lease_until < group.now
    group.deliver()
    assert core.lease_until > group.now


def test_leader_that_cannot_receive_steps_down() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.deaf = {A}
    group.pass_time(5)
    assert core.leading is None
    assert {group.cores[B].leader, group.cores[C].leader} <= {B, C}
    assert group.cores[B].leader == group.cores[C].leader


def test_follower_that_cannot_receive_does_not_disrupt_leader() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.deaf = {C}
    group.pass_time(10)
    assert core.role is RaftRole.LEADER
    assert core.term == 1


def test_one_broken_link_leaves_the_leader_in_place() -> None:
    """A partial partition between A and C must not cause endless elections (Cloudflare, 2020)."""
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    for _ in range(100):
        group.now += 0.05
        group.tick()
        for _ in range(20):
            group.wire = [(s, t, m) for s, t, m in group.wire if {s, t} != {A, C}]
            group.deliver(1)
    assert core.role is RaftRole.LEADER
    assert core.term == 1


def test_a_short_log_with_a_high_term_does_not_block_the_others() -> None:
    """Pre-vote with check-quorum left other implementations leaderless (etcd 8501, TiKV 3270)."""
    group = RaftCoreGroup(A, B, C, logs={A: (1, 1, 1), B: (1, 1, 1), C: (1,)})
    group.cores[C].voting.term = 9
    group.cut = {B}
    group.pass_time(10)
    assert group.cores[A].role is RaftRole.LEADER
    assert group.cores[A].term > 9
    assert group.cores[C].leader == A


def test_member_with_higher_term_rejoins_after_one_election() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.cores[C].voting.term = 5
    group.pass_time(5)
    leaders = {core.leader for core in group.cores.values()}
    assert len(leaders) == 1
    assert next(iter(leaders)) != NO_NODE
    terms = {core.term for core in group.cores.values()}
    group.pass_time(10)
    assert {core.term for core in group.cores.values()} == terms


def test_lease_starts_at_send_time_and_allows_for_drift() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    sent = group.now = group.now + HEARTBEAT_SECONDS
    group.tick(A)
    group.now += 0.05
    group.deliver()
    assert core.lease_until == pytest.approx(sent + ELECTION_SECONDS_MIN * (1 - CLOCK_DRIFT_MAX))


def test_no_lease_from_a_minority() -> None:
    group = RaftCoreGroup(A, B, C, D, E)
    core = group.elect(A)
    until = core.lease_until
    group.cut = {C, D, E}
    group.pass_time(0.3)
    assert core.lease_until <= until


# --- reads (dissertation 6.4)


def test_a_read_waits_for_a_round_begun_after_it() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.now += HEARTBEAT_SECONDS
    group.tick(A)  # a round is in flight
    group.act(A, core.read([7], group.now))
    assert core.leading is not None
    in_flight = core.leading.rounds.last
    assert [
        message.round for _, message in group.sent(AppendEntries, A) if isinstance(message, AppendEntries)
    ] == [in_flight] * 2
    group.deliver(2)
    assert group.reads[A] == {}  # that round's answers do not prove it
    group.deliver()
    assert group.reads[A] == {7: 1}


def elected_without_commit(group: RaftCoreGroup) -> Raft:
    """Elect A without any acknowledgment of its no-op entry."""
    group.now += 2
    group.tick(A)
    for node in (B, C):
        group.receive(A, node, PreVoteResponse(1, True))
    for node in (B, C):
        group.receive(A, node, VoteResponse(1, True))
    assert group.cores[A].role is RaftRole.LEADER
    assert group.cores[A].commit_index == 0
    return group.cores[A]


def test_new_leader_defers_reads_until_its_first_commit() -> None:
    group = RaftCoreGroup(A, B, C)
    core = elected_without_commit(group)
    group.act(A, core.read([7], group.now))
    group.receive(A, B, AppendResponse(1, 99, 0))
    assert group.reads[A] == {}
    group.receive(A, B, AppendResponse(1, 99, 1))
    group.receive(A, B, AppendResponse(1, 99, 1))  # and a round after that
    assert group.reads[A] == {7: 1}


def test_follower_retries_read_request() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.act(B, group.cores[B].read([7], group.now))
    group.wire.clear()  # lost
    group.pass_time(3 * HEARTBEAT_SECONDS)
    assert group.reads[B] == {7: 1}
    group.receive(B, A, ReadIndexResponse(1, 7, 99))  # a late duplicate
    assert group.reads[B] == {7: 1}


def test_a_cut_off_leader_serves_no_read() -> None:
    group = RaftCoreGroup(A, B, C)
    old = group.elect(A)
    group.cut = {A}
    group.act(A, old.read([7], group.now))
    group.pass_time(5)
    new = next(node for node in (B, C) if group.cores[node].role is RaftRole.LEADER)
    group.propose(new, b"x")
    group.deliver()
    assert group.reads[A] == {}
    group.cut = set()
    group.pass_time(1)
    assert group.reads[A][7] >= group.cores[new].commit_index


# --- members (dissertation 4; killers 21, 22)


def change(group: RaftCoreGroup, leader: NodeId, voters: set[NodeId], learners: set[NodeId]) -> None:
    group.act(leader, group.cores[leader].change_members(frozenset(voters), frozenset(learners), group.now))
    group.deliver()


def join(group: RaftCoreGroup, leader: NodeId, node: NodeId) -> None:
    membership = group.cores[leader].membership
    group.members = Members(tuple(sorted(membership.voters)), (*sorted(membership.learners), node))
    group.add(node, HardState())
    change(group, leader, set(membership.voters), {*membership.learners, node})
    group.pass_time(0.3)


def test_a_learner_receives_the_log_and_is_not_counted() -> None:
    group = RaftCoreGroup(A, B)
    core = group.elect(A)
    join(group, A, C)
    assert group.applied[C] == group.applied[A]
    group.cut = {B}
    group.propose(A, b"x")
    group.deliver()
    assert core.commit_index == 2
    group.cut = {A, B}
    group.pass_time(5)
    assert group.cores[C].role is RaftRole.FOLLOWER  # a learner does not campaign


def test_a_learner_that_caught_up_becomes_a_voter() -> None:
    group = RaftCoreGroup(A)
    group.act(A, group.cores[A].start(group.now))
    join(group, A, B)
    change(group, A, {A, B}, set())
    assert group.cores[B].membership.voters == {A, B}
    group.cut = {B}
    group.propose(A, b"x")
    group.deliver()
    assert group.cores[A].commit_index == 3


def test_non_learner_or_lagging_learner_is_not_promoted() -> None:
    group = RaftCoreGroup(A)
    group.act(A, group.cores[A].start(group.now))
    with pytest.raises(InvalidRequest):
        change(group, A, {A, B}, set())
    join(group, A, B)
    group.cut = {B}
    group.pass_time(1)
    with pytest.raises(Busy):
        change(group, A, {A, B}, set())


def test_voters_change_one_at_a_time() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    for voters in ({A}, {A, D}, set[NodeId](), {B, C, D}):
        with pytest.raises(InvalidRequest):
            change(group, A, voters, set())
    with pytest.raises(InvalidRequest):
        change(group, A, {A, B}, {B})


def test_a_change_waits_until_the_one_before_is_committed() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.cut = {B, C}
    group.act(A, group.cores[A].change_members(frozenset({A, B}), frozenset(), group.now))
    with pytest.raises(Busy):
        change(group, A, {A, B}, {C})


def test_new_leader_defers_membership_change_until_first_commit() -> None:
    group = RaftCoreGroup(A, B, C, D)
    elected_without_commit(group)
    with pytest.raises(Busy):
        change(group, A, {A, B, C}, set())


def test_truncated_membership_change_is_reverted() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    group.cut = {B, C}
    change(group, A, {A, B}, set())
    assert group.cores[A].membership.voters == {A, B}
    group.cut = {A}
    group.pass_time(5)
    group.cut = set()
    group.pass_time(2)
    assert group.cores[A].membership.voters == {A, B, C}


def test_self_removing_leader_steps_down_after_commit() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {C}
    change(group, A, {B, C}, set())
    assert core.commit_index == 1  # A and B have it; but A does not count
    assert core.leading is not None
    group.cut = set()
    group.pass_time(0.3)
    assert core.leading is None
    group.pass_time(3)
    assert {group.cores[B].leader, group.cores[C].leader} <= {B, C}
    assert core.leading is None


def test_leader_of_two_members_can_remove_itself() -> None:
    group = RaftCoreGroup(A, B)
    group.elect(A)
    change(group, A, {B}, set())
    group.pass_time(3)
    assert group.cores[B].role is RaftRole.LEADER
    group.propose(B, b"x")
    assert group.cores[B].commit_index == group.cores[B].log.last_index


def test_a_dead_voter_is_removed_from_a_pair() -> None:
    """The new membership determines the quorum (dissertation 4.1)."""
    group = RaftCoreGroup(A, B)
    group.elect(A)
    group.cut = {B}
    change(group, A, {A}, set())
    group.propose(A, b"x")
    assert group.cores[A].commit_index == 3


def test_removed_member_does_not_disrupt_leader() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {C}
    change(group, A, {A, B}, set())
    group.cut = set()
    group.pass_time(10)  # it never learned
    assert core.role is RaftRole.LEADER
    assert core.term == 1


def test_a_removed_member_usually_learns_it() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    change(group, A, {A, B}, set())
    assert group.cores[C].membership.voters == {A, B}


def test_member_unaware_of_its_promotion_still_votes() -> None:
    """Dissertation 4.2.2: otherwise B could not be elected after A is lost, though two of three are up."""
    group = RaftCoreGroup(A, B)
    group.elect(A)
    join(group, A, C)
    group.cut = {C}
    change(group, A, {A, B, C}, set())
    assert group.cores[B].membership.voters == {A, B, C}
    assert group.cores[C].membership.voters == {A, B}
    group.cut = {A}
    group.pass_time(5)
    assert group.cores[B].role is RaftRole.LEADER
    assert group.cores[C].membership.voters == {A, B, C}


# --- snapshots (paper 7)


def test_a_member_that_needs_compacted_entries_is_offered_a_snapshot() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.cut = {C}
    for n in range(20):
        group.propose(A, b"%d" % n)
        group.deliver()
    core.compact(15)
    group.cut = set()
    group.pass_time(0.3)
    assert group.fetches[C] == (A, 15)
    behind = group.cores[C]
    assert behind.wants_snapshot(21, 1)
    ready, kept = behind.snapshot_saved(21, 1, Members((A, B, C)), group.now)
    group.act(C, ready)
    assert not kept
    group.propose(A, b"x")
    group.pass_time(0.3)
    assert behind.commit_index == 22
    assert group.applied[C][-1] == 22


def test_snapshot_of_log_prefix_keeps_suffix() -> None:
    group = RaftCoreGroup(A, B, C, logs={C: (1, 1, 1, 1)})
    core = group.cores[C]
    ready, kept = core.snapshot_saved(2, 1, Members((A, B)), group.now)
    assert kept
    assert len(ready.commit) == 0
    assert (core.log.base_index, core.log.last_index) == (2, 4)
    assert core.membership.voters == {A, B}
    assert not core.wants_snapshot(2, 1)


def test_a_follower_with_a_snapshot_takes_appends_that_begin_below_it() -> None:
    group = RaftCoreGroup(A, B, C, logs={C: (1, 1, 1, 1)})
    group.cores[C].snapshot_saved(3, 1, Members((A, B, C)), group.now)
    group.receive(C, A, AppendEntries(1, 1, 1, 1, 5, entries(1, 1, 1, 1, 1)[1:]))
    assert group.cores[C].log.last_index == 5
    assert group.sent(AppendResponse, C)[-1] == (A, AppendResponse(1, 1, 5))
    group.receive(C, A, AppendEntries(1, 1, 0, 0, 5, entries(1)))
    assert group.cores[C].log.last_index == 5


def test_an_old_leader_s_snapshot_offer_is_refused() -> None:
    group = RaftCoreGroup(A, B, C)
    group.cores[C].voting.term = 4
    group.receive(C, A, SnapshotOffer(3, 1, 10))
    assert C not in group.fetches


# --- doubt: this node may have forgotten a promise


def doubtful(group: RaftCoreGroup, node: NodeId, n_entries: int, term: int = 1) -> None:
    group.restart(node, HardState(term, NO_NODE, doubt=77), n_entries)


def test_member_in_doubt_neither_votes_nor_campaigns() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    doubtful(group, C, 0)
    group.now += 2
    group.wire.clear()
    group.receive(C, B, PreVote(5, 9, 4))
    group.receive(C, B, RequestVote(5, 9, 4))
    group.tick(C)
    assert group.sent(PreVoteResponse, C) == group.sent(VoteResponse, C) == group.sent(PreVote, C) == []
    group.cut = {A}
    group.pass_time(10)
    assert all(group.cores[node].role is not RaftRole.LEADER for node in (B, C))


def test_a_member_in_doubt_is_not_counted() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.propose(A, b"x")
    group.deliver()
    doubtful(group, C, 1)
    group.cut = {B}
    group.pass_time(0.3)
    group.propose(A, b"y")
    group.deliver()
    assert group.cores[C].log.persisted == core.log.last_index
    assert core.commit_index == 2
    assert group.cores[C].doubt
    group.pass_time(1.5)
    assert core.leading is None  # its responses do not count for check-quorum either


def test_doubt_clears_after_newer_entry_commits_without_member() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.propose(A, b"x")
    group.deliver()
    doubtful(group, C, 0)
    group.pass_time(1)
    assert group.cores[C].doubt == 0
    assert group.hard[C].doubt == 0
    assert core.log.last_index == 3  # that entry
    assert group.cores[C].log.last_index == 3
    group.cut = {B}
    group.propose(A, b"y")
    group.deliver()
    assert core.commit_index == 4  # it counts again


def test_cleared_doubt_is_reported_only_when_durable() -> None:
    group = RaftCoreGroup(A, B, C)
    doubtful(group, C, 0)
    group.receive(C, A, AppendEntries(1, 1, 0, 0, 1, entries(1)))
    group.wire.clear()
    group.slow = {C: []}
    group.receive(C, A, AppendEntries(1, 2, 1, 1, 1, healing=77, heal_index=1))
    assert group.wire == []
    group.sync(C)
    assert group.wire == [(C, A, AppendResponse(1, 2, 1, doubt=0))]


def test_response_from_before_damage_does_not_clear_doubt() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    group.propose(A, b"x")
    group.wire = [(s, t, m) for s, t, m in group.wire if t == C]
    group.deliver(1)
    late = [(s, t, m) for s, t, m in group.wire if s == C]
    assert [m.match for _, _, m in late if isinstance(m, AppendResponse)] == [2]
    group.wire.clear()
    group.cut = {B}
    doubtful(group, C, 0)
    group.receive(A, C, AppendRefused(1, 1, 2, 0, 0, 77))
    group.wire = late
    group.deliver(1)
    assert core.commit_index == 1
    assert core.leading is not None
    assert core.leading.progress[C].doubt == 77


def test_late_report_of_cleared_doubt_is_harmless() -> None:
    group = RaftCoreGroup(A, B, C)
    core = group.elect(A)
    doubtful(group, C, 0)
    group.pass_time(1)
    group.receive(A, C, AppendResponse(1, 1, 1, 77))
    group.pass_time(1)
    assert core.leading is not None
    assert core.leading.progress[C].doubt == 0
    assert core.leading.progress[C].match == core.log.last_index


def test_healing_for_an_earlier_doubt_does_not_heal_a_later_one() -> None:
    group = RaftCoreGroup(A, B, C)
    group.elect(A)
    doubtful(group, C, 0)
    group.receive(C, A, AppendEntries(1, 1, 0, 0, 1, entries(1), healing=76, heal_index=1))
    group.receive(C, A, AppendEntries(1, 2, 1, 1, 1, healing=76, heal_index=1))
    assert group.cores[C].doubt == 77
    group.receive(C, A, AppendEntries(1, 2, 1, 1, 1, healing=77, heal_index=2))
    assert group.cores[C].doubt == 77  # not committed yet
    group.receive(C, A, AppendEntries(1, 2, 1, 1, 1, healing=77, heal_index=1))
    assert group.cores[C].doubt == 0
