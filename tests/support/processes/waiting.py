"""Waiting for what a store does by itself."""

from __future__ import annotations

import time
from collections.abc import Callable

LIMIT_SECONDS = 420


def wait_until(holds: Callable[[], bool]) -> None:
    """`holds` asks the store. Who asks all the time takes the processor from those who are to do it."""
    until = time.monotonic() + LIMIT_SECONDS
    while not holds():
        assert time.monotonic() < until
        time.sleep(0.05)
