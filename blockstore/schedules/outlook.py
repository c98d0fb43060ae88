"""What will become of the versions that a schedule has made: why each is kept, and when it goes.

Pure. It goes by what the schedule will do: a version at each slot from now on. If some are missed, versions
stay for longer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from blockstore.schedules.clock_skew import is_in_future
from blockstore.schedules.retention import period_of, remaining
from blockstore.schedules.slots import Schedule, first_day, moment, next_first_day


class Fate(NamedTuple):
    reasons: tuple[str, ...]
    """Names of rules, and `newest`; none if it goes with the next version."""
    goes: float


def fates(taken: Sequence[float], schedule: Schedule, now: float) -> list[Fate]:
    """The fates of versions that were taken at these times, one after the other."""
    newest = max((when for when in taken if not is_in_future(when, now)), default=now)
    begins = _Begins(schedule, newest, now)
    found: list[Fate] = []
    for why in remaining(taken, schedule.rules, schedule.zone, in_order=True, now=now):
        ends = [begins.of(name, n) for name, n in why.items()]
        found.append(Fate(tuple(why), max(ends, default=begins.of("last", 1))))
    return found


class _Begins:
    """When further periods get their first version."""

    def __init__(self, schedule: Schedule, newest: float, now: float) -> None:
        self._schedule, self._newest = schedule, newest
        is_due = schedule.slot(now) > newest
        self._first = now if is_due else schedule.next_slot(max(now, newest))
        self._known: dict[str, tuple[list[float], Iterator[float]]] = {}

    def of(self, name: str, n: int) -> float:
        """The nth period of the rule from now on."""
        key = "last" if name == "newest" else name
        if key not in self._known:
            self._known[key] = ([], self._slots() if key == "last" else self._periods(key))
        found, more = self._known[key]
        while len(found) < n:
            found.append(next(more))
        return found[n - 1]

    def _slots(self) -> Iterator[float]:
        slot = self._first
        while True:
            yield slot
            slot = self._schedule.next_slot(slot)

    def _periods(self, name: str) -> Iterator[float]:
        schedule, zone = self._schedule, self._schedule.zone
        former, slot = period_of(name, self._newest, zone), self._first
        following: Callable[[float], float] = schedule.next_slot
        if name != "hourly":
            following = lambda slot: self._in_next(name, slot)  # noqa: E731  (a year has 8,760 hours)
        while True:
            if period_of(name, slot, zone) != former:
                yield slot
                former = period_of(name, slot, zone)
            slot = following(slot)

    def _in_next(self, name: str, slot: float) -> float:
        """The first slot in the period after that of this one."""
        schedule = self._schedule
        day = next_first_day(name, first_day(name, datetime.fromtimestamp(slot, schedule.zone).date()))
        return schedule.next_slot(moment(day, 0, schedule.zone) - 1)
