"""The rule by which a large read gives up waiting for one node. This module is pure.

On a shared bottleneck, a second request only slows down the first. A node is therefore judged against the
others that serve the same read, by the time per byte that this client awaited from it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from blockstore.chunk.hedging import FIRST_BYTE_SECONDS
from blockstore.chunk.lateness import find_lag_factor
from blockstore.config import ATTEMPT_SECONDS
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import Address


class Transfer(NamedTuple):
    """A read request in flight."""

    address: Address
    distance: int  # as in `NodeTable`
    queue_bytes: int  # its own bytes and those ahead of it
    attempt: Attempt


class StragglerRule:
    """The completed transfers of one read, by which the pending ones are judged."""

    def __init__(self) -> None:
        self._completed: list[tuple[Transfer, float]] = []

    def on_completed(self, transfer: Transfer, now: float) -> None:
        self._completed.append((transfer, now - transfer.attempt.began))

    def is_straggler(self, transfer: Transfer, pending: Iterable[Transfer], now: float) -> bool:
        """Return True if another member is likely to deliver the bytes sooner."""
        attempt = transfer.attempt
        rivals = [other.attempt for other in pending if _is_comparable(other, transfer)]
        if any(rival.has_moved and now - rival.moved_at < FIRST_BYTE_SECONDS for rival in rivals):
            return False  # Another node still fills the link.
        expected = [
            seconds * max(1.0, transfer.queue_bytes / other.queue_bytes)
            for other, seconds in self._completed
            if _is_comparable(other, transfer)
        ]
        if expected and now - attempt.began > find_lag_factor(max(expected)) * max(expected):
            return True
        pause_seconds = ATTEMPT_SECONDS if rivals and not expected else max([FIRST_BYTE_SECONDS, *expected])
        return now - attempt.moved_at > max(pause_seconds, attempt.earned_seconds)


def _is_comparable(other: Transfer, transfer: Transfer) -> bool:
    return other.address != transfer.address and other.distance >= transfer.distance
