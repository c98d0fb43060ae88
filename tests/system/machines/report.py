"""Polling and result reporting for the machine checks."""

from __future__ import annotations

import time
from collections.abc import Callable

from tests.support import waiting

PASSED, FAILED = "passed: ", "FAILED: "
TIMEOUT_SECONDS = 180.0
"""Timeout for each command and event. On idle cores, none takes a tenth of it."""


def passed(description: str, began: float) -> None:
    print(f"{PASSED}{description} [{time.monotonic() - began:.0f} s]")


def wait_for[T](description: str, probe: Callable[[], T], transient: tuple[type[Exception], ...] = ()) -> T:
    """Poll until the function returns a true value, and return it. The given error types are retried."""

    def attempt() -> T | Exception:
        try:
            return probe()
        except transient as error:
            return error

    result = waiting.wait_for(
        attempt, lambda answer: answer and not isinstance(answer, Exception), description, poll_seconds=0.2
    )
    assert not isinstance(result, Exception)
    return result
