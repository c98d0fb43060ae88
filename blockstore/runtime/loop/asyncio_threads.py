"""asyncio equivalents of trio's worker threads and nurseries.

A worker thread can run coroutines in the loop, and the task that waits for the thread runs them itself.
Cancelling that task therefore cancels the current coroutine and raises in the thread. The task continues only
after the thread has finished, so nothing leaks. A deferred cancellation is re-raised as the same object,
because anyio (and thus FastAPI) recognizes its own cancellations by their message.
"""

from __future__ import annotations

import asyncio
import io
import math
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import outcome
import trio

from blockstore.runtime.machine.monotonic import monotonic

LoopRequest = tuple[Callable[[], Awaitable[Any]], Future[Any]]
"""An async function to run in the loop, and the future on which the thread waits for its result."""


class _Host(threading.local):
    """Thread-local storage for the task that waits for the current thread."""

    task: HostTask | None = None


_host = _Host()


def host_task() -> HostTask | None:
    """Return the task that waits for this thread, or None if no `HostTask` started the thread."""
    return _host.task


class HostTask:
    """An asyncio task's handle for running work in a thread and serving the thread's calls into the loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._messages = deque[LoopRequest | outcome.Outcome[Any]]()
        self._wakeup = asyncio.Event()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread and serve its loop requests; cancellation waits for it."""
        trio.lowlevel.start_thread_soon(partial(self._work, work), self._post_message)
        cancelled: asyncio.CancelledError | None = None
        while True:
            while not self._messages:
                self._wakeup.clear()
                try:
                    await self._wakeup.wait()
                except asyncio.CancelledError as error:
                    cancelled = error
            message = self._messages.popleft()
            if not isinstance(message, tuple):
                break
            function, future = message
            try:
                if cancelled is not None:
                    raise cancelled
                future.set_result(await function())
            except asyncio.CancelledError as error:
                cancelled = error
                future.set_exception(error)
            except Exception as error:
                future.set_exception(error)
            except BaseException as error:
                future.set_exception(error)
                raise
        if cancelled is not None:
            if isinstance(message, outcome.Value) and isinstance(message.value, io.IOBase):
                message.value.close()  # the caller will never receive this open file
            raise cancelled
        result: T = message.unwrap()
        return result

    def run_in_loop[T](self, wish: Callable[[], Awaitable[T]]) -> T:
        """Run an async function in the loop and return its result. Must be called from the worker thread."""
        future = Future[T]()
        self._post_message((wish, future))
        return future.result()

    def _work[T](self, work: Callable[[], T]) -> T:
        """Run `work` with this task registered as the current thread's host."""
        _host.task = self
        try:
            return work()
        finally:
            _host.task = None

    def _post_message(self, message: LoopRequest | outcome.Outcome[Any]) -> None:
        """Pass a request or the final outcome from the worker thread to the asyncio task."""
        self._messages.append(message)
        with suppress(RuntimeError):  # the loop is closed, so no task is waiting
            self._loop.call_soon_threadsafe(self._wakeup.set)


class OwnedTasks:
    """The asyncio counterpart of `OwnedNursery`."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[object]] | None = set()

    async def open(self) -> None:
        pass

    def start_soon(self, run: Callable[[], Awaitable[object]]) -> bool:
        """Start a task. Return False if the group is closed or closing."""
        if self._tasks is None:
            return False
        self._tasks.add(asyncio.ensure_future(_as_coroutine(run)))
        return True

    async def close(self) -> None:
        """Cancel all tasks, wait for them, and re-raise the first failure."""
        tasks, self._tasks = self._tasks, None
        assert tasks is not None
        for task in tasks:
            task.cancel()
        cancelled = await wait_shielded(tasks)
        failures = [error for task in tasks if not task.cancelled() and (error := task.exception())]
        if cancelled is not None:
            raise cancelled
        if failures:
            raise failures[0]


async def wait_shielded(
    futures: Iterable[asyncio.Future[Any]], seconds: float = math.inf
) -> asyncio.CancelledError | None:
    """Wait up to `seconds` for all futures, even if cancelled.

    Return the cancellation to re-raise, if any.
    """
    cancelled: asyncio.CancelledError | None = None
    deadline = monotonic() + seconds
    while (waiting := [future for future in futures if not future.done()]) and (
        remaining := deadline - monotonic()
    ) > 0:
        try:
            await asyncio.wait(waiting, timeout=None if remaining == math.inf else remaining)
        except asyncio.CancelledError as error:
            cancelled = error
    return cancelled


async def _as_coroutine(run: Callable[[], Awaitable[object]]) -> object:
    return await run()
