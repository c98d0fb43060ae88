"""Whether a node is idle, so that it may repeat its report and pause its periodic checks.

Heartbeats and leases keep their pace. Only a change that nothing announces, such as a disk that another
program fills, waits for the next full check.
"""

from __future__ import annotations

import trio

QUIET_BEATS_MIN = 16
"""A node is idle after this many heartbeats without a request or a change."""
BEATS_PER_CHECK = 8


class IdleState:
    def __init__(self) -> None:
        self.n_quiet_beats = 0
        """Set this to 0 for any activity."""
        self._situation: object = None
        self._checked = trio.lowlevel.ParkingLot()

    def should_check(self, situation: object) -> bool:
        """Count a heartbeat, and return True if it needs a full check. A `situation` of None is unstable."""
        is_unchanged = situation is not None and situation == self._situation
        self._situation, self.n_quiet_beats = situation, self.n_quiet_beats + 1 if is_unchanged else 0
        if self.n_quiet_beats > QUIET_BEATS_MIN and self.n_quiet_beats % BEATS_PER_CHECK:
            return False
        self._checked.unpark_all()
        return True

    def wake(self) -> None:
        """Record activity that the periodic checks must see immediately."""
        self.n_quiet_beats = 0
        self._checked.unpark_all()

    async def wait(self) -> bool:
        """Return False if the node is active. Otherwise, wait for the next full check and return True."""
        if self.n_quiet_beats <= QUIET_BEATS_MIN:
            return False
        await self._checked.park()
        return True

    async def wait_for_checks(self, n_checks: int = 10) -> None:
        """Wait until the node is active, but for at most `n_checks` full checks of about a second each."""
        for _ in range(n_checks):
            await self.wait()
