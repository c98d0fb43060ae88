"""Inline execution: other threads run work on an idle trio loop without switching threads.

Passing a request to the loop's thread and back takes two thread switches, several times the cost of a small
request. Instead, the loop has a lock that its thread holds except while it waits for events. A calling thread
takes the lock, runs one step (`step.py`) and releases the lock. If the step scheduled tasks, the loop's
thread is woken. If it submitted disk writes, the caller writes and syncs without the lock, then runs another
step to report completion.

    loop thread:  wait -> lock, run tasks, unlock -> wait
    caller:       lock, step, unlock -> disk I/O -> lock, step, unlock -> done

Inline work is synchronous, like everything in a step. It must not be interrupted, so signal handlers are
deferred (`deferred_signals.py`). If the caller's stack is nearly exhausted or trio's internals are
unrecognized, the work runs in the loop's thread instead.

This relies on three private parts of trio, listed in `_TrioInternals`. docs/decisions/0014 explains why.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sized
from contextlib import suppress
from typing import Any, Final, Protocol

import trio

from blockstore.errors import InvalidRequest
from blockstore.portability import IS_MACOS
from blockstore.runtime.loop.deferred_signals import defer_signals
from blockstore.runtime.loop.idle_clock import activity_callback
from blockstore.runtime.loop.step import current_step

Work = Callable[[], None]

FRAMES_NEEDED: Final = 250
"""The stack frames that must be available. A request and its response are about 60 calls deep."""
POLL_SECONDS: Final = 0.1
"""The interval at which a waiting thread checks that the loop is still running."""


class DiskJob(Protocol):
    """Blocking work that a thread performs outside the loop and then reports to it."""

    def run_inline(self) -> Work:
        """Perform the work in this thread and return the callback to run in the loop."""
        ...

    def hand_over(self) -> None:
        """Pass the work to one of its own worker threads."""
        ...


class LoopEnded(Exception):
    """The event loop has stopped."""


class _TrioInternals:
    """The private parts of trio that inline execution needs.

    The constructor checks all of them and raises ImportError or AttributeError if one is missing.
    """

    def __init__(self) -> None:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        self.context: Any = GLOBAL_RUN_CONTEXT
        self.runner: Any = GLOBAL_RUN_CONTEXT.runner
        is_supported = (
            isinstance(self.context, threading.local)
            and "runner" in self.context.__dict__
            and isinstance(self.runner.runq, Sized)
            and callable(self.runner.deadlines.next_deadline)
            and callable(self.runner.io_manager.get_events)
        )
        if not is_supported:
            raise AttributeError("This version of trio has an unsupported run loop.")


class InlineLoop:
    """A handle through which other threads run work on a trio loop. It is created in that loop."""

    def __init__(self) -> None:
        self.is_borrowed = False
        self.version = 1
        """A sequence lock: it grows when work in the loop begins or ends, and is even only between work."""
        self._lock = threading.Lock()
        self._gate = threading.Lock()  # held while waiting for the lock, so the loop's thread cannot starve
        self._holder = 0
        self._jobs: list[DiskJob] = []
        self._has_ended = False
        self._token = trio.lowlevel.current_trio_token()
        self._step = current_step()
        self._mark_active = activity_callback()
        self._internals: _TrioInternals | None = None
        try:
            inside = _TrioInternals()
            # The assignment raises AttributeError if the attribute is read-only.
            inside.runner.io_manager = _UnlockingIoManager(inside.runner.io_manager, self)
        except (AttributeError, ImportError):
            return  # `do` passes all work to the loop's thread, which needs only trio's public API.
        self._lock.acquire()
        self._internals = inside
        _INLINE_LOOP.set(self)

    def end(self) -> None:
        """Mark the loop as stopped, so that later calls raise `LoopEnded`."""
        self._has_ended = True
        if self._internals is not None:
            self._lock.release()

    def run(self, work: Work, is_enough: Callable[[], object] = bool) -> None:
        """Run `work` in a step of the loop, inline if possible, and propagate its exception.

        The calling thread then performs the resulting disk jobs until `is_enough` returns true. Must not be
        called from the loop's thread.
        """
        if self._holder == threading.get_ident():
            raise InvalidRequest(
                "A destructor (`__del__`) called the store while another store call was running in the "
                "same thread. Do not use the store from destructors."
            )
        errors = list[Exception]()

        def try_work() -> None:
            try:
                work()
            except Exception as error:
                errors.append(error)

        resume_signals = defer_signals()
        try:
            if self._internals is None or _is_stack_deep():
                self._run_in_loop_thread(try_work)
            else:
                chores = self._run_inline(try_work)
                while chores:
                    inline_chore = None if is_enough() else chores.pop()
                    for chore in chores:
                        chore.hand_over()
                    chores = [] if inline_chore is None else self._run_inline(inline_chore.run_inline())
            if errors:
                raise errors[0]
        except trio.RunFinishedError:  # trio refuses callbacks a few iterations before its loop ends.
            raise LoopEnded from None
        finally:
            resume_signals()

    def defer_job(self, chore: DiskJob) -> None:
        """Leave a job for the thread that is running the current inline step."""
        self._jobs.append(chore)

    def _run_in_loop_thread(self, work: Work) -> None:
        """Run `work` in the loop's own thread and block until it finishes."""
        done = threading.Event()

        def run_step() -> None:
            self._mark_active()
            try:
                self._run_step(work)
            finally:
                done.set()

        self._token.run_sync_soon(run_step)
        while not done.wait(POLL_SECONDS):
            if self._has_ended:
                raise LoopEnded

    def _run_step(self, work: Work) -> None:
        """Run `work` inside one loop step."""
        self._step.begin()
        try:
            work()
        finally:
            self._step.end()

    def _run_inline(self, work: Work) -> list[DiskJob]:
        """Run one step in this thread under the loop's lock, and return the jobs that it left."""
        inside = self._internals
        assert inside is not None
        context, runner = inside.context.__dict__, inside.runner
        with self._gate:
            self._lock.acquire()
        if self._has_ended:
            self._lock.release()
            raise LoopEnded
        self.version += 1
        saved_context = dict(context)  # this thread may be running, and blocking, a trio loop of its own
        context["runner"] = runner
        needs_wakeup = self._mark_active()
        next_deadline = runner.deadlines.next_deadline()
        self.is_borrowed, self._holder = True, threading.get_ident()
        try:
            self._run_step(work)
        except BaseException as error:  # a bug: crash the loop, as if it had happened in the loop's thread
            for chore in self._jobs:  # otherwise shutdown would wait forever for these writes
                chore.hand_over()
            self._jobs = []
            self._token.run_sync_soon(_crash_loop, error)
            raise
        finally:
            needs_wakeup = needs_wakeup or runner.runq or runner.deadlines.next_deadline() < next_deadline
            self.is_borrowed, self._holder = False, 0
            context.clear()
            context.update(saved_context)
            chores, self._jobs = self._jobs, []
            self.version += 1
            self._lock.release()
            if needs_wakeup:
                with suppress(trio.RunFinishedError):
                    self._token.run_sync_soon(_noop)
        return chores


