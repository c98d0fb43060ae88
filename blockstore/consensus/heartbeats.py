"""Heartbeat rounds, leader leases and the read index protocol.

A round that a majority acknowledged proves that no other leader was elected before the round started. A read
that arrived before the round can then be served at the commit index recorded on its arrival (Ongaro's
dissertation, section 6.4).

The round also proves that a majority refuses to vote for `ELECTION_SECONDS_MIN` after receiving it. There is
no other leader for that long, measured from when the round was *sent* and reduced by the maximum clock drift
(section 6.4.1).
"""

from __future__ import annotations

from collections import deque

from blockstore.config import CLOCK_DRIFT_MAX, ELECTION_SECONDS_MIN
from blockstore.ids import NodeId

LEASE_SECONDS = ELECTION_SECONDS_MIN * (1 - CLOCK_DRIFT_MAX)


class HeartbeatRounds:
    """The heartbeat rounds of one leader and the lease that they establish."""

    __slots__ = ("_sent", "answered", "last", "lease_until", "unanswered")

    def __init__(self) -> None:
        self.last = 0
        self.answered = 0  # latest round that a majority acknowledged
        self.unanswered = 0  # rounds started after that one
        self.lease_until = 0.0
        self._sent: deque[tuple[int, float]] = deque()

    def begin(self, now: float) -> int:
        """Start a heartbeat round and return its number."""
        self.last += 1
        self.unanswered += 1
        self._sent.append((self.last, now))
        return self.last

    def on_answered(self, round: int) -> bool:
        """Record that a majority acknowledged `round`, and return True if that advances the state."""
        if round <= self.answered:
            return False
        self.answered, self.unanswered = round, self.last - round
        while self._sent and self._sent[0][0] <= round:
            self.lease_until = self._sent.popleft()[1] + LEASE_SECONDS
        return True


class ReadIndexQueue:
    """Local and forwarded reads that wait for a heartbeat round."""

    __slots__ = ("_pending", "_seen")

    def __init__(self) -> None:
        # (round, requester, read ID, index), in ascending order of round.
        self._pending: deque[tuple[int, NodeId, int, int]] = deque()
        self._seen: set[tuple[NodeId, int]] = set()

    def add(self, round: int, requester: NodeId, read_id: int, index: int) -> None:
        """Queue a read, unless it is a retry of one that is already queued."""
        if (requester, read_id) not in self._seen:
            self._seen.add((requester, read_id))
            self._pending.append((round, requester, read_id, index))

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def last_round(self) -> int:
        """The round that the newest read waits for, or 0 if there is none."""
        return self._pending[-1][0] if self._pending else 0

    def take(self, answered: int) -> list[tuple[NodeId, int, int]]:
        """Remove and return `(requester, read_id, index)` for each read whose round is acknowledged."""
        confirmed: list[tuple[NodeId, int, int]] = []
        while self._pending and self._pending[0][0] <= answered:
            _, requester, read_id, index = self._pending.popleft()
            self._seen.discard((requester, read_id))
            confirmed.append((requester, read_id, index))
        return confirmed
