"""Polling for the results of background work.

On the real clock, a deadline only detects a hang. The blocking functions need nothing but the standard
library, because some system tests run without the virtual environment.
"""

from __future__ import annotations

import inspect
import os
import time
from collections.abc import Awaitable, Callable

LIMIT_VARIABLE = "TEST_HANG_SECONDS"
LIMIT_SECONDS = int(os.environ.get(LIMIT_VARIABLE, "420"))
"""The time after which a wait counts as a hang."""

NEVER_SECONDS = 3_600.0
"""A lease or timeout that outlasts the test, so that waiting for it is a hang."""

POLL_SECONDS = 0.05
ASYNC_POLL_SECONDS = 0.01
"""Shorter, because most async conditions only read the memory of the test's own process."""


def wait_for[T](
    fetch: Callable[[], T],
    holds: Callable[[T], object],
    description: str = "another answer",
    *,
    poll_seconds: float = POLL_SECONDS,
) -> T:
    """Poll until an answer meets a condition, and return that answer.

    Assert on the returned answer. A second query may differ, because health checks come and go on a busy
    machine. The pauses leave CPU time for the store.
    """
    deadline = time.monotonic() + LIMIT_SECONDS
    while not holds(answer := fetch()):
        assert time.monotonic() < deadline, f"Timed out. Expected: {description}. Last answer: {answer!r}"
        time.sleep(poll_seconds)
    return answer


def wait_until[T](
    holds: Callable[[], T], description: str = "another answer", *, poll_seconds: float = POLL_SECONDS
) -> T:
    """Poll until `holds` returns a true value, and return it."""
    return wait_for(holds, bool, description, poll_seconds=poll_seconds)


async def async_wait_for[T](
    fetch: Callable[[], T | Awaitable[T]],
    holds: Callable[[T], object],
    *,
    poll_seconds: float = ASYNC_POLL_SECONDS,
    simulated_seconds: float | None = None,
) -> T:
    """Poll like `wait_for`, under trio.

    Args:
        fetch: A plain or an async function.
        holds: The condition on its answer.
        poll_seconds: The pause between two queries.
        simulated_seconds: A deadline in simulated time, which is deterministic and so may be tight.
    """
    import trio.testing

    if simulated_seconds is not None:
        from tests.support.simulator.scheduler import VirtualTime

        assert isinstance(trio.lowlevel.current_clock(), (trio.testing.MockClock, VirtualTime)), (
            "The clock is real"
        )
    answer = None
    with trio.move_on_after(LIMIT_SECONDS if simulated_seconds is None else simulated_seconds):
        while True:
            result = fetch()
            answer = await result if inspect.isawaitable(result) else result
            if holds(answer):
                return answer
            await trio.sleep(poll_seconds)
    raise AssertionError(f"Timed out. Last answer: {answer!r}")


async def async_wait_until[T](
    holds: Callable[[], T | Awaitable[T]],
    *,
    poll_seconds: float = ASYNC_POLL_SECONDS,
    simulated_seconds: float | None = None,
) -> T:
    """Poll like `wait_until`, under trio."""
    return await async_wait_for(holds, bool, poll_seconds=poll_seconds, simulated_seconds=simulated_seconds)
