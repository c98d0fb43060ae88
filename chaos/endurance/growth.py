"""The rule for resources: the last third of a run uses at most a tenth more than the middle one, plus slack.

Thirds are compared by their medians, because a repair or a restart changes most quantities for a while.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

TimeSeries = list[tuple[float, float]]
"""Pairs of the seconds since the start of the run and a value."""

GROWTH_MAX = 1.1
SAMPLES_MIN = 3
SLACK = {
    "disk use per live byte": 0.05,
    "files": 30,
    "memory (MiB)": 16,
    "descriptors": 12,
    "threads": 4,
    "control plane state (KiB)": 4,
    "bytes moved per byte written": 0.5,
}
"""By quantity. A series is named `QUANTITY` or `QUANTITY: SUBJECT`. Other quantities are only plotted."""
WARM_UP_SECONDS = 300.0
"""Caches and garbage still grow if the first third is shorter. Only `PROMPT_QUANTITIES` are compared then."""
PROMPT_QUANTITIES = ("descriptors", "threads")


class GrowthResult(NamedTuple):
    middle: float
    last: float
    limit: float


def _find_compared(seconds: float) -> Mapping[str, float]:
    return SLACK if seconds / 3 >= WARM_UP_SECONDS else {name: SLACK[name] for name in PROMPT_QUANTITIES}


def compare_thirds(name: str, series: TimeSeries, seconds: float) -> GrowthResult | None:
    """Return None if the quantity has no limit, or a third has too few samples."""
    middle, last = ([value for at, value in series if at * 3 // seconds == third] for third in (1, 2))
    slack = _find_compared(seconds).get(name.partition(":")[0])
    if slack is None or min(len(middle), len(last)) < SAMPLES_MIN:
        return None
    return GrowthResult(median(middle), median(last), median(middle) * GROWTH_MAX + slack)


def find_growth(all_series: Mapping[str, TimeSeries], seconds: float) -> list[str]:
    """Describe each quantity that has grown too much or was not measured."""
    problems: list[str] = []
    for quantity in _find_compared(seconds):
        for name in [name for name in all_series if name.partition(":")[0] == quantity] or [quantity]:
            result = compare_thirds(name, all_series.get(name, []), seconds)
            if result is None:
                problems.append(f"There are too few samples of {name}.")
            elif result.last > result.limit:
                problems.append(
                    f"{name} grew from {result.middle:.4g} to {result.last:.4g}, above {result.limit:.4g}."
                )
    return problems
