"""The deadline sweeper wakes rarely, whether calls are short or absent."""

from __future__ import annotations

import math

import trio
import trio.testing

from blockstore.runtime.loop.deadline_sweeper import DeadlineSweeper
from blockstore.runtime.loop.idle_clock import IdleClock


class TrioTime(IdleClock):
    def now(self) -> float:
        return trio.current_time()


def test_short_calls_share_a_sweep_and_an_idle_sweeper_sleeps() -> None:
    sweeps = list[float]()

    def sweep(now: float) -> float:
        sweeps.append(now)
        return math.inf

    async def main() -> None:
        sweeper = DeadlineSweeper(TrioTime(), sweep)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sweeper.run)
            for _ in range(100):
                await trio.sleep(0.001)
                sweeper.schedule(trio.current_time() + 30)
            await trio.sleep(60)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(sweeps) == 3  # At the start, for the first call, and once afterwards.
