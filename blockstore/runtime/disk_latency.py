"""Disk latency samples, used to detect slow disks.

Only the system call is timed. Time spent in a queue measures load, not the speed of the device. Worker
threads record samples and the event loop collects them. No lock is needed, because each operation on a shared
container is atomic in Python.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count

SAMPLES_MAX = 1_024
"""The number of recent samples retained until they are collected."""

FAST_SECONDS = 0.05
"""An operation faster than this is always considered fast, so its size is not computed."""

HUNG_SECONDS = 30.0
"""An operation that takes this long does not wait for the others."""

BYTES_PER_SECOND = 16 * 1024 * 1024
"""Transfer time at this rate is subtracted from a sample, because large writes are inherently slow."""


class LatencySamples:
    """Latency samples for one kind of operation on one disk. `now` is any monotonic clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._ids = count()
        self._in_flight: dict[int, float] = {}  # start time by operation ID
        self._completed: deque[float] = deque(maxlen=SAMPLES_MAX)
        self._ended_at = float("-inf")

    def begin(self) -> int:
        """Start timing an operation and return the ID to pass to `end`."""
        operation_id = next(self._ids)
        self._in_flight[operation_id] = self._now()
        return operation_id

    def end(self, number: int, n_bytes: Callable[[], int]) -> float:
        """Record and return an operation's latency. Failed ones count, because a dying disk fails slowly."""
        started = self._in_flight.pop(number, None)
        if started is None:
            return 0.0
        self._ended_at = ended = self._now()
        seconds = ended - started
        if seconds > FAST_SECONDS:
            seconds = max(FAST_SECONDS, seconds - n_bytes() / BYTES_PER_SECOND)
        self._completed.append(seconds)
        return seconds

    def take(self) -> tuple[list[float], list[float]]:
        """Return the durations completed since the last call, and the ages of operations in flight."""
        ended = [self._completed.popleft() for _ in range(len(self._completed))]
        now = self._now()
        return ended, [now - started for started in list(self._in_flight.values())]

    def ages(self) -> tuple[float, float]:
        """Return the age of the oldest operation in flight (or 0), and the time since the last one ended."""
        now = self._now()
        return now - min(list(self._in_flight.values()), default=now), now - self._ended_at

    def forget(self) -> None:
        """Discard all samples and in-flight operations."""
        self._in_flight.clear()
        self._completed.clear()


def idle_seconds(*kinds: LatencySamples) -> float:
    """Return the time since an operation of these kinds ended, or infinity if another one hangs."""
    ages = [kind.ages() for kind in kinds]
    hangs = max(oldest for oldest, _ in ages) > HUNG_SECONDS
    return float("inf") if hangs else min(since_last for _, since_last in ages)


def stalled_seconds(*kinds: LatencySamples) -> float:
    """Return how long some operation of these kinds has been in flight while none has ended."""
    ages = [kind.ages() for kind in kinds]
    return min(max(oldest for oldest, _ in ages), min(since_last for _, since_last in ages))
