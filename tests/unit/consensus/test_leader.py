"""Raft leader: response handling, commit quorum and reads."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from blockstore.codec.files.raft_messages import (
    COMMAND,
    NO_NODE,
    AppendEntries,
    AppendRefused,
    AppendResponse,
    LogEntry,
    Members,
    RaftMessage,
    SnapshotOffer,
)
from blockstore.config import ELECTION_SECONDS_MAX, ELECTION_SECONDS_MIN, HEARTBEAT_SECONDS, RAFT_READS_MAX
from blockstore.consensus.leader import CAUGHT_UP_ENTRIES, UNANSWERED_ROUNDS_MIN, RaftLeader
from blockstore.consensus.log_view import LogView
from blockstore.consensus.membership import RaftMembership
from blockstore.errors import ProtocolViolation
from blockstore.ids import NodeId
from tests.unit.consensus.raft_group import A, B, C, D

TERM = 3


@dataclass
class LeaderHarness:
    """A leads voters B and C and learner D. Its log has ten durable entries, the last two from its term."""

    voters: tuple[NodeId, ...] = (A, B, C)
    sent: list[tuple[NodeId, RaftMessage]] = field(default_factory=list)

    def __post_init__(self) -> None:
        log = [LogEntry(index, TERM if index > 8 else 2, COMMAND) for index in range(1, 11)]
        self.log = LogView(0, 0, log)
        self.membership = RaftMembership(0, Members(self.voters, (D,)))
        self.leading = RaftLeader(
            A, TERM, 5, self.log, self.membership, lambda to, message: self.sent.append((to, message)), 0.0
        )
        self.leading.first_index = 9
        self.leading.track_new_members(0.0)

    def respond(
        self, node: NodeId, match: int = 10, round: int = 1, now: float = 0.0, doubt: int = 0
    ) -> None:
        self.leading.on_response(node, AppendResponse(TERM, round, match, doubt), now)

    def taken(self) -> list[tuple[NodeId, RaftMessage]]:
        sent, self.sent = self.sent, []
        return sent


def test_heartbeat_goes_to_every_member_and_schedules_the_next() -> None:
    harness = LeaderHarness()
    harness.leading.send_heartbeat(7.0)
    assert harness.leading.next_heartbeat == 7.0 + HEARTBEAT_SECONDS
    assert harness.taken() == [(node, AppendEntries(TERM, 1, 10, TERM, 5)) for node in (B, C, D)]
    alone = LeaderHarness((A,))
    alone.leading.send_heartbeat(7.0)
    assert alone.leading.rounds.answered == 1, "a sole voter need not wait"


def test_missing_entries_are_sent_immediately() -> None:
    harness = LeaderHarness()
    harness.leading.send_heartbeat(0.0)
    harness.taken()
    harness.leading.on_refused(B, AppendRefused(TERM, 1, 10, 7, 2), 0.0)
    assert harness.taken() == [(B, AppendEntries(TERM, 1, 7, 2, 5))]
    harness.respond(B, match=7)
    [(to, message)] = harness.taken()
    assert isinstance(message, AppendEntries)
    assert (to, message.prev_index, [entry.index for entry in message.entries]) == (B, 7, [8, 9, 10])


def test_member_behind_compaction_is_offered_a_snapshot() -> None:
    harness = LeaderHarness()
    harness.log.compact(6)
    harness.leading.on_refused(B, AppendRefused(TERM, 0, 10, 5, 2), 0.0)
    harness.leading.on_refused(C, AppendRefused(TERM, 0, 10, 6, 2), 0.0)
    assert harness.taken() == [(B, SnapshotOffer(TERM, 0, 6)), (C, AppendEntries(TERM, 0, 6, 2, 5))]


def test_ack_of_unsent_entry_is_rejected() -> None:
    harness = LeaderHarness()
    with pytest.raises(ProtocolViolation):
        harness.respond(B, match=11, now=50.0)
    assert (harness.leading.progress[B].match, harness.leading.progress[B].heard) == (0, 0.0)


def test_majority_commits_only_entries_of_current_term() -> None:
    harness = LeaderHarness()
    harness.respond(D)
    assert harness.leading.committed_by_quorum() == 0, "a learner has no vote"
    harness.respond(B, match=8)
    assert harness.leading.committed_by_quorum() == 0, "of an earlier term"
    harness.respond(C, match=9)
    assert harness.leading.committed_by_quorum() == 9


def test_commit_is_announced_to_matching_followers() -> None:
    harness = LeaderHarness()
    harness.respond(B, match=10)
    harness.respond(C, match=10)
    harness.leading.on_refused(D, AppendRefused(TERM, 0, 10, 3, 2), 0.0)
    harness.taken()
    harness.leading.commit = 10
    harness.leading.announce_commit()
    assert harness.taken() == [(node, AppendEntries(TERM, 0, 10, TERM, 10)) for node in (B, C)]
    harness.leading.progress[B].match = 2
    harness.log.compact(4)
    harness.leading.announce_commit()
    assert [to for to, _ in harness.taken()] == [C], "the term of B's last entry was compacted"


def test_only_learners_wait_for_entries_that_are_not_urgent() -> None:
    harness = LeaderHarness()
    leading = harness.leading
    for node in (B, C, D):
        harness.respond(node)

    def append(index, is_urgent):
        harness.log.append([LogEntry(index, TERM, COMMAND)])
        leading.replicate(is_urgent=is_urgent)
        return {to: [entry.index for entry in message.entries] for to, message in harness.taken()}

    def commit(index):
        leading.commit = index
        leading.announce_commit()
        return {to for to, _ in harness.taken()}

    assert append(11, False) == {B: [11], C: [11]}
    assert append(12, True) == {B: [12], C: [12], D: [11, 12]}
    assert append(13, False) == {B: [13], C: [13]}
    assert commit(13) == {B, C, D}, "this commit includes an urgent entry"
    append(14, False)
    assert commit(14) == {B, C}
    harness.respond(D, match=12)
    [(to, message)] = harness.taken()
    assert (to, message.commit, len(message.entries)) == (D, 14, 2)


def test_removed_member_receives_no_messages() -> None:
    harness = LeaderHarness()
    harness.membership.restore(1, Members((A, B)))
    harness.leading.drop_removed_members()
    harness.leading.send_heartbeat(0.0)
    assert [to for to, _ in harness.taken()] == [B]
    harness.respond(C)  # late, and harmless
    harness.membership.restore(1, Members((A, B), (C,)))
    harness.leading.track_new_members(0.0)
    harness.leading.send_heartbeat(0.0)
    assert [to for to, _ in harness.taken()] == [B, C]


def test_leader_detects_loss_of_contact_with_majority() -> None:
    harness = LeaderHarness()
    limit = ELECTION_SECONDS_MAX
    harness.respond(B, now=10.0)
    assert [harness.leading.n_heard(now) for now in (10.0, 9.9 + limit, 10.1 + limit)] == [2, 2, 1]
    for _ in range(UNANSWERED_ROUNDS_MIN - 1):
        harness.leading.send_heartbeat(10.0)
    assert not harness.leading.has_lost_quorum(99.0), "too few heartbeats were sent"
    harness.leading.send_heartbeat(10.0)
    assert not harness.leading.has_lost_quorum(9.9 + limit)
    assert harness.leading.has_lost_quorum(10.1 + limit)
    harness.leading.on_refused(C, AppendRefused(TERM, 0, 10, 3, 2), 10.5)
    assert not harness.leading.has_lost_quorum(10.1 + limit), "a refusal is an answer too"


def test_successor_is_the_most_up_to_date_healthy_voter() -> None:
    harness = LeaderHarness()
    assert harness.leading.transfer_target(ELECTION_SECONDS_MIN) != NO_NODE
    assert harness.leading.transfer_target(ELECTION_SECONDS_MIN + 0.1) == NO_NODE
    for node, match in ((B, 8), (C, 9), (D, 10)):
        harness.respond(node, match=match, now=10.0)
    assert harness.leading.transfer_target(10.0) == C
    harness.leading.on_doubt(C, 77)
    assert harness.leading.transfer_target(10.0) == B


def test_learner_is_caught_up_when_close_behind() -> None:
    harness = LeaderHarness()
    leading = harness.leading
    assert not leading.is_caught_up(D, 0.0), "its match index is still unknown"
    assert not leading.is_caught_up(NodeId(9), 0.0)
    harness.respond(D, match=5, now=10.0)
    for commit, is_close in ((5 + CAUGHT_UP_ENTRIES, True), (6 + CAUGHT_UP_ENTRIES, False)):
        leading.commit = commit
        assert leading.is_caught_up(D, 10.0) == is_close
    leading.commit = 5
    assert leading.is_caught_up(D, 10.0 + 2 * HEARTBEAT_SECONDS)
    assert not leading.is_caught_up(D, 10.0 + 4 * HEARTBEAT_SECONDS)
    leading.on_doubt(D, 77)
    harness.respond(D, match=5, now=10.0, doubt=77)
    assert not leading.is_caught_up(D, 10.0)


def test_member_in_doubt_counts_only_after_a_newer_entry() -> None:
    harness = LeaderHarness()
    harness.respond(B)
    assert harness.leading.on_doubt(B, 77)
    assert not harness.leading.on_doubt(B, 77), "once"
    harness.log.append([LogEntry(11, TERM, COMMAND)])
    harness.log.on_persisted(11, TERM)
    harness.taken()
    harness.respond(B, match=10)  # sent before the member lost its log
    assert harness.leading.committed_by_quorum() == 0
    [(to, message)] = harness.taken()
    assert isinstance(message, AppendEntries)
    assert (to, message.healing, message.heal_index) == (B, 77, 11)
    assert [entry.index for entry in message.entries] == [11]
    harness.respond(B, match=11)
    assert harness.leading.committed_by_quorum() == 11


def test_reads_wait_for_a_new_heartbeat_round() -> None:
    harness = LeaderHarness()
    leading = harness.leading
    leading.commit = 10
    leading.read(A, 1, 0.0)
    leading.read(B, 2, 0.0)  # after the first round was sent
    assert leading.rounds.last == 1
    assert leading.take_reads(0.0) == []
    harness.respond(C, round=1)
    assert leading.take_reads(0.0) == [(A, 1, 10)]
    assert leading.rounds.last == 2, "the second begins by itself"
    harness.respond(C, round=2)
    assert leading.take_reads(0.0) == [(B, 2, 10)]
    harness.respond(C, round=2)
    assert leading.rounds.last == 2


@pytest.mark.parametrize("commit", [8, 10])
def test_reads_are_bounded_also_before_an_entry_of_the_term_is_committed(commit: int) -> None:
    leading = LeaderHarness().leading
    leading.commit = commit
    for number in range(RAFT_READS_MAX + 5):
        leading.read(B, number, 0.0)
    leading.commit = 10
    leading.take_reads(0.0)
    leading.rounds.on_answered(99)
    assert len(leading.take_reads(0.0)) == RAFT_READS_MAX
