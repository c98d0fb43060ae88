"""One task that enforces the deadlines of many calls, instead of a timer per call.

It sleeps until the earliest deadline or the next check for stalled connections. An idle daemon always has
long polls in flight, and should not wake twenty times per second for them.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from blockstore.config import DEADLINE_SWEEP_SECONDS, STALL_CHECK_SECONDS
from blockstore.runtime.interfaces import Clock


class DeadlineSweeper:
    def __init__(self, clock: Clock, sweep: Callable[[float], float]) -> None:
        """Create a sweeper. `sweep(now)` fails expired calls and returns the next deadline, or `inf`."""
        self._clock, self._sweep = clock, sweep
        self._due = math.inf
        self._sleep_scope: trio.CancelScope | None = None

    def schedule(self, when: float) -> None:
        """Request a sweep at the time `when`, unless an earlier one is scheduled."""
        if when < self._due:
            self._due = when
            if self._sleep_scope is not None:
                self._sleep_scope.cancel()

    async def run(self) -> None:
        """Call the sweep function whenever it is due, until cancelled."""
        was_woken = False
        while True:
            now = self._clock.now()
            self._due = math.inf
            self.schedule(self._sweep(now))
            if was_woken:  # The call may have ended already. The next one should not wake this task again.
                self.schedule(now + STALL_CHECK_SECONDS)
            with trio.CancelScope() as self._sleep_scope:
                if self._due == math.inf:
                    await trio.sleep_forever()
                soonest, latest = now + DEADLINE_SWEEP_SECONDS, now + STALL_CHECK_SECONDS
                await self._clock.sleep_until(min(max(self._due, soonest), latest))
            was_woken, self._sleep_scope = self._sleep_scope.cancelled_caught, None
