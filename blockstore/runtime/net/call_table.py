"""The pending calls of a client connection, and what its traffic says about the progress of each.

This module is pure. A server's pulses travel in the stream of its responses, so those that precede a response
add up to the time for which the server held the call. All other time in which bytes arrived was spent in
transit, and counts as progress. A call that a server holds forever thus expires however busy its connection
is.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from blockstore.runtime.deadlines import Attempt, CallDeadline
from blockstore.runtime.interfaces import OnResponse, Pulse

CALL_IDS: Final = 1 << 32

PendingCall = tuple[OnResponse, CallDeadline, bytes, int]
"""The callback, the deadline, the request's frame and the number of its payload buffers."""


class CallTable:
    """The calls of one connection. The transport adds and removes `pending` ones directly, for speed."""

    __slots__ = ("last_answered_id", "last_id", "pending")

    def __init__(self) -> None:
        self.pending: dict[int, PendingCall] = {}
        self.last_id = self.last_answered_id = 0

    def next_id(self) -> int:
        """Return an unused 32-bit call ID, skipping the reserved 0 and IDs still pending after a wrap."""
        call_id = self.last_id
        while True:
            call_id = (call_id + 1) % CALL_IDS
            if call_id and call_id not in self.pending:
                self.last_id = call_id
                return call_id

    def on_pulse(self, pulse: Pulse, now: float) -> None:
        advancing = set(pulse.advancing)
        for call_id, attempt in self._attempts():
            attempt.is_delivered = _has_reached(pulse.last_call_id, call_id)
            if call_id in advancing or (pulse.is_moving and not attempt.is_delivered):
                attempt.held_seconds = 0.0
                attempt.on_moved(now)
            else:
                attempt.held_seconds += pulse.seconds

    def on_traffic(self, now: float, heard_at: float, sent_at: float, arriving_id: int) -> None:
        """Record when bytes last arrived, when a backlog last shrank, and which response is arriving."""
        for call_id, attempt in self._attempts():
            attempt.is_overtaken |= _has_reached(self.last_answered_id, call_id)
            if not (attempt.is_delivered or attempt.is_overtaken):
                attempt.on_moved(sent_at)
            if call_id == arriving_id:
                attempt.on_moved(heard_at)
            elif not attempt.is_overtaken or attempt.hold_seconds:
                attempt.on_moved(heard_at - attempt.held_seconds)
            attempt.on_heard(now if attempt.is_only_route else heard_at)

    def take_expired(self, now: float) -> list[PendingCall]:
        """Remove and return the calls whose deadlines have passed."""
        expired = [call_id for call_id, call in self.pending.items() if float(call[1]) <= now]
        return [self.pending.pop(call_id) for call_id in expired]

    def take_all(self) -> list[OnResponse]:
        """Remove all calls because the connection has ended, and return their callbacks."""
        pending, self.pending = self.pending, {}
        return [call[0] for call in pending.values()]

    def next_expiry(self) -> float:
        return min((float(call[1]) for call in self.pending.values()), default=math.inf)

    def _attempts(self) -> Iterator[tuple[int, Attempt]]:
        for call_id, (_, deadline, _, _) in self.pending.items():
            if isinstance(deadline, Attempt):
                yield call_id, deadline


def _has_reached(latest_id: int, call_id: int) -> bool:
    """Return True if `latest_id` is the call or a later one, in serial number arithmetic (RFC 1982)."""
    return bool(latest_id) and (latest_id - call_id) % CALL_IDS < CALL_IDS // 2
