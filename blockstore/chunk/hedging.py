"""Delay and budget for hedged reads.

This module is pure. A second member is queried after the observed 95th percentile latency of reads of similar
size (Dean and Barroso, "The tail at scale", 2013), so about one read in twenty is hedged on any hardware.
Hedging worsens a general overload, so hedges draw on a budget that reads replenish.
"""

from __future__ import annotations

from blockstore.config import HEDGE_SECONDS_MIN, STALL_SECONDS_MAX
from blockstore.ids import KiB, MiB
from blockstore.runtime.deadlines import AttemptTimeout

_SAMPLES = 128
"""Samples retained per size class. The p95 is the seventh largest, and old conditions are soon forgotten."""
_REFRESH = 16
"""Samples between two updates of the percentile. Sorting 128 floats takes 5 us."""
_HEDGE_SECONDS_UNKNOWN = 0.05
"""The hedge delay until enough samples exist."""
_BUDGET_PER_READ = 0.1
_BUDGET_MAX = 20.0


FIRST_BYTE_SECONDS = 0.5
"""The pause after which a large read is hedged. Its repetition is costly, and TCP retransmits sooner."""


class Quantile:
    """The 95th percentile of recent samples, and the pause of a large read that it justifies."""

    __slots__ = ("_n_since", "_samples", "p95", "pause_seconds")

    def __init__(self, initial: float) -> None:
        self.p95 = initial
        self.pause_seconds = 2 * FIRST_BYTE_SECONDS
        self._samples: list[float] = []
        self._n_since = 0

    def add(self, seconds: float) -> None:
        """Record a latency sample and periodically recompute the 95th percentile."""
        samples = self._samples
        if len(samples) == _SAMPLES:
            samples.pop(0)
        samples.append(seconds)
        self._n_since += 1
        if self._n_since >= _REFRESH:
            self._n_since = 0
            self.p95 = sorted(samples)[len(samples) * 95 // 100]
            delay = max(self.p95, HEDGE_SECONDS_MIN)
            self.pause_seconds = min(STALL_SECONDS_MAX, 4 * delay, max(2 * FIRST_BYTE_SECONDS, delay))


class HedgeDelay:
    """The policy that decides when an outstanding read is also sent to another member."""

    def __init__(self) -> None:
        self.timeout = AttemptTimeout()
        self._classes = tuple(Quantile(_HEDGE_SECONDS_UNKNOWN) for _ in range(3))
        self._budget = _BUDGET_MAX

    def on_read(self, n_bytes: int, seconds: float) -> None:
        """Record the latency of a read that completed or timed out.

        Timeouts must be included, or the percentile would fall with every slow read.
        """
        self._quantile_for(n_bytes).add(seconds)
        self._budget = min(self._budget + _BUDGET_PER_READ, _BUDGET_MAX)

    def delay(self, n_bytes: int) -> float:
        """Return the seconds to wait before hedging a read of `n_bytes`."""
        return max(self._quantile_for(n_bytes).p95, HEDGE_SECONDS_MIN)

    def pause_seconds(self, n_bytes: int) -> float:
        """Return the pause after which a large read is given up. It is short only on a path known as fast."""
        return self._quantile_for(n_bytes).pause_seconds

    @property
    def may_spend(self) -> bool:
        """Whether the budget allows another hedged read."""
        return self._budget >= 1.0

    def try_spend(self) -> bool:
        """Take one hedge from the budget, or return False if the budget is exhausted."""
        if not self.may_spend:
            return False
        self._budget -= 1.0
        return True

    def _quantile_for(self, n_bytes: int) -> Quantile:
        """Return the latency tracker for the size class of `n_bytes`."""
        return self._classes[0 if n_bytes <= 64 * KiB else 1 if n_bytes <= MiB else 2]
