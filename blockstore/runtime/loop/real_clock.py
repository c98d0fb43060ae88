"""The system clock.

`now` uses CLOCK_BOOTTIME, which all processes share. Unlike CLOCK_MONOTONIC it advances during suspend, so a
lease expires while a laptop's lid is closed. On macOS, CLOCK_MONOTONIC behaves that way. trio's
clock has a random offset, so the two are never compared: a wait passes trio a duration and then checks this
clock again.
"""

from __future__ import annotations

import time

import trio

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_time() -> float:
    """Return the current reading of the system's monotonic clock, in seconds."""
    return time.clock_gettime(_CLOCK)


class RealClock:
    def now(self) -> float:
        """Return the monotonic time in seconds."""
        return time.clock_gettime(_CLOCK)

    def wall(self) -> float:
        """Return the Unix time in seconds."""
        return time.time()

    async def sleep_until(self, when: float) -> None:
        """Sleep until `now()` reaches `when`, yielding to the loop at least once."""
        await trio.sleep(max(0.0, when - self.now()))
        while (remaining := when - self.now()) > 0:  # noqa: ASYNC110 - time is what we wait for
            await trio.sleep(remaining)
