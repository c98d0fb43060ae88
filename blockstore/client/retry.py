"""Backoff for optimistic updates that conflict with other clients."""

from __future__ import annotations

from blockstore.client.cluster import ClusterSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.config import StallSeconds
from blockstore.errors import in_use

ATTEMPTS_MIN = 8
"""Attempts that the default timeout allows in any case, because each may be a long transfer."""


class ConflictBudget:
    """The time and the attempts that an optimistic operation may use."""

    def __init__(self, cluster: ClusterSession, timeout: TimeLimit) -> None:
        self._caller = cluster.caller
        self._deadline = self._caller.now() + seconds(timeout)
        self._n_free = ATTEMPTS_MIN if isinstance(seconds(timeout), StallSeconds) else 0

    def try_spend(self) -> bool:
        """Return True if another attempt is allowed."""
        self._n_free -= 1
        return self._n_free >= 0 or self._caller.now() < self._deadline


class ConflictRetry(ConflictBudget):
    """The backoff and deadline of an optimistic update.

    Usage: `while not await attempt(): await retry.pause()`.
    """

    def __init__(self, cluster: ClusterSession, subject: str, timeout: TimeLimit) -> None:
        """Start the timeout. `subject` names the updated item in error messages."""
        super().__init__(cluster, timeout)
        self._subject = subject
        self._backoff = cluster.new_backoff()

    def check(self) -> None:
        """Raise `Unavailable` if the deadline has passed."""
        if not self.try_spend():
            raise in_use(
                f"{self._subject} was repeatedly modified by other clients until the operation timed out."
            )

    async def pause(self) -> None:
        """Check that another attempt is allowed, then sleep for the next backoff interval."""
        self.check()
        await self._caller.sleep(self._backoff.next())
