"""Unlimited retries for NBD requests while the store is unreachable.

An outage must appear as a delay, because a guest remounts its disk read-only after a single I/O error.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from blockstore.backoff import Backoff
from blockstore.errors import BlockStoreError

PAUSE_SECONDS_MIN: Final = 0.05
PAUSE_SECONDS_MAX: Final = 1.0
LOG_INTERVAL_SECONDS: Final = 10.0
"""Minimum interval between log messages about one outage."""

log = logging.getLogger("blockstore.nbd")


class NbdRetry:
    def __init__(self, name: str) -> None:
        self._name = name
        self._quiet_until = float("-inf")

    async def __call__[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt` until it succeeds or raises an error that is not retryable.

        Retrying a write is safe: the client has no reply yet, and the engine resolves a write with an unknown
        outcome before any later write.
        """
        backoff = Backoff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        while True:
            try:
                return await attempt()
            except BlockStoreError as error:
                if not error.retry:
                    raise
                if trio.current_time() >= self._quiet_until:
                    self._quiet_until = trio.current_time() + LOG_INTERVAL_SECONDS
                    log.warning("waiting_for_store export=%r why=%r", self._name, str(error))
            await trio.sleep(backoff.next())
