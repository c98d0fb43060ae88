"""Minimal coroutine tasks and promises that run on a `EventSchedule` without an event loop.

Resolving a `SimPromise` resumes its task within the same step. Ending a task runs only its `finally` blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from tests.support.simulation.schedules import EventSchedule


class SimPromise[T]:
    """A future with a single waiter: one task or the `then` callback."""

    __slots__ = ("error", "is_done", "then", "value")

    def __init__(self) -> None:
        self.is_done = False
        self.value: T | None = None
        self.error: BaseException | None = None
        self.then: Callable[[], None] | None = None

    def resolve(self, value: T) -> None:
        if not self.is_done:
            self.is_done, self.value = True, value
            if self.then is not None:
                self.then()

    def fail(self, error: BaseException) -> None:
        if not self.is_done:
            self.is_done, self.error = True, error
            if self.then is not None:
                self.then()

    def __await__(self) -> Generator[SimPromise[T], None, T]:
        if not self.is_done:
            yield self
        if self.error is not None:
            raise self.error
        return self.value  # type: ignore[return-value]  # T may be None


class SimTask:
    """A scheduled coroutine.

    `on_end` is called when it returns; exceptions propagate to the schedule's caller.
    """

    __slots__ = ("_coroutine", "_on_end", "_schedule", "is_ended")

    def __init__(
        self,
        schedule: EventSchedule,
        coroutine: Coroutine[Any, None, None],
        on_end: Callable[[SimTask], None] | None = None,
    ) -> None:
        self._schedule, self._coroutine, self._on_end = schedule, coroutine, on_end
        self.is_ended = False
        schedule.soon(self._resume)

    def _resume(self) -> None:
        if self.is_ended:
            return
        try:
            promise = self._coroutine.send(None)
        except StopIteration:
            self.is_ended = True
            if self._on_end is not None:
                self._on_end(self)
            return
        promise.then = self._wake

    def _wake(self) -> None:
        self._schedule.soon(self._resume)

    def end(self) -> None:
        if not self.is_ended:
            self.is_ended = True
            self._coroutine.close()
