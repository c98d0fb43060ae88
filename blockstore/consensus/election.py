"""Raft leader election: terms, votes, pre-votes and leadership transfer.

Sources: the Raft paper, sections 5.2 and 5.4.1; Ongaro's dissertation, sections 9.6 (pre-vote), and 6.4.1 and
4.2.3 (refusing to vote while a leader is active).

    - A member refuses votes and pre-votes for `ELECTION_SECONDS_MIN` after it hears from a leader. It does
      the same after it starts, because it may have heard from one just before. The leader's lease depends on
      this. It also keeps a member that returns from a partition from deposing a working leader.
    - A pre-vote for a past term is always answered with the current term. Otherwise members with a higher
      term and members with a longer log could wait for each other forever.
    - A candidate asks every node that it considers a voter. A node must respond even if it does not know yet
      that it is a voter, or a group of three that lost one member could not elect a leader (dissertation,
      section 4.2.2).
    - A resigning leader names a successor, which campaigns immediately (dissertation, section 3.10). Its vote
      requests are flagged and are granted even if a leader was heard recently. That leader's term is the
      resigned one or an earlier one, so its lease has ended.
    - A member in doubt (see `raft.py`) neither votes nor campaigns.
    - A pre-vote whose bare majority includes a recovered log waits for the other voters (see
      `recovered_logs.py`). A member with such a log takes part only in elections that follow a pre-vote. That
      excludes transfers, and campaigns from before its start, in which it may have voted already.
    - A leader that steps down also refuses votes for `ELECTION_SECONDS_MIN`, because it counted itself toward
      its lease. An election without the transfer flag therefore proves that every earlier lease has run its
      full length, even one that was given up. Node leases depend on this (docs/design/failover.md).
    - When the leader falls silent, the voters make their first attempt in turns, which is sooner than a
      random timeout and avoids split votes. Later attempts are randomized.
    - An election needs two syncs in a row, which can outlast the timeout on busy disks. The timeout therefore
      doubles with each further term that has no leader. Pre-votes need no sync, and keep the usual one.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from enum import Enum

from blockstore.codec.files.raft_file import HardState
from blockstore.codec.files.raft_messages import (
    NO_NODE,
    PreVote,
    PreVoteResponse,
    RaftMessage,
    RequestVote,
    VoteResponse,
)
from blockstore.config import ELECTION_SECONDS_MAX, ELECTION_SECONDS_MIN
from blockstore.consensus.log_view import LogView
from blockstore.consensus.membership import RaftMembership, is_quorum
from blockstore.consensus.recovered_logs import AbsentVoterWait, count_skipped_terms, is_conclusive
from blockstore.ids import NodeId

Emit = Callable[[NodeId, RaftMessage], None]

FIRST_TURN_SECONDS = ELECTION_SECONDS_MIN + 0.01
"""The silence after which the first voter campaigns. The others may have heard the leader slightly later."""

TURN_SECONDS = 0.06
"""The delay between the turns of two voters, which is enough for a pre-vote."""

PROMPT_TERMS, DOUBLINGS_MAX = 2, 3
"""How many terms without a leader have the usual timeout, and how often it can double after them."""


class RaftRole(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftElection:
    """The election state of one member."""

    def __init__(
        self,
        me: NodeId,
        hard_state: HardState,
        log: LogView,
        membership: RaftMembership,
        emit: Emit,
        emit_immediately: Emit,
        rng: random.Random,
        now: float,
        is_recovered: bool = False,
    ) -> None:
        """Initialize the member as a follower.

        `emit` holds a message until the term and vote are durable. `emit_immediately` is for pre-votes, which
        promise nothing.
        """
        self.term, self.vote, self.doubt = hard_state.term, hard_state.vote, hard_state.doubt
        self.is_recovered = is_recovered  # the log was read from disk, and no leader has confirmed it since
        self.role = RaftRole.FOLLOWER
        self.leader = NO_NODE
        self.election_at = 0.0  # election deadline, postponed by messages from a leader
        self.earlier_leases_ended_by = math.inf
        """For a leader, a time by which all earlier leaders' leases had run out, or infinity if unknown."""
        self._proves_leases_ended = False  # whether winning the current campaign proves that
        self._trust_until = now + ELECTION_SECONDS_MIN
        self._ballot: set[NodeId] = set()
        self._recovered_voters: set[NodeId] = set()  # those in a pre-vote's ballot whose log is recovered
        self._pre_voted_for: set[NodeId] = set()  # since the last message from a leader
        self._wait = AbsentVoterWait()
        self._n_leaderless_terms = 0
        self._me, self._log, self._membership, self._rng = me, log, membership, rng
        self._emit, self._emit_immediately = emit, emit_immediately
        self.delay_election(now)

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted: term, vote and doubt."""
        return HardState(self.term, self.vote, self.doubt)

    def has_active_leader(self, now: float) -> bool:
        """Return True if this member is the leader or still trusts one."""
        return self.role is RaftRole.LEADER or now < self._trust_until

    def delay_election(self, now: float, *, awaits_syncs: bool = True) -> None:
        """Restart the randomized election timeout."""
        n_doublings = min(max(0, self._n_leaderless_terms - PROMPT_TERMS), DOUBLINGS_MAX)
        factor = 1 << n_doublings if awaits_syncs else 1
        self.election_at = now + factor * self._rng.uniform(ELECTION_SECONDS_MIN, ELECTION_SECONDS_MAX)

    def follow(self, term: int, leader: NodeId, now: float) -> None:
        """Become a follower in `term`, of `leader` if one is known."""
        if term > self.term:
            self.term, self.vote = term, NO_NODE
            self._n_leaderless_terms += 1
            self._wait.reset()  # A voter with a longer log may be campaigning slowly.
        if leader != NO_NODE:
            self._n_leaderless_terms = 0
        if self.role is RaftRole.LEADER:
            self._trust_until = now + ELECTION_SECONDS_MIN
        self.role, self.leader = RaftRole.FOLLOWER, leader
        self.delay_election(now)

    def on_leader_message(self, term: int, leader: NodeId, now: float) -> None:
        """Record a message from the leader of `term`, which is not below the current term."""
        self.follow(term, leader, now)
        self._trust_until = now + ELECTION_SECONDS_MIN
        self._pre_voted_for.clear()
        self._wait.reset()
        rank = sum(voter < self._me for voter in self._membership.voters if voter != leader)
        turn = FIRST_TURN_SECONDS + rank * TURN_SECONDS
        if turn <= ELECTION_SECONDS_MAX:  # any further voters keep their random timeout
            self.election_at = now + turn

    # --- campaigning: each method returns True if this member is elected

    def start_pre_vote(self, now: float) -> bool:
        """Start a pre-vote, which tests for a majority without changing any member's term."""
        self.delay_election(now, awaits_syncs=False)
        self.leader = NO_NODE
        if self.doubt or self._me not in self._membership.voters:
            return False
        self.role, self._ballot = RaftRole.PRE_CANDIDATE, {self._me}
        self._recovered_voters = {self._me} if self.is_recovered else set()
        if self._has_quorum():
            return self.campaign(now)
        for node in self._other_voters():
            self._emit_immediately(node, PreVote(self.term + 1, self._log.last_index, self._log.last_term))
        return False

    def campaign(self, now: float, handover: bool = False, n_skipped_terms: int = 0) -> bool:
        """Start an election in the next term, or `n_skipped_terms` later.

        `handover` is True if the leader of the current term has resigned.
        """
        self._n_leaderless_terms += 1
        self.delay_election(now)
        # A sole voter campaigns as soon as it starts, possibly within the lease of its previous run.
        self._proves_leases_ended = not handover and not self.has_active_leader(now)
        self.role, self.leader, self._ballot = RaftRole.CANDIDATE, NO_NODE, {self._me}
        self.term, self.vote = self.term + 1 + n_skipped_terms, self._me
        if self._has_quorum():
            return self._win(now)
        for node in self._other_voters():
            self._emit(node, RequestVote(self.term, self._log.last_index, self._log.last_term, handover))
        return False

    def on_pre_vote_response(self, sender: NodeId, response: PreVoteResponse, now: float) -> bool:
        """Count a pre-vote and campaign on a quorum; return True if this member became leader."""
        self._wait.on_response(sender, now)
        if not response.granted:
            if response.term > self.term:
                self.follow(response.term, NO_NODE, now)
        elif self.role is RaftRole.PRE_CANDIDATE and response.term == self.term + 1:
            self._ballot.add(sender)
            if response.recovered:
                self._recovered_voters.add(sender)
            return self._has_quorum() and self._campaign_unless_waiting(now)
        return False

    def _campaign_unless_waiting(self, now: float) -> bool:
        """Campaign with a majority of pre-votes, unless it must still wait for the other voters."""
        voters = self._membership.voters
        if is_conclusive(self._ballot, self._recovered_voters, voters):
            return self.campaign(now)
        if not self._wait.is_over(now):
            return False
        return self.campaign(now, n_skipped_terms=count_skipped_terms(self._me, voters))

    def on_vote_response(self, sender: NodeId, response: VoteResponse, now: float) -> bool:
        """Count a vote and return True if it made this member the leader."""
        if response.term > self.term:
            self.follow(response.term, NO_NODE, now)
        elif self.role is RaftRole.CANDIDATE and response.granted and response.term == self.term:
            self._ballot.add(sender)
            return self._has_quorum() and self._win(now)
        return False

    def _win(self, now: float) -> bool:
        """Become the leader and return True."""
        self.role, self.leader = RaftRole.LEADER, self._me
        self._n_leaderless_terms = 0
        self.is_recovered = False
        self._wait.reset()
        self.earlier_leases_ended_by = now if self._proves_leases_ended else math.inf
        return True

    def _has_quorum(self) -> bool:
        """Return True if a majority of the voters has granted the current ballot."""
        return is_quorum(self._ballot, self._membership.voters)

    def _other_voters(self) -> list[NodeId]:
        return sorted(self._membership.voters - {self._me})

    # --- responding to candidates

    def on_pre_vote(self, sender: NodeId, request: PreVote, now: float) -> None:
        """Grant or refuse a pre-vote without changing term or vote; stay silent while in doubt."""
        if self.doubt:
            return
        granted = request.term > self.term and self._is_current(request) and not self.has_active_leader(now)
        if granted:
            self._pre_voted_for.add(sender)
        elif request.term > self.term and not self._is_current(request):
            # The sender may have lost an entry, and waits only briefly for this member's campaign.
            self.election_at = min(self.election_at, now + ELECTION_SECONDS_MAX)
        term = request.term if granted else self.term
        self._emit_immediately(sender, PreVoteResponse(term, granted, self.is_recovered))

    def on_vote(self, sender: NodeId, request: RequestVote, now: float) -> None:
        """Grant or refuse a vote; stay silent while in doubt or while a leader's lease holds."""
        lease_is_over = request.handover and request.term > self.term
        if self.doubt or (request.term >= self.term and self.has_active_leader(now) and not lease_is_over):
            return
        if request.term > self.term:
            self.follow(request.term, NO_NODE, now)
        granted = request.term == self.term and self.vote in (NO_NODE, sender) and self._is_current(request)
        if self.is_recovered and sender not in self._pre_voted_for:
            granted = False
        if granted:
            self.vote = sender
            self.delay_election(now)
        self._emit(sender, VoteResponse(self.term, granted))

    def _is_current(self, request: PreVote | RequestVote) -> bool:
        """Return True if the candidate's log is at least as up to date (Raft paper, section 5.4.1)."""
        return (request.last_term, request.last_index) >= (self._log.last_term, self._log.last_index)
