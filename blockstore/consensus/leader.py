"""The Raft leader: log replication, commitment, linearizable reads and quorum checks.

A member that reports lost state (`doubt`) receives the log but counts toward no quorum. `raft.py` explains
how it is healed.

The leader probes with empty appends until it knows where the two logs match. It then pipelines entries up to
a window. A member that needs compacted entries is offered a snapshot. The next heartbeat detects lost
messages, because it refers to the last entry sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from enum import Enum

from blockstore.codec.files.raft_messages import (
    NO_NODE,
    AppendEntries,
    AppendRefused,
    AppendResponse,
    LogEntry,
    RaftMessage,
    SnapshotOffer,
)
from blockstore.config import (
    ELECTION_SECONDS_MAX,
    ELECTION_SECONDS_MIN,
    HEARTBEAT_SECONDS,
    RAFT_APPEND_BYTES_MAX,
    RAFT_APPENDS_IN_FLIGHT,
    RAFT_READS_MAX,
)
from blockstore.consensus.heartbeats import HeartbeatRounds, ReadIndexQueue
from blockstore.consensus.log_view import CommittedEntriesLost, LogView
from blockstore.consensus.membership import RaftMembership, reached_by_quorum
from blockstore.ids import NodeId

UNANSWERED_ROUNDS_MIN = 4
"""Unanswered heartbeat rounds that are required, in addition to the timeout, before a leader steps down.

