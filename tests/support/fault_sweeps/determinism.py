"""Deterministic runs of a real embedded store: virtual time, seeded randomness and one thread at a time.

The Nth file operation is therefore the same in every run, and a timeout costs no real time.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import trio
import trio._core._run as trio_run  # private: trio has no public view of its pending callbacks

from blockstore.runtime.loop.thread_pool import ThreadPool
from tests.support.fault_sweeps.isolation import fail_case
from tests.support.simulator.scheduler import seeded_scheduling

HANG_SECONDS = 300.0
"""The virtual time after which a run counts as a hang."""

_EPOCH_SECONDS = 1_800_000_000
_TICK_SECONDS = 1e-6


class _JumpingClock(trio.abc.Clock):
    """A clock that jumps to the next deadline whenever the loop would sleep."""

    def __init__(self, start: float) -> None:
        self._now, self._limit = start, start + HANG_SECONDS

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        callbacks = trio_run.GLOBAL_RUN_CONTEXT.runner.entry_queue
        if not callbacks.size():
            self._now = max(self._now, deadline) + _TICK_SECONDS
            if self._now > self._limit:
                fail_case(f"Hang: the run did not end within {HANG_SECONDS:.0f} virtual seconds.")
        return 0.0


def _run_job(pool: ThreadPool[Any], job: object) -> None:
    try:
        pool._do(job)
    except Exception:
        fail_case("Hang: an exception ended a disk thread, so its job never completes.")


async def _run_while_loop_waits[T](work: Callable[..., T], *args: object, **_: object) -> T:
    await trio.lowlevel.checkpoint()
    with ThreadPoolExecutor(1) as thread:  # Some work starts its own event loop.
        return thread.submit(work, *args).result()


def run_deterministically[T](run_number: int, main: Callable[[], Awaitable[T]]) -> T:
    """Run `main` under trio. The number selects the seed and the start time."""
    clock, rng = _JumpingClock(run_number * HANG_SECONDS), random.Random(run_number)
    replacements: list[tuple[object, str, object]] = [
        (time, "monotonic", clock.current_time),
        (time, "perf_counter", clock.current_time),
        (time, "clock_gettime", lambda _: clock.current_time()),
        (time, "time", lambda: _EPOCH_SECONDS + clock.current_time()),
        (time, "time_ns", lambda: int(time.time() * 1e9)),
        (os, "urandom", rng.randbytes),
        (random, "_urandom", rng.randbytes),
        (ThreadPool, "put", _run_job),
        (ThreadPool, "requeue", _run_job),
        (trio.to_thread, "run_sync", _run_while_loop_waits),
    ]
    random.seed(run_number)
    with ExitStack() as stack, seeded_scheduling(run_number):
        for owner, name, replacement in replacements:
            stack.enter_context(patch.object(owner, name, replacement))
        return trio.run(main, clock=clock)
