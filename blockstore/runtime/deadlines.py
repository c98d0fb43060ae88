"""Deadlines that progress extends (invariant 21). This module is pure.

An operation has a `Deadline`, and each of its calls is an `Attempt`. The transport records a call's progress
in its attempt, which passes it on to the operation. `float()` gives the current expiry of either.

A call makes progress while its own bytes move, while those ahead of it on the connection move, or while the
server reports that the work for it advances. A server that is merely heard extends no operation.
"""

from __future__ import annotations

import math

from blockstore.config import (
    ATTEMPT_SECONDS,
    OPERATION_SECONDS,
    STALL_CHECK_SECONDS,
    STALL_SECONDS_MAX,
    StallSeconds,
)


class SoftDeadline:
    """The deadline of an operation, whose clock stops while one of its calls makes progress.

    Only a finished part of the work restarts the clock. Failed attempts therefore use up the time, however
    many bytes each of them moves.
    """

    moved_at = -math.inf
    """The time of the latest progress."""

    def __init__(self, now: float, seconds: float = OPERATION_SECONDS) -> None:
        self._at, self._seconds = now + seconds, seconds

    def __float__(self) -> float:
        return self._at

    def exclude(self, start: float, end: float) -> None:
        """Do not count the time from `start` to `end`. Overlapping periods are excluded once."""
        start = max(start, self.moved_at)
        if end > start:
            self._at, self.moved_at = self._at + end - start, end

    def restart(self, now: float) -> None:
        """Record that a part of the work is finished."""
        self._at, self.moved_at = now + self._seconds, now


Deadline = float | SoftDeadline
"""The deadline of an operation. A number is a fixed monotonic time."""


class _TimeLeft(StallSeconds):
    """The timeout of a step that shares the deadline of its operation."""

    deadline: SoftDeadline


def deadline_after(now: float, timeout: float | None) -> Deadline:
    """Return the deadline of an operation that starts now. None selects the default timeout."""
    if type(timeout) is StallSeconds:
        return SoftDeadline(now, timeout)
    if type(timeout) is _TimeLeft:
        return timeout.deadline
    return SoftDeadline(now) if timeout is None else now + timeout


def timeout_until(deadline: Deadline, now: float) -> float:
    """Return the remaining time as a timeout, from which `deadline_after` restores the deadline."""
    seconds = max(0.0, float(deadline) - now)
    if isinstance(deadline, SoftDeadline):
        seconds = _TimeLeft(seconds)
        seconds.deadline = deadline
    return seconds


def exclude(deadline: Deadline, start: float, end: float) -> None:
    """Record progress from `start` to `end`. A fixed deadline stays."""
    if isinstance(deadline, SoftDeadline):
        deadline.exclude(start, end)


def restart(deadline: Deadline, now: float) -> None:
    """Record that a part of the work is finished. A fixed deadline stays."""
    if isinstance(deadline, SoftDeadline):
        deadline.restart(now)


class Attempt:
    """The deadline and the progress of one call.

    The call fails after `seconds` of silence, after `hold_seconds` without progress, or at the operation's
    deadline. Both limits grow with the time for which the call has made progress,
    because a repetition would cost that time again.

    A `hold_seconds` of 0 marks a call that has an alternative. It gets `seconds`, and the responses to later
    calls do not count as its progress.
    """

    is_only_route = False
    """Set if a retry would use the same connection. A stream loses nothing, so it then ignores silence."""

    # The transport maintains these. Class attributes make a new attempt cheap.
    is_delivered = is_overtaken = False
    held_seconds = 0.0

    def __init__(
        self,
        now: float,
        deadline: Deadline = math.inf,
        seconds: float = ATTEMPT_SECONDS,
        hold_seconds: float = ATTEMPT_SECONDS,
    ) -> None:
        self.began = self.heard_at = self.moved_at = now
        self.deadline, self.seconds, self.hold_seconds = deadline, seconds, hold_seconds

    def __float__(self) -> float:
        if self.heard_at == self.began:
            return min(float(self.deadline), self.began + self.seconds)
        seconds = max(self.seconds, self.earned_seconds)
        return min(
            float(self.deadline), self.heard_at + seconds, self.moved_at + max(seconds, self.hold_seconds)
        )

    @property
    def has_moved(self) -> bool:
        """Whether any progress has been seen."""
        return self.moved_at > self.began

    @property
    def earned_seconds(self) -> float:
        """The pause that the call's progress justifies. Even a fast path shows progress at one check."""
        return min(STALL_SECONDS_MAX, 4 * (self.moved_at - self.began - STALL_CHECK_SECONDS))

    def on_heard(self, when: float) -> None:
        """Record that the server was alive."""
        self.heard_at = max(self.heard_at, when)

    def on_moved(self, when: float) -> None:
        """Record progress."""
        if when > self.moved_at:
            self.moved_at, self.heard_at = when, max(self.heard_at, when)
            exclude(self.deadline, self.began, when)

    def abandon(self) -> None:
        """End the call soon. Like any attempt that expires, it is withdrawn unless its sending has begun."""
        self.deadline = -math.inf


CallDeadline = float | Attempt
"""The deadline of a call. A request with a fixed one is sent even if it expires in the queue."""


class AttemptTimeout:
    """The silence that attempts tolerate. It doubles after a timeout, since a link may queue for seconds."""

    __slots__ = ("seconds",)

    def __init__(self) -> None:
        self.seconds = ATTEMPT_SECONDS

    def on_timeout(self, attempt: Attempt) -> None:
        """Record an expired attempt. Concurrent ones double the timeout only once."""
        self.seconds = max(self.seconds, min(4 * ATTEMPT_SECONDS, 2 * attempt.seconds))

    def on_response(self, latency_seconds: float) -> None:
        self.seconds = min(self.seconds, max(ATTEMPT_SECONDS, 2 * latency_seconds))
