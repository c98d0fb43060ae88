"""The idle clock stops while a node is unused and resumes on demand."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

import blockstore
from blockstore.runtime.loop import idle_clock
from blockstore.runtime.loop.idle_clock import IdleClock, current_clock
from blockstore.runtime.loop.inline_loop import InlineLoop
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS, wait_until

PAUSE = 0.01


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_clock, "QUIET_SECONDS", 0.1)
    monkeypatch.setattr(idle_clock, "AWAKE_SECONDS", 0.05)
    monkeypatch.setattr(idle_clock, "PAUSE_SECONDS", NEVER_SECONDS)


@pytest.fixture
def without_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may stop a test for longer than its node stays awake. This clock hardly counts that."""
    lock, last, passed = threading.Lock(), time.monotonic(), 0.0

    def boot_time() -> float:
        nonlocal last, passed
        with lock:
            now = time.monotonic()
            last, passed = now, passed + min(now - last, PAUSE / 2)
            return passed

    monkeypatch.setattr(idle_clock, "boot_time", boot_time)


Use = Callable[[InlineLoop, Callable[[], int]], None]


def count_ticks(is_needed: Callable[[], bool] | None, use: Use) -> int:
    """Return how often a 10 ms ticker runs while `use`, which can read the count, runs in another thread."""
    n = 0
    clock = IdleClock()

    async def tick() -> None:
        nonlocal n
        while True:
            await clock.sleep_until(clock.now() + PAUSE)
            n += 1

    async def main() -> None:
        loop = InlineLoop()
        assert current_clock() is clock
        if is_needed is not None:
            clock.pause_unless(is_needed)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tick)
            # The thread's end wakes the loop, as every event does.
            await trio.to_thread.run_sync(use, loop, lambda: n)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)
    return n


@pytest.fixture
def is_paused(monkeypatch: pytest.MonkeyPatch) -> Callable[[], bool]:
    """A function that returns True while the most recently started clock is paused."""
    clocks, start = list[IdleClock](), IdleClock.start_clock
    monkeypatch.setattr(IdleClock, "start_clock", lambda clock: (clocks.append(clock), start(clock)))
    return lambda: clocks[-1]._state[1] is not None


def test_no_task_runs_while_idle(without_stalls: None) -> None:
    def use(_: InlineLoop, ticks: Callable[[], int]) -> None:
        wait_until(lambda: ticks() >= 2)
        time.sleep(0.8)

    assert 2 <= count_ticks(lambda: False, use) <= 25


@pytest.mark.parametrize("is_needed", [lambda: True, None])
def test_clock_keeps_running_while_needed(
    is_needed: Callable[[], bool] | None, is_paused: Callable[[], bool]
) -> None:
    assert count_ticks(is_needed, lambda _, ticks: wait_until(lambda: ticks() >= 60 or is_paused())) >= 60


def test_inline_call_ends_idle_period(without_stalls: None, is_paused: Callable[[], bool]) -> None:
    """Timers resume without any further event."""
    before: list[int] = []
    resumed: list[int] = []

    def use(loop: InlineLoop, ticks: Callable[[], int]) -> None:
        for _ in range(3):
            wait_until(is_paused)
            loop.run(lambda: before.append(ticks()))  # After the call, the clock may already be idle again.
            wait_until(lambda: ticks() >= before[-1] + 3)
            resumed.append(ticks() - before[-1])

    count_ticks(lambda: False, use)
    assert min(resumed) >= 3


def test_no_time_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test sets the machine's time, so a stall cannot advance it."""
    machine_time = 0.0
    monkeypatch.setattr(idle_clock, "boot_time", lambda: machine_time)
    clock = IdleClock()

    def idle_for_an_hour() -> None:
        nonlocal machine_time
        wait_until(lambda: clock._state[1] is not None)
        machine_time += 3_600

    async def main() -> None:
        nonlocal machine_time
        machine_time += 1  # The quiet period is over.
        before, ended = clock.now(), trio.Event()
        token = trio.lowlevel.current_trio_token()
        await trio.testing.wait_all_tasks_blocked()
        clock.pause_unless(lambda: False)
        threading.Thread(target=lambda: (idle_for_an_hour(), token.run_sync_soon(ended.set))).start()
        with trio.fail_after(LIMIT_SECONDS):
            await ended.wait()
        assert (clock.now(), machine_time) == (before, before + 3_600)

    trio.run(main, clock=clock)


def test_store_works_normally_after_idling(tmp_path: Path, is_paused: Callable[[], bool]) -> None:
    with blockstore.open(tmp_path / "store") as store:
        bucket = store.create_bucket("b")
        for number in range(4):
            bucket.put(f"{number}", b"x" * 100_000)
            wait_until(is_paused)
            assert bucket.get(f"{number}") == b"x" * 100_000
        bucket.snapshot("s")  # the control plane responds too
        assert len(bucket.read_many([f"{number}" for number in range(4)])) == 4
