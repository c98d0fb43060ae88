"""The leader's view of each follower's replication progress, and flow control.

The leader probes with empty appends until it knows where the two logs match. It then pipelines entries up to
a window. A member that needs compacted entries is offered a snapshot. The next heartbeat detects lost
messages, because it refers to the last entry sent.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from blockstore.codec.files.raft_messages import LogEntry
from blockstore.config import RAFT_APPEND_BYTES_MAX, RAFT_APPENDS_IN_FLIGHT
from blockstore.consensus.log_view import LogView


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