class _UnlockingIoManager:
    """A wrapper for trio's I/O manager that releases the loop's lock while waiting for events."""

    def __init__(self, inner: Any, loop: InlineLoop) -> None:
        self._inner, self._loop, self._lock, self._gate = inner, loop, loop._lock, loop._gate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def get_events(self, timeout: float) -> Any:
        """Wait for I/O events with the loop's lock released."""
        self._loop.version += 1
        self._lock.release()
        try:
            events = self._inner.get_events(timeout)
        finally:
            with self._gate:
                self._lock.acquire()
            self._loop.version += 1
        return self._drop_unawaited(events) if IS_MACOS else events

    def _drop_unawaited(self, events: Any) -> Any:
        """Remove the kqueue events whose waits an inline call has just canceled. trio would fail on them."""
        inner = self._inner
        if not hasattr(inner, "_kqueue"):
            return events
        return [
            event
            for event in events
            if event.ident == inner._force_wakeup_fd or (event.ident, event.filter) in inner._registered
        ]


_INLINE_LOOP: Final = trio.lowlevel.RunVar[InlineLoop | None]("lent", default=None)


def current_inline_loop() -> InlineLoop | None:
    """Return the running loop's inline execution handle, or None if it has none."""
    return _INLINE_LOOP.get()


def _is_stack_deep() -> bool:
    """Return True if fewer than `FRAMES_NEEDED` frames remain below the recursion limit."""
    try:
        sys._getframe(sys.getrecursionlimit() - FRAMES_NEEDED)
    except ValueError:
        return False
    return True


def _noop() -> None:
    pass


def _crash_loop(error: BaseException) -> None:
    """Raise `error` in a trio callback, which crashes the loop."""
    raise error
