"""The schedule of extra owner lookups while a failover is expected to complete.

Ordinary retries back off to a few per second, which would add up to a third of a second to a failover. A
session therefore looks up the owner more often, within three limits that protect the control plane:

- It polls only while a request is between `FIRST_POLL_SECONDS` and `LAST_POLL_SECONDS` old. A long outage
  causes no more traffic than the ordinary retries. Those of a busy owner look it up only rarely.
- All requests of a session share one schedule, and an ordinary lookup counts as a poll.
- The interval grows with the duration of the last lookup, so many waiting clients slow each other down.

This module performs no I/O.
"""

from __future__ import annotations

import math

FIRST_POLL_SECONDS = 0.6
"""A failed owner is not replaced sooner, because its lease must expire first."""

LAST_POLL_SECONDS = 1.2
"""A failover that takes longer indicates overload or an outage, in which polling does not help."""

POLL_SECONDS = 0.025

LOOKUP_DURATIONS_PER_POLL = 5
"""The least interval between polls, as a multiple of the last lookup's duration."""

BUSY_POLL_SECONDS = 2.0
"""The interval while the owner refuses a request as busy. An isolated owner never learns of its successor."""

_SLEEP_SECONDS_MIN = 0.001
"""Keeps a request from spinning when a timer fires slightly early."""


class FailoverPolling:
    """The polling schedule of one session. `began` is when the waiting request was first sent."""

    __slots__ = ("_allowed_at",)

    def __init__(self) -> None:
        self._allowed_at = -math.inf

    def on_lookup(self, started: float, now: float) -> None:
        """Record that a lookup has ended, successfully or not."""
        self._allowed_at = now + max(POLL_SECONDS, LOOKUP_DURATIONS_PER_POLL * (now - started))

    def is_due(self, began: float, now: float) -> bool:
        """Return True if the request should look up the owner now."""
        return now >= self._allowed_at and began + FIRST_POLL_SECONDS <= now <= began + LAST_POLL_SECONDS

    def is_due_while_busy(self, began: float, now: float) -> bool:
        """Return True if a request that the owner keeps refusing should look up the owner now."""
        return now >= max(began, self._allowed_at) + BUSY_POLL_SECONDS

    def next_check(self, began: float, now: float) -> float:
        """Return when the request should next check for a poll or another request's result, or infinity."""
        if now >= began + LAST_POLL_SECONDS:
            return math.inf
        soon = now + POLL_SECONDS
        check_at = self._allowed_at if now < self._allowed_at < soon else soon
        return max(check_at, began + FIRST_POLL_SECONDS, now + _SLEEP_SECONDS_MIN)
