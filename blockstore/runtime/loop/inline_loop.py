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
unrecognized, the work runs in the loop's thread instead. It also does if the lock stays taken, because a
finalizer of the program can hold up the loop for any time. The caller then waits within its deadline, and
receives signals.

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
from blockstore.runtime.machine.reentrancy import describe_refusal, thread_state

Work = Callable[[], None]

FRAMES_NEEDED: Final = 250
"""The stack frames that must be available. A request and its response are about 60 calls deep."""
POLL_SECONDS: Final = 0.1
"""How long a caller waits for the lock, and the interval at which it checks on work that it has passed on."""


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


class LoopBusy(Exception):
    """The caller could wait no longer for the loop. Its work has not run, and never will."""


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
        except AttributeError, ImportError:
            return  # `do` passes all work to the loop's thread, which needs only trio's public API.
        self._lock.acquire()
        self._internals = inside
        _INLINE_LOOP.set(self)

    def end(self) -> None:
        """Mark the loop as stopped, so that later calls raise `LoopEnded`."""
        self._has_ended = True
        if self._internals is not None:
            self._lock.release()

    def run(
        self, work: Work, is_enough: Callable[[], object] = bool, may_wait: Callable[[], bool] = lambda: True
    ) -> None:
        """Run `work` in a step of the loop, inline if possible, and propagate its exception.

        The calling thread then performs the resulting disk jobs until `is_enough` returns true. While the
        loop is held up, it waits as long as `may_wait` returns true. If the work has begun by then, it
        completes after this method returns.

        Raises:
            InvalidRequest: This thread is inside the store.
            LoopBusy: The work has not begun in time.
        """
        state = thread_state
        if state.is_inside:
            raise describe_refusal()
        errors = list[Exception]()

        def try_work() -> None:
            try:
                work()
            except Exception as error:
                errors.append(error)

        passed_on: _PassedWork | None = None
        try:
            resume_signals = defer_signals()
            try:
                state.is_inside = True
                chores = None if self._internals is None or _is_stack_deep() else self._run_inline(try_work)
                if chores is None:
                    passed_on = _PassedWork(try_work)
                    self._pass_on(passed_on.run)
                while chores:
                    inline_chore = None if is_enough() else chores.pop()
                    for chore in chores:
                        chore.hand_over()
                    chores = [] if inline_chore is None else self._report(inline_chore.run_inline())
            finally:
                state.is_inside = False
                resume_signals()
            if passed_on is not None:
                passed_on.wait(may_wait, lambda: self._has_ended)
            if errors:
                raise errors[0]
        except trio.RunFinishedError:  # trio refuses callbacks a few iterations before its loop ends.
            raise LoopEnded from None
        finally:
            is_withdrawn = passed_on is not None and passed_on.claim() is not None
        if is_withdrawn:
            raise LoopBusy

    def run_soon(self, work: Work) -> None:
        """Run `work` in a step of the loop, without waiting for a loop that is held up. It must not raise."""
        try:
            self.run(work, may_wait=bool)
        except InvalidRequest, LoopBusy:
            with suppress(trio.RunFinishedError):
                self._pass_on(work)

    def defer_job(self, chore: DiskJob) -> None:
        """Leave a job for the thread that is running the current inline step."""
        self._jobs.append(chore)

    def _report(self, completion: Work) -> list[DiskJob]:
        """Run the completion of a disk job, and return the further jobs for this thread."""
        chores = self._run_inline(completion)
        if chores is None:
            self._pass_on(completion)
        return chores or []

    def _pass_on(self, work: Work) -> None:
        """Have the loop's own thread run `work` in a step."""

        def run_step() -> None:
            self._mark_active()
            self._run_step(work)

        self._token.run_sync_soon(run_step)

    def _run_step(self, work: Work) -> None:
        """Run `work` inside one loop step."""
        self._step.begin()
        try:
            work()
        finally:
            self._step.end()

    def _run_inline(self, work: Work) -> list[DiskJob] | None:
        """Run one step in this thread, and return the jobs that it left, or None if the lock stays taken."""
        inside = self._internals
        assert inside is not None
        context, runner = inside.context.__dict__, inside.runner
        if not self._gate.acquire(True, POLL_SECONDS):
            return None
        is_locked = self._lock.acquire(True, POLL_SECONDS)
        self._gate.release()
        if not is_locked:
            return None
        if self._has_ended:
            self._lock.release()
            raise LoopEnded
        self.version += 1
        saved_context = dict(context)  # this thread may be running, and blocking, a trio loop of its own
        context["runner"] = runner
        needs_wakeup = self._mark_active()
        next_deadline = runner.deadlines.next_deadline()
        self.is_borrowed = True
        try:
            self._run_step(work)
        except BaseException as error:  # a bug: crash the loop, as if it had happened in the loop's thread
            for chore in self._jobs:  # otherwise shutdown would wait forever for these writes
                chore.hand_over()
            self._jobs = []
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(_crash_loop, error)
            raise
        finally:
            needs_wakeup = needs_wakeup or runner.runq or runner.deadlines.next_deadline() < next_deadline
            self.is_borrowed = False
            context.clear()
            context.update(saved_context)
            chores, self._jobs = self._jobs, []
            self.version += 1
            self._lock.release()
            if needs_wakeup:
                with suppress(trio.RunFinishedError):
                    self._token.run_sync_soon(_noop)
        return chores


class _PassedWork:
    """Work for the loop's thread, which its caller can withdraw until it begins."""

    def __init__(self, work: Work) -> None:
        self._unclaimed = [work]
        self._running = threading.Lock()
        self._running.acquire()

    def claim(self) -> Work | None:
        """Return the work to the first caller. `pop` is atomic, so it either runs or is withdrawn."""
        with suppress(IndexError):
            return self._unclaimed.pop()
        return None

    def run(self) -> None:
        try:
            if (work := self.claim()) is not None:
                work()
        finally:
            self._running.release()

    def wait(self, may_wait: Callable[[], bool], has_loop_ended: Callable[[], bool]) -> None:
        """Block until the work has finished, or `may_wait` returns false."""
        while not self._running.acquire(True, POLL_SECONDS):
            if has_loop_ended():
                raise LoopEnded
            if not may_wait():
                return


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
