"""Threads, tasks and events for the async API that work under both trio and asyncio."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from blockstore.runtime.loop.lazy_trio import trio

if TYPE_CHECKING:  # avoid importing asyncio in applications that do not use it
    import asyncio

    from blockstore.runtime.loop.asyncio_threads import HostTask, OwnedTasks
    from blockstore.runtime.loop.owned_nursery import OwnedNursery


def is_under_asyncio() -> bool:
    """Return True if called from an asyncio task or callback. One thread may run both kinds of loop."""
    if "asyncio" not in sys.modules or trio.lowlevel.in_trio_task():
        return False
    import asyncio

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def new_event() -> trio.Event | asyncio.Event:
    """Create an event for the running async library, trio or asyncio."""
    if is_under_asyncio():
        import asyncio

        return asyncio.Event()
    return trio.Event()


def task_id() -> int:
    """Return an ID that is unique among running tasks."""
    if is_under_asyncio():
        import asyncio

        return id(asyncio.current_task())
    return id(trio.lowlevel.current_task())


async def checkpoint() -> None:
    """Let other tasks run, and raise if this task is cancelled."""
    if is_under_asyncio():
        import asyncio

        await asyncio.sleep(0)
    else:
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def background_tasks() -> AsyncGenerator[OwnedNursery | OwnedTasks]:
    """Open a group of background tasks that are cancelled on exit. The block's exception is not wrapped."""
    tasks: OwnedNursery | OwnedTasks
    if is_under_asyncio():
        from blockstore.runtime.loop.asyncio_threads import OwnedTasks

        tasks = OwnedTasks()
    else:
        from blockstore.runtime.loop.owned_nursery import OwnedNursery

        tasks = OwnedNursery()
    await tasks.open()
    try:
        yield tasks
    finally:
        await tasks.close()


async def run_in_thread[T](work: Callable[[], T], /) -> T:
    """Run `work` in a thread and return its result. Cancellation waits for the thread to finish."""
    if is_under_asyncio():
        from blockstore.runtime.loop.asyncio_threads import HostTask

        return await HostTask().run(work)
    return await trio.to_thread.run_sync(work)


def run_in_loop[T](work: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Run async `work` in the loop from a thread started by `run_in_thread`, and return its result."""
    host = _host_task()
    return (
        trio.from_thread.run(work, *arguments)
        if host is None
        else host.run_in_loop(partial(work, *arguments))
    )


def run_sync_in_loop[T](work: Callable[..., T], *arguments: object) -> T:
    """Run synchronous `work` in the loop from a thread started by `run_in_thread`, and return its result."""

    async def awaited() -> T:
        return work(*arguments)

    host = _host_task()
    return trio.from_thread.run_sync(work, *arguments) if host is None else host.run_in_loop(awaited)


def _host_task() -> HostTask | None:
    """Return the asyncio task that waits for this thread, if any."""
    if "asyncio" not in sys.modules:
        return None
    from blockstore.runtime.loop.asyncio_threads import host_task

    return host_task()


class SerialExecutor:
    """A serial executor outside the shared thread limit, since other threads may be waiting for its work."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(1)
        self._asyncio_lock: asyncio.Lock | None = None
        if is_under_asyncio():
            import asyncio

            self._asyncio_lock = asyncio.Lock()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a worker thread, one call at a time."""
        if self._asyncio_lock is None:
            return await trio.to_thread.run_sync(work, limiter=self._limiter)
        async with self._asyncio_lock:
            return await run_in_thread(work)
