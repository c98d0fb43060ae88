"""Handling of refused operations in a node's background tasks.

A refusal is a `BlockStoreError` or an `OSError`. It concerns one operation, and often recurs on every node
that tries it, so a daemon that exited could take the quorum with it. Any other exception is a bug after which
the state in memory cannot be trusted, and it still ends the daemon.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeGuard, TypeVarTuple

from blockstore.backoff import backoff_delay
from blockstore.errors import BlockStoreError, ControlLost, RunsElsewhere
from blockstore.runtime.interfaces import Clock

if TYPE_CHECKING:
    import trio

log = logging.getLogger("blockstore.daemon")

Args = TypeVarTuple("Args")

TASK_RETRY_SECONDS_MIN = 1.0
TASK_RETRY_SECONDS_MAX = 60.0
RECOVERED_SECONDS = 600.0
"""A task that has run for this long has recovered. Its next failure is reported as a new one."""

LOG_REPEAT_SECONDS = 60.0

_DELIBERATE_EXITS = (RunsElsewhere, ControlLost)


def find_refusal(error: BaseException) -> BaseException | None:
    """Return the error, or the first one of a group, if it consists only of refusals."""
    if isinstance(error, BaseExceptionGroup):
        refusals = [find_refusal(member) for member in error.exceptions]
        return None if None in refusals else refusals[0]
    is_refusal = isinstance(error, BlockStoreError | OSError) and not isinstance(error, _DELIBERATE_EXITS)
    return error if is_refusal else None


class TaskGuard:
    """Restarts background tasks that end with a refusal."""

    def __init__(self, clock: Clock, event: Callable[[str, str], None], node: int = 0) -> None:
        """Create the guard. Omit `node` if `event` names the origin itself."""
        self._clock, self._event = clock, event
        self._origin = f" of node {node}" if node else ""

    async def run(self, name: str, task: Callable[[*Args], Awaitable[object]], *args: *Args) -> None:
        """Run `task` until it returns. It must be safe to call again after a failure at any point.

        Each failure is logged and doubles the delay. The first of a series is also recorded as an event.
        """
        n_failures = 0
        while True:
            started_at = self._clock.now()
            try:
                await task(*args)
            except Exception as error:
                refusal = find_refusal(error)
                if refusal is None:
                    raise
                if self._clock.now() - started_at >= RECOVERED_SECONDS:
                    n_failures = 0
                self._report(name, refusal, is_first=not n_failures)
                del refusal  # Its traceback refers to this frame.
            else:
                return
            delay = backoff_delay(n_failures, TASK_RETRY_SECONDS_MIN, TASK_RETRY_SECONDS_MAX)
            n_failures += 1
            await self._clock.sleep_until(self._clock.now() + delay)

    def wrap(
        self, name: str, task: Callable[[*Args], Awaitable[object]], *args: *Args
    ) -> Callable[[], Awaitable[None]]:
        """Return a function without arguments that calls `run`, for a nursery to start."""
        return lambda: self.run(name, task, *args)

    def _report(self, name: str, refusal: BaseException, *, is_first: bool) -> None:
        log.error("task_failed task=%r why=%s", name, refusal, exc_info=refusal if is_first else None)
        if is_first:
            self._event("task-failed", f"The task '{name}'{self._origin} failed and is retried: {refusal}")


class RetryLog:
    """Logs the failures of retry loops: each operation and type of error at most once a minute."""

    def __init__(self, logger: logging.Logger, clock: Clock) -> None:
        self._logger, self._clock = logger, clock
        self._logged_at: dict[tuple[str, type], float] = {}

    def add(self, operation: str, error: Exception, level: int = logging.INFO) -> None:
        """Log a failure, unless it repeats a recent one. `operation` must come from a bounded set."""
        key, now = (operation, type(error)), self._clock.now()
        if now - self._logged_at.get(key, -math.inf) >= LOG_REPEAT_SECONDS:
            self._logged_at[key] = now
            self._logger.log(level, "%s why=%s", operation, error)


def accepts_tasks(nursery: trio.Nursery | None) -> TypeGuard[trio.Nursery]:
    """Return True if a nursery with permanent tasks is open. It closes a tick before its owner notices."""
    return nursery is not None and bool(nursery.child_tasks)