A leader that was itself paused has responses waiting in its queue. It must send another heartbeat and read
them before it decides.
"""

CAUGHT_UP_ENTRIES = 100
"""The maximum lag at which a learner can be promoted without noticeably delaying commits."""

Emit = Callable[[NodeId, RaftMessage], None]


class ReplicationMode(Enum):
    PROBE = "probe"
    STREAM = "stream"
    OFFER = "offer"


class RaftProgress:
    __slots__ = ("doubt", "heal_index", "heard", "in_flight", "match", "match_round", "mode", "next", "round")

    def __init__(self, last_index: int, now: float) -> None:
        self.match = 0  # its durable log matches the leader's up to this index
        self.match_round = 0  # the latest heartbeat round that had started when `match` last rose
        self.next = last_index + 1  # the first entry not sent yet
        self.mode = ReplicationMode.PROBE
        self.in_flight: deque[int] = deque()  # last index of each append in flight
        self.heard = now  # time of its last response in this term
        self.round = 0  # latest heartbeat round that it acknowledged
        self.doubt = 0  # nonzero if it reported lost state; it is not counted until healed
        self.heal_index = 0

    def next_entries(self, log: LogView) -> tuple[LogEntry, ...]:
        """Return the entries that may be sent now, and record them as in flight."""
        if self.mode is not ReplicationMode.STREAM or self.next > log.last_index:
            return ()
        if len(self.in_flight) >= RAFT_APPENDS_IN_FLIGHT:
            return ()
        if self.next <= log.base_index:
            self.mode = ReplicationMode.OFFER
            return ()
        entries = log.entries_from(self.next, RAFT_APPEND_BYTES_MAX)
        self.next = entries[-1].index + 1
        self.in_flight.append(entries[-1].index)
        return entries

    def on_match(self, match: int, log: LogView) -> None:
        """Record that the follower's log matches the leader's up to `match`."""
        self.match = max(self.match, match)  # responses can be late, duplicated or reordered
        self.next = max(self.next, self.match + 1)
        self.on_unproven(match, log)

    def on_unproven(self, match: int, log: LogView) -> None:
        """Resume streaming without trusting that the member holds the entries up to `match`."""
        while self.in_flight and self.in_flight[0] <= match:
            self.in_flight.popleft()
        if self.next > log.base_index:
            self.mode = ReplicationMode.STREAM

    def on_refused(self, prev_index: int, common_index: int) -> bool:
        """Handle a rejected append by probing again at or below `common_index`.

        Return False if the rejection is stale and was ignored.
        """
        stale = prev_index <= self.match or (
            self.mode is not ReplicationMode.STREAM and prev_index != self.next - 1
        )
        if stale:
            return False
        self.next = max(self.match + 1, min(prev_index, common_index + 1))
        self.mode = ReplicationMode.PROBE
        self.in_flight.clear()
        return True

    def on_doubt(self, doubt: int, heal_index: int) -> None:
        """Record that the member has lost entries that it had acknowledged.

        It is healed once it holds the entry at `heal_index`. That entry is newer than any that a delayed
        response from before the loss can acknowledge.
        """
        self.doubt, self.heal_index = doubt, heal_index
        self.match, self.mode = 0, ReplicationMode.PROBE
        self.in_flight.clear()


class RaftLeader:
    """The state of a leader, which exists for exactly one period of leadership."""

    def __init__(
        self,
        me: NodeId,
        term: int,
        commit: int,
        log: LogView,
        membership: RaftMembership,
        emit: Emit,
        now: float,
    ) -> None:
        self.term = term
        self.commit = commit  # updated by `Raft`
        self.next_heartbeat = now
        self.rounds = HeartbeatRounds()
        self.first_index = log.last_index + 1  # index of the no-op that starts this term
        self.progress: dict[NodeId, RaftProgress] = {}
        self._me, self._log, self._membership, self._emit = me, log, membership, emit
        self._urgent_index = self.first_index  # the last entry that learners must apply without delay
        self._announced = commit  # the commit index of the last announcement
        self._reads = ReadIndexQueue()
        self._early_reads: dict[tuple[NodeId, int], None] = {}  # deferred until this term's first commit
        self.track_new_members(now)

    # --- members

    def track_new_members(self, now: float) -> None:
        """Create replication progress for the members that have none yet."""
        for node in sorted(self._membership.all_members - self.progress.keys() - {self._me}):
            self.progress[node] = RaftProgress(self._log.last_index, now)

    def drop_removed_members(self) -> None:
        """Stop replicating to removed members.

        This is called once the membership is committed. Until then they receive the log, so they learn of
        their removal.
        """
        for node in self.progress.keys() - self._membership.all_members:
            del self.progress[node]

    # --- sending

    def send_heartbeat(self, now: float) -> None:
        """Start a heartbeat round, which asserts leadership and probes the log of every member."""
        self.next_heartbeat = now + HEARTBEAT_SECONDS
        self.rounds.begin(now)
        for node, progress in self.progress.items():
            self._probe(node, progress)
        self._count_rounds(now)

    def replicate(self, *, is_urgent: bool = True) -> None:
        """Send pending log entries. Learners get those that are not urgent when they next respond."""
        if is_urgent:
            self._urgent_index = self._log.last_index
        for node, progress in self._recipients(is_urgent):
            self._send_entries(node, progress)

    def _recipients(self, is_urgent: bool) -> list[tuple[NodeId, RaftProgress]]:
        voters = self._membership.voters
        return [(node, progress) for node, progress in self.progress.items() if is_urgent or node in voters]

    def announce_commit(self) -> None:
        """Send the commit index so that followers apply entries without waiting for a heartbeat.

        If the message is lost, the next heartbeat repeats the index.
        """
        is_urgent, self._announced = self._announced < self._urgent_index, self.commit
        for node, progress in self._recipients(is_urgent):
            if progress.mode is ReplicationMode.STREAM and progress.match >= self._log.base_index:
                self._append(node, progress, 0, progress.match)

    def _probe(self, node: NodeId, progress: RaftProgress) -> None:
        """Send an empty append, or a snapshot offer if the follower needs compacted entries."""
        if progress.next <= self._log.base_index:
            progress.mode = ReplicationMode.OFFER
        if progress.mode is ReplicationMode.OFFER:
            self._emit(node, SnapshotOffer(self.term, self.rounds.last, self._log.base_index))
        else:
            self._append(node, progress, self.rounds.last, progress.next - 1)

    def _append(self, node: NodeId, progress: RaftProgress, round: int, prev_index: int) -> None:
        """Send an `AppendEntries` message without entries."""
        prev_term = self._log.term_at(prev_index)
        assert prev_term is not None
        healing, heal_index = progress.doubt, progress.heal_index
        self._emit(
            node, AppendEntries(self.term, round, prev_index, prev_term, self.commit, (), healing, heal_index)
        )

    def _send_entries(self, node: NodeId, progress: RaftProgress) -> None:
        """Send the member as many entries as its in-flight window allows."""
        while entries := progress.next_entries(self._log):
            prev_index = entries[0].index - 1
            prev_term = self._log.term_at(prev_index)
            assert prev_term is not None
            healing, heal_index = progress.doubt, progress.heal_index
            round = self.rounds.last
            self._emit(
                node,
                AppendEntries(
                    self.term, round, prev_index, prev_term, self.commit, entries, healing, heal_index
                ),
            )

    # --- responses

    def on_doubt(self, node: NodeId, doubt: int) -> bool:
        """Record that a member has lost state, and return True if this report is new.

        The caller must then append an entry. The member proves that it is healed by acknowledging that entry.
        """
        progress = self.progress.get(node)
        if progress is None or progress.doubt == doubt:
            return False
        progress.on_doubt(doubt, self._log.last_index + 1)
        return True

    def on_response(self, node: NodeId, response: AppendResponse, now: float) -> None:
        """Update a follower's progress after a successful append and send further entries."""
        progress = self.progress.get(node)
        if progress is None:
            return
        if response.match > self._log.last_index:
            raise CommittedEntriesLost(
                f"Node {node} has committed Raft entry {response.match}, but the leader's log ends at entry "
                f"{self._log.last_index}."
            )
        if progress.doubt and not response.doubt:
            if response.match < progress.heal_index:
                # Either the response predates the loss and cannot be trusted, or the member is already healed
                # and its report arrived late. In the latter case it needs the entry that proves it.
                progress.on_unproven(response.match, self._log)
                self._send_entries(node, progress)
                return
            progress.doubt = 0
        if response.match > progress.match:
            progress.match_round = self.rounds.last
        progress.on_match(response.match, self._log)
        self._record_response(progress, response.round, now)
        self._send_entries(node, progress)

    def on_refused(self, node: NodeId, refused: AppendRefused, now: float) -> None:
        """Move a follower's position back after a refused append and probe again."""
        progress = self.progress.get(node)
        if progress is None:
            return
        self._record_response(progress, refused.round, now)
        if refused.prev_index <= progress.match and refused.round > progress.match_round:
            # The append was sent after the acknowledgement arrived, so the follower's disk has lost entries.
            progress.match = 0
        common, _ = self._log.last_common(refused.hint_index, refused.hint_term)
        if progress.on_refused(refused.prev_index, common):
            self._probe(node, progress)

    def _record_response(self, progress: RaftProgress, round: int, now: float) -> None:
        """Note that a follower answered a heartbeat round, and recount the rounds."""
        progress.heard = now
        progress.round = max(progress.round, min(round, self.rounds.last))
        self._count_rounds(now)

    # --- quorum accounting

    def committed_by_quorum(self) -> int:
        """Return the highest index that a majority holds, or 0 if that entry is from an earlier term.

        See figure 8 of the Raft paper.
        """
        index = reached_by_quorum(self._membership.voters, self._match_of)
        return index if self._log.term_at(index) == self.term else 0

    def _match_of(self, node: NodeId) -> int:
        """Return the last index that the node has persisted, or 0 if it is unknown or in doubt."""
        if node == self._me:
            return self._log.persisted
        progress = self.progress.get(node)
        return 0 if progress is None or progress.doubt else progress.match

    def _round_of(self, node: NodeId) -> int:
        """Return the last round that the node answered, or 0 if it is unknown or in doubt."""
        if node == self._me:
            return self.rounds.last
        progress = self.progress.get(node)
        return 0 if progress is None or progress.doubt else progress.round

    def _count_rounds(self, now: float) -> None:
        """Record the round that a quorum answered, and start another if reads wait for one."""
        self.rounds.on_answered(reached_by_quorum(self._membership.voters, self._round_of))
        if self._reads.last_round > self.rounds.last and self.rounds.answered == self.rounds.last:
            self.send_heartbeat(now)  # for reads that arrived during the last round

    def heard_quorum_at(self, now: float) -> float:
        """Return the latest time by which a majority had responded."""

        def heard(node: NodeId) -> float:
            if node == self._me:
                return now
            progress = self.progress.get(node)
            return 0.0 if progress is None or progress.doubt else progress.heard

        return reached_by_quorum(self._membership.voters, heard)

    def n_heard(self, now: float) -> int:
        """Return the number of voters, including this one, that responded within an election timeout."""
        since = now - ELECTION_SECONDS_MAX
        return sum(
            node == self._me or (node in self.progress and self.progress[node].heard >= since)
            for node in self._membership.voters
        )

    def has_lost_quorum(self, now: float) -> bool:
        """Return True if the leader has lost contact with a majority and must step down.

        Another leader may have been elected (dissertation, section 6.2).
        """
        late = now - self.heard_quorum_at(now) > ELECTION_SECONDS_MAX
        return late and self.rounds.unanswered >= UNANSWERED_ROUNDS_MIN

    def transfer_target(self, now: float, excluded: Collection[NodeId] = ()) -> NodeId:
        """Return the recently heard voter with the longest matching log, or `NO_NODE` if there is none."""
        heard = [
            (progress.match, node)
            for node, progress in self.progress.items()
            if node in self._membership.voters
            and not progress.doubt
            and now - progress.heard <= ELECTION_SECONDS_MIN
        ]
        heard = [(match, node) for match, node in heard if node not in excluded]
        return max(heard)[1] if heard else NO_NODE

    def is_caught_up(self, node: NodeId, now: float) -> bool:
        """Return True if the learner is not in doubt, responds, and has caught up enough to be promoted."""
        progress = self.progress.get(node)
        if progress is None or progress.doubt or now - progress.heard > 3 * HEARTBEAT_SECONDS:
            return False
        return progress.mode is ReplicationMode.STREAM and self.commit - progress.match <= CAUGHT_UP_ENTRIES

    # --- reads

    def read(self, requester: NodeId, read_id: int, now: float) -> None:
        """Queue a linearizable read until a heartbeat round has confirmed leadership."""
        if len(self._reads) + len(self._early_reads) >= RAFT_READS_MAX:
            return  # the requester retries
        if self.commit < self.first_index:
            # A leader does not know the commit index until an entry of its own term is committed (section
            # 6.4).
            self._early_reads[requester, read_id] = None
            return
        round_in_flight = self.rounds.answered < self.rounds.last
        self._reads.add(self.rounds.last + 1, requester, read_id, self.commit)
        if not round_in_flight:
            self.send_heartbeat(now)

    def take_reads(self, now: float) -> list[tuple[NodeId, int, int]]:
        """Remove and return the confirmed reads as `(requester, read_id, index)` tuples."""
        if self._early_reads and self.commit >= self.first_index:
            early, self._early_reads = list(self._early_reads), {}
            for requester, read_id in early:
                self.read(requester, read_id, now)
        return self._reads.take(self.rounds.answered)
