"""Schedule slots follow local time across daylight saving changes."""

from __future__ import annotations

import random
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from blockstore.errors import InvalidRequest
from blockstore.schedules.retention import reasons
from blockstore.schedules.retention_forecast import forecast_retention
from blockstore.schedules.slots import Schedule, local_timestamp, next_first_day, parse_schedule, parse_time

BERLIN = ZoneInfo("Europe/Berlin")
ZONES = [
    "UTC",
    "Europe/Berlin",
    "America/St_Johns",
    "Asia/Kathmandu",
    "Australia/Lord_Howe",
    "America/Santiago",
]


def at(*words: int, fold: int = 0, zone: ZoneInfo = BERLIN) -> float:
    return datetime(*words, tzinfo=zone, fold=fold).timestamp()  # type: ignore[arg-type,misc]


def test_skipped_time_maps_to_end_of_gap() -> None:
    assert local_timestamp(date(2026, 3, 29), 150, BERLIN) == at(2026, 3, 29, 3, 0)
    assert local_timestamp(date(2026, 3, 29), 110, BERLIN) == at(2026, 3, 29, 1, 50)
    assert local_timestamp(date(2026, 3, 29), 190, BERLIN) == at(2026, 3, 29, 3, 10)


def test_a_time_that_comes_twice_counts_once() -> None:
    nightly = parse_schedule("daily=7", "Europe/Berlin", 150)
    first, second = at(2026, 10, 25, 2, 30), at(2026, 10, 25, 2, 30, fold=1)
    assert nightly.slot(second) == first == nightly.slot(first)
    assert nightly.next_slot(first) == at(2026, 10, 26, 2, 30)


def test_each_hour_that_passes_has_its_slot() -> None:
    hourly = parse_schedule("hourly=24", "Europe/Berlin", 15)
    slot, result = hourly.slot(at(2026, 10, 25, 0, 20)), []
    for _ in range(4):
        result.append(datetime.fromtimestamp(slot, BERLIN).strftime("%H:%M%z"))
        slot = hourly.next_slot(slot)
    assert result == ["00:15+0200", "01:15+0200", "02:15+0200", "02:15+0100"]


def test_the_longest_month_and_year_come_to_an_end() -> None:
    """Otherwise the search for the next slot would never end."""
    assert next_first_day("monthly", date(2028, 1, 1)) == date(2028, 2, 1)
    assert next_first_day("yearly", date(2028, 1, 1)) == date(2029, 1, 1)


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("unit", ["hourly", "daily", "weekly", "monthly", "yearly"])
def test_slot_and_next_slot_bracket_now(zone: str, unit: str) -> None:
    rng = random.Random(f"{zone} {unit}")
    schedule = parse_schedule(f"{unit}=5", zone, rng.randrange(1440))
    for _ in range(300):
        now = at(2024, 1, 1) + rng.randrange(4 * 366 * 86_400)
        slot, following = schedule.slot(now), schedule.next_slot(now)
        assert slot <= now < following
        assert schedule.slot(slot) == slot
        assert schedule.slot(following) == following
        if "Lord_Howe" not in zone or unit != "hourly":  # its daylight saving shift is 30 minutes
            assert schedule.slot(following - 1) == slot
            assert next(schedule.previous_slots(following)) == slot


@pytest.mark.parametrize("seed", range(12))
def test_versions_expire_at_predicted_time(seed: int) -> None:
    rng = random.Random(seed)
    rules = {"hourly": 5, "daily": 4, "weekly": 3, "monthly": 2, "yearly": 2, "last": 3}
    names = rng.sample(sorted(rules), rng.randrange(1, 5))
    if names == ["last"]:
        names.append("weekly")
    keep = " ".join(f"{name}={rules[name]}" for name in names)
    schedule = parse_schedule(keep, rng.choice(ZONES), rng.randrange(1440))
    now = at(2026, rng.randrange(1, 13), 1) + rng.randrange(86_400)
    taken, slot = list[float](), now - rng.randrange(40 * 86_400)
    while (slot := schedule.next_slot(slot)) < now:
        if rng.random() < 0.9:
            taken.append(slot + rng.random() * 5)
    predicted = dict(zip(taken, forecast_retention(taken, schedule, now), strict=True))
    left, slot = taken, now
    if taken and schedule.slot(now) <= max(taken):
        slot = schedule.next_slot(now)
    while not predicted.keys().isdisjoint(left) and slot < now + 800 * 86_400:
        left = [*left, slot]
        left = [
            timestamp
            for timestamp, why in zip(left, reasons(left, schedule.rules, schedule.zone), strict=True)
            if why
        ]
        for timestamp in predicted.keys() - set(left):
            assert predicted.pop(timestamp).expires_at == slot
        slot = schedule.next_slot(slot)
    assert all(fate.expires_at >= slot for fate in predicted.values())


def test_time_and_schedule_parsing() -> None:
    assert (parse_time("2:30"), parse_time(" 02:30"), parse_time("23.59")) == (150, 150, 1439)
    for wrong in ("24:00", "2", "2:3", "", "02:60", "noon"):
        with pytest.raises(InvalidRequest):
            parse_time(wrong)
    for keep, zone in (
        ("last=3", "UTC"),
        ("daily=3", "Berlin"),
        ("daily=3", ""),
        ("daily=3", "../etc/passwd"),
        ("daily=3", "Europe"),
        ("hourly=1999 daily=2", "UTC"),
    ):
        with pytest.raises(InvalidRequest):
            parse_schedule(keep, zone)


def test_a_schedule_names_its_shortest_rule() -> None:
    assert Schedule({"yearly": 1, "weekly": 0, "monthly": 2}, UTC).unit == "monthly"
    monday = datetime(2026, 12, 21, tzinfo=UTC)
    weekly = parse_schedule("weekly=2", "UTC")
    assert weekly.slot((monday + timedelta(days=6)).timestamp()) == monday.timestamp()
