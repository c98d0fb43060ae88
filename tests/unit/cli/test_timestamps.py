"""Times around the night of 25 October 2026, when clocks in Berlin went from 03:00 back to 02:00."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from datetime import time as daytime
from types import SimpleNamespace
from typing import Any, cast

import pytest

from blockstore.errors import InvalidRequest
from blockstore_cli.timestamps import (
    ambiguous_time_error,
    format_timestamp,
    parse_snapshot_or_time,
    parse_times,
)

FIRST = datetime(2026, 10, 25, 0, 30, 7, tzinfo=UTC).timestamp()  # 02:30:07 in summer time
SECOND = FIRST + 3_600  # 02:30:07 once more


@pytest.fixture(autouse=True)
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as changed:
        changed.setenv("TZ", "Europe/Berlin")
        time.tzset()
        yield
    time.tzset()


def test_ambiguous_local_time_is_printed_with_offset() -> None:
    assert format_timestamp(FIRST + 0.9) == "2026-10-25 02:30:07+02:00"
    assert format_timestamp(SECOND) == "2026-10-25 02:30:07+01:00"
    assert format_timestamp(SECOND + 3_600) == "2026-10-25 03:30:07"
    assert format_timestamp(FIRST - 3_600) == "2026-10-25 01:30:07"
    assert format_timestamp(0) == "-"


@pytest.mark.parametrize("seconds", [FIRST, SECOND, FIRST - 3_600, SECOND + 3_600, SECOND + 200 * 86_400])
def test_printed_time_parses_to_end_of_its_second(seconds: float) -> None:
    (parsed,) = parse_times(format_timestamp(seconds + 0.7))
    assert seconds + 0.999 <= parsed.timestamp() < seconds + 1


def test_ambiguous_local_time_parses_to_two_instants() -> None:
    assert [parsed.timestamp() for parsed in parse_times("2026-10-25 02:30")] == [FIRST - 7, SECOND - 7]
    message = str(ambiguous_time_error("2026-10-25 02:30", parse_times("2026-10-25 02:30")))
    assert "'2026-10-25 02:30:00+02:00' or '2026-10-25 02:30:00+01:00'" in message


def test_unambiguous_time_parses_to_one_instant() -> None:
    for text, parsed in (
        ("2026-10-25 03:00", SECOND - 7 + 1_800),
        ("2026-10-25", FIRST - 7 - 9_000),
        ("2026-10-25T00:30Z", FIRST - 7),
        ("2026-03-29 02:30", datetime(2026, 3, 29, 1, 30, tzinfo=UTC).timestamp()),  # skipped by the clock
    ):
        assert [item.timestamp() for item in parse_times(text)] == [parsed], text


def test_times_as_people_type_them() -> None:
    now = datetime.now()

    def parse_first(text: str) -> datetime:
        return parse_times(text)[0]

    assert parse_first("22.12.2026 5:13") == parse_first("2026-12-22 5:13") == datetime(2026, 12, 22, 5, 13)
    assert parse_first(" Yesterday, 17:30") == datetime.combine(now - timedelta(days=1), daytime(17, 30))
    assert parse_first("today 0:00") == datetime.combine(now, daytime())
    for text, ago in (("yesterday", 86_400), ("5 minutes ago", 300), ("1 week ago", 604_800)):
        assert abs(now.timestamp() - ago - parse_first(text).timestamp()) < 60, text
    for hour in range(24):
        last = parse_first(f"{hour}:59")
        assert (last.hour, last.minute) == (hour, 59)
        assert timedelta() <= datetime.now() - last < timedelta(days=1)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "lunch",
        "13pm",
        "0am",
        "Feb 30, 2026",
        "Dex 1, 2026",
        "Dec 27",
        "Mon Dec 27 2026",
        "Sun Dec 27 17:00:00 EST 2026",
        "Sun Dec 27 17:00:00 CEST 2026",
        "31.2.2026",
        "2026-10-25 25:00",
        "yesterday 25:00",
        "ago",
        "9 ago",
    ],
)
def test_invalid_time_parses_to_nothing(text: str) -> None:
    assert not parse_times(text)


def test_ambiguous_time_is_rejected_only_if_snapshots_differ() -> None:
    def chosen(text: str, *created: float) -> Any:
        snapshots = [SimpleNamespace(name=f"s{item}", created=item) for item in created]
        return parse_snapshot_or_time(
            cast(Any, SimpleNamespace(name="docs", snapshots=lambda: snapshots)), text
        )

    with pytest.raises(InvalidRequest, match=r"02:45:00.02:00.*02:45:00.01:00"):
        chosen("2026-10-25 02:45", FIRST, SECOND)
    assert chosen(format_timestamp(FIRST), FIRST + 0.5, SECOND).timestamp() < SECOND
    assert chosen(format_timestamp(SECOND), FIRST, SECOND + 0.5).timestamp() > SECOND + 0.5
    # Either reading finds the first.
    assert chosen("2026-10-25 02:45", FIRST, SECOND + 7_200).timestamp() > FIRST


@pytest.mark.parametrize(
    ("text", "equivalent"),
    [
        ("today", "today 0:00"),
        ("yesterday 5pm", "yesterday 17:00"),
        ("2026-12-27 12am", "2026-12-27 00:00"),
        ("27.12.2026 12:30 PM", "2026-12-27 12:30"),
        ("Dec 27, 2026", "2026-12-27"),
        ("7 December 2026, 5pm", "2026-12-07 17:00"),
        ("Oct 25, 2026 2:30", "2026-10-25 02:30"),
        ("Mon Dec  7 17:00:01 UTC 2026", "2026-12-07 17:00:01Z"),
        ("Sun Dec 27 05:00:01 PM CET 2026", "2026-12-27 17:00:01"),
        ("Sun 27 Dec 2026 05:00:01 PM CET", "2026-12-27 17:00:01"),
        ("Sun 27 Dec 17:00:01 -03 2026", "2026-12-27 20:00:01Z"),
        ("Sun, 27 Dec 2026 17:00:01 +0530", "2026-12-27 11:30:01Z"),
        ("Sun Oct 25 02:30:07 CEST 2026", "2026-10-25 00:30:07Z"),
        ("Sun Oct 25 02:30:07 CET 2026", "2026-10-25 01:30:07Z"),
    ],
)
def test_month_names_and_twelve_hour_times(text: str, equivalent: str) -> None:
    expected = [parsed.timestamp() for parsed in parse_times(equivalent)]
    assert [parsed.timestamp() for parsed in parse_times(text)] == expected != []
