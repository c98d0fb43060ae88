"""Prediction of why each scheduled version is retained and when it expires.

The prediction assumes that every future slot produces a version. Missed slots delay expiry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.retention import period_of, remaining
from blockstore.schedules.slots import Schedule, first_day, local_timestamp, next_first_day


class RetentionForecast(NamedTuple):
    reasons: tuple[str, ...]
    """The names of the retaining rules, including `newest`. Empty if the next version expires this one."""
    expires_at: float


def forecast_retention(taken: Sequence[float], schedule: Schedule, now: float) -> list[RetentionForecast]:
    """Return the retention forecast for each version. `taken` holds their times in order of creation."""
    newest = max((when for when in taken if not is_in_future(when, now)), default=now)
    period_starts = _PeriodStarts(schedule, newest, now)
    forecasts: list[RetentionForecast] = []
    for periods_left in remaining(taken, schedule.rules, schedule.zone, in_order=True, now=now):
        ends = [period_starts.of(name, n) for name, n in periods_left.items()]
        forecasts.append(
            RetentionForecast(tuple(periods_left), max(ends, default=period_starts.of("last", 1)))
        )
    return forecasts


class _PeriodStarts:
    """The times at which future periods get their first version, computed lazily."""

    def __init__(self, schedule: Schedule, newest: float, now: float) -> None:
        self._schedule, self._newest = schedule, newest
        is_due = schedule.slot(now) > newest
        self._first = now if is_due else schedule.next_slot(max(now, newest))
        self._cache: dict[str, tuple[list[float], Iterator[float]]] = {}

    def of(self, name: str, n: int) -> float:
        """Return the time of the first version in the rule's nth future period."""
        key = "last" if name == "newest" else name
        if key not in self._cache:
            self._cache[key] = ([], self._slots() if key == "last" else self._periods(key))
        starts, upcoming = self._cache[key]
        while len(starts) < n:
            starts.append(next(upcoming))
        return starts[n - 1]

    def _slots(self) -> Iterator[float]:
        """Yield the schedule's due times endlessly, starting with the first upcoming one."""
        slot = self._first
        while True:
            yield slot
            slot = self._schedule.next_slot(slot)

    def _periods(self, name: str) -> Iterator[float]:
        """Yield the first due time of each future period of the retention rule `name`."""
        schedule, zone = self._schedule, self._schedule.zone
        previous, slot = period_of(name, self._newest, zone), self._first
        following: Callable[[float], float] = schedule.next_slot
        if name != "hourly":
            following = lambda slot: self._in_next(name, slot)  # noqa: E731  (a year has 8,760 hours)
        while True:
            if period_of(name, slot, zone) != previous:
                yield slot
                previous = period_of(name, slot, zone)
            slot = following(slot)

    def _in_next(self, name: str, slot: float) -> float:
        """Return the first slot in the period after the one that contains `slot`."""
        schedule = self._schedule
        day = next_first_day(name, first_day(name, datetime.fromtimestamp(slot, schedule.zone).date()))
        return schedule.next_slot(local_timestamp(day, 0, schedule.zone) - 1)
