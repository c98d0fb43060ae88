"""Calculation of the times at which a schedule is due.

The shortest rule sets the frequency, so `hourly=24 daily=14` runs hourly. A *slot* is a due time in the
schedule's time zone: a minute of each hour, or a time of day in each day, week, month or year.

A time that daylight saving skips maps to the first instant after the gap. A repeated time counts only at its
first occurrence. Hourly schedules follow elapsed time, so the repeated hour has two slots.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

import msgspec

from blockstore.errors import InvalidRequest
from blockstore.schedules.retention import PERIODS, Rules, parse_rules

VERSIONS_MAX: Final = 2_000
"""Snapshots that one schedule may retain. A volume can have 3,000, which leaves space for manual ones."""

ZONE_CHARS_MAX: Final = 64

FALLBACK_ZONE: Final = "UTC"
"""The fallback if the local time zone has no name."""

HOUR, MINUTE = 3_600, 60
_TIME = re.compile(r"\s*([01]?[0-9]|2[0-3])[:.]([0-5][0-9])\s*")


class Schedule(msgspec.Struct, frozen=True):
    rules: Rules
    zone: tzinfo
    minute: int = 0
    """Minutes after midnight. An hourly schedule uses this value modulo 60."""

    @property
    def unit(self) -> str:
        """The name of the shortest rule."""
        return next(name for name in PERIODS if self.rules.get(name))

    def slot(self, now: float) -> float:
        """Return the latest slot at or before `now`."""
        if self.unit == "hourly":
            return now - (_local_seconds(now, self.zone) - self.minute * MINUTE) % HOUR
        day = first_day(self.unit, datetime.fromtimestamp(now, self.zone).date())
        while (slot := local_timestamp(day, self.minute, self.zone)) > now:
            day = first_day(self.unit, day - timedelta(days=1))
        return slot

    def next_slot(self, now: float) -> float:
        """Return the first slot after `now`."""
        if self.unit == "hourly":
            return self.slot(now) + HOUR
        day = first_day(self.unit, datetime.fromtimestamp(now, self.zone).date())
        while (slot := local_timestamp(day, self.minute, self.zone)) <= now:
            day = next_first_day(self.unit, day)
        return slot

    def previous_slots(self, now: float) -> Iterator[float]:
        """Yield the slots before the latest one, newest first."""
        slot = self.slot(now)
        while True:
            slot = self.slot(slot - 1)
            yield slot


def parse_schedule(keep: str, zone: str, minute: int = 0) -> Schedule:
    """Parse retention rules and a time zone name such as `Europe/Berlin`. Raises InvalidRequest."""
    rules = parse_rules([keep])
    if not any(rules.get(name) for name in PERIODS):
        raise InvalidRequest(
            "A schedule needs a period. Add an hourly, daily, weekly, monthly or yearly rule."
        )
    if sum(rules.values()) > VERSIONS_MAX:
        raise InvalidRequest(
            f"A schedule can keep at most {VERSIONS_MAX:,} versions, but these rules add up to "
            f"{sum(rules.values()):,}."
        )
    if not 0 <= minute < 24 * 60:
        raise InvalidRequest(f"The minute of the day must be 0 to 1439, not {minute}.")
    return Schedule(rules, parse_zone(zone), minute)


def parse_zone(zone: str) -> ZoneInfo:
    """Return the named time zone. Raises InvalidRequest if it is unknown."""
    try:
        if len(zone) > ZONE_CHARS_MAX:
            raise ValueError("the name is too long")
        return ZoneInfo(zone)
    except (ValueError, KeyError, OSError) as error:
        raise InvalidRequest(
            f"{zone[:ZONE_CHARS_MAX]!r} is not a known time zone. Use a name such as Europe/Berlin or UTC."
        ) from error


def parse_time(text: str) -> int:
    """Convert `2:30` or `02:30` to minutes after midnight. Raises InvalidRequest."""
    match = _TIME.fullmatch(text)
    if match is None:
        raise InvalidRequest(f"{text!r} is not a time of day. Use a form such as 02:30.")
    return int(match[1]) * 60 + int(match[2])


def local_zone() -> str:
    """Return the name of the local time zone, or "" if it has no portable name.

    That happens with `TZ=CET-1CEST` or a copied /etc/localtime. Callers then use UTC and tell the user.
    """
    import tzlocal  # Imported lazily, because it is rarely needed.

    try:
        named = tzlocal.get_localzone_name() or ""
    except KeyError, ValueError:  # The system's configuration is conflicting or empty.
        named = ""
    return next((name for name in (named, FALLBACK_ZONE) if name and _shows_local_time(name)), "")


def local_timestamp(day: date, minute: int, zone: tzinfo) -> float:
    """Return the first Unix time on `day` at which the local time is at least `minute`."""
    local_time = datetime.combine(day, time(minute // 60, minute % 60))
    timestamp = local_time.replace(tzinfo=zone).timestamp()
    while datetime.fromtimestamp(timestamp - MINUTE, zone).replace(tzinfo=None) >= local_time:
        timestamp -= MINUTE  # The time was skipped, so move back to the end of the gap.
    return timestamp


def first_day(name: str, day: date) -> date:
    """Return the first day of the rule's period that contains `day`."""
    match name:
        case "weekly":
            return day - timedelta(days=day.weekday())
        case "monthly":
            return day.replace(day=1)
        case "yearly":
            return day.replace(month=1, day=1)
        case _:
            return day


def next_first_day(name: str, day: date) -> date:
    """Return the first day of the next period. `day` must be the first day of a period."""
    days = {"daily": 1, "weekly": 7, "monthly": 31, "yearly": 366}[name]
    return first_day(name, day + timedelta(days=days))


def _shows_local_time(name: str) -> bool:
    """Return True if the zone matches this process's local time throughout the year.

    The system's configuration may name a different zone than the process uses.
    """
    try:
        zone, now = ZoneInfo(name), datetime.now().timestamp()
    except ValueError, KeyError, OSError:
        return False
    return all(
        datetime.fromtimestamp(moment) == datetime.fromtimestamp(moment, zone).replace(tzinfo=None)
        for moment in (now + month * 30 * 24 * HOUR for month in range(12))
    )


def _local_seconds(now: float, zone: tzinfo) -> float:
    """Return a Unix time shifted by the zone's UTC offset at that time."""
    offset = datetime.fromtimestamp(now, zone).utcoffset()
    return now + (0.0 if offset is None else offset.total_seconds())
