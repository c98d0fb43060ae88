"""Deterministic trio scheduling in virtual time.

`run_simulated` seeds trio's scheduler and installs a clock like MockClock with `autojump_threshold=0`. The
clock also runs the `SimEventQueue`, so a message costs a callback instead of a task wakeup. Simulated code
must not use threads or real I/O, or iterate over sets of anything but integers.

`Freezer` suspends a task tree, as SIGSTOP suspends a process.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import Any

import outcome
import trio
import trio._core._run as trio_run  # private: trio has no public way to be deterministic

from tests.support.simulator.event_queue import SimEventQueue

_trio: Any = trio_run

STUCK_MAX = 1_000
"""Most consecutive iterations without a runnable task. Trio itself needs one or two, for example at exit."""


class SimulationDeadlock(Exception):
    """A deadlock: every task waits and no event is scheduled."""


class VirtualTime(trio.abc.Clock):
    """Simulated seconds. When no task can run, time jumps to the next trio deadline or scheduled callback."""

    def __init__(self) -> None:
        self.agenda = SimEventQueue()
        self.failed: trio.lowlevel.Task | None = None  # Receives exceptions from callbacks.
        self._now = 0.0
        self._n_stuck = 0

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance time and run due callbacks instead of sleeping.

        Trio calls this only when no task can run.
        """
        runner, agenda = _trio.GLOBAL_RUN_CONTEXT.runner, self.agenda
        while (due := agenda.next_due) <= deadline and due < math.inf:
            self._now = max(self._now, due)
            try:
                agenda.make_due_calls(self._now)
            except BaseException as error:
                task, self.failed = self.failed, None
                if task is None:
                    raise
                trio.lowlevel.reschedule(task, outcome.Error(error))
            if runner.runq:
                return 0.0
            deadline = min(deadline, runner.deadlines.next_deadline())
        if deadline < math.inf:
            self._n_stuck = 0
            self._now = max(self._now, deadline)
        else:
            self._n_stuck += 1
            if self._n_stuck > STUCK_MAX:
                raise SimulationDeadlock
        return 0.0


def simulated_time() -> VirtualTime:
    """Return the clock of the running simulation."""
    clock = _trio.GLOBAL_RUN_CONTEXT.runner.clock
    assert isinstance(clock, VirtualTime), "only within run_simulated"
    return clock


@contextmanager
def seeded_scheduling(seed: int) -> Generator[None]:
    """Make trio choose the order of runnable tasks from `seed`."""
    rng, was_deterministic = _trio._r, _trio._ALLOW_DETERMINISTIC_SCHEDULING
    state = rng.getstate()
    _trio._ALLOW_DETERMINISTIC_SCHEDULING = True
    rng.seed(seed)
    try:
        yield
    finally:
        _trio._ALLOW_DETERMINISTIC_SCHEDULING = was_deterministic
        rng.setstate(state)


def run_simulated[T](seed: int, main: Callable[[], Awaitable[T]]) -> T:
    """Run `main` under trio and return its result. A seed gives the same execution in every process."""
    time = VirtualTime()

    async def run() -> T:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_fail_with_calls, time)
            result = await main()
            nursery.cancel_scope.cancel()
        return result

    with seeded_scheduling(seed):
        return trio.run(run, clock=time, strict_exception_groups=True)


async def _fail_with_calls(time: VirtualTime) -> None:
    """Wait for a scheduled callback to fail, and raise its exception."""

    def abort(_: object) -> trio.lowlevel.Abort:
        time.failed = None
        return trio.lowlevel.Abort.SUCCEEDED

    time.failed = trio.lowlevel.current_task()
    await trio.lowlevel.wait_task_rescheduled(abort)


class _RunQueue(deque[trio.lowlevel.Task]):
    """A replacement for trio's run queue that holds back frozen tasks."""

    def __init__(self, freezer: Freezer, tasks: deque[trio.lowlevel.Task]) -> None:
        super().__init__()
        self._freezer = freezer
        for task in tasks:
            self.append(task)

    def append(self, task: trio.lowlevel.Task, /) -> None:
        held = self._freezer.held_for(task)
        if held is None:
            super().append(task)
        else:
            held.append(task)


class Freezer:
    """Suspends and resumes task trees, each identified by its root task."""

    def __init__(self) -> None:
        self._frozen: dict[trio.lowlevel.Task, list[trio.lowlevel.Task]] = {}

    def freeze(self, root: trio.lowlevel.Task) -> None:
        self._frozen.setdefault(root, [])
        runner = _trio.GLOBAL_RUN_CONTEXT.runner
        runner.runq = _RunQueue(self, runner.runq)

    def thaw(self, root: trio.lowlevel.Task) -> None:
        held = self._frozen.pop(root, [])
        runner = _trio.GLOBAL_RUN_CONTEXT.runner
        queue: deque[trio.lowlevel.Task] = (
            _RunQueue(self, runner.runq) if self._frozen else deque(runner.runq)
        )
        queue.extend(held)
        runner.runq = queue

    def held_for(self, task: trio.lowlevel.Task) -> list[trio.lowlevel.Task] | None:
        """Return the holding list of a frozen task, or None if it may run."""
        ancestor: trio.lowlevel.Task | None = task
        while ancestor is not None:
            held = self._frozen.get(ancestor)
            if held is not None:
                return held
            nursery = ancestor.parent_nursery
            ancestor = None if nursery is None else nursery.parent_task
        return None
