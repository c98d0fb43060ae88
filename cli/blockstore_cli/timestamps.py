"""Parsing and formatting of timestamps in local time.

When daylight saving time ends, one hour occurs twice. Times in that hour are printed with their UTC offset.
Such a time is accepted without an offset only if both readings select the same version.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from datetime import UTC, datetime, time, timedelta
from typing import Protocol

from blockstore.errors import InvalidRequest
from blockstore.formatting import format_datetime
from blockstore_cli.quantities import parse_duration

# `datetime.fromisoformat` alone is too lenient: it reads `18.30` as 18:00:00.3, `18-10` as an offset, and any
# character, even a digit, as the separator. It only receives text that these patterns have validated.
_ISO_DATE_AND_TIME = re.compile(
    r"""(?P<date>[0-9]{4}-?(?:[0-9]{2}-?[0-9]{2}|W[0-9]{2}(?:-?[0-9])?))
    (?:
        (?:[\s,]+|[^0-9+])
        (?P<hour>[0-9]{2}|[0-9](?=[:.]))
        (?:
            (?P<separator>[:.]?)(?P<minute>[0-9]{2})
            (?:(?P=separator)(?P<second>[0-9]{2})(?P<fraction>[.,][0-9]+)?)?
        )?
        \s*(?P<offset>Z|[+-](?:0[0-9]|1[0-4])(?::?[0-5][0-9](?::?[0-5][0-9])?)?)?
    )?""",
    re.VERBOSE,
)
_DAY_AND_TIME = re.compile(
    r"(?P<day>yesterday|today|[0-9]{1,2}\.[0-9]{1,2}\.[0-9]{4}(?![0-9]))?[ ,]*"
    r"((?P<hour>[0-9]{1,2})[:.](?P<minute>[0-9]{2}))?"
)
_DAY_OR_VERSION = re.compile(r"[0-9]{2}\.(0[1-9]|1[0-2])|[0-9]\.[0-9]{2}")
"""Without a date, `20.12` may be a day and `1.20` the name of a snapshot."""
_YEAR_FIRST = re.compile(r"([0-9]{4})([-/.])([0-9]{1,2})\2([0-9]{1,2})(?![0-9])")
_UTC = re.compile(r"(?<![A-Za-z])(UTC|GMT)$", re.IGNORECASE)
_TWELVE_HOURS = re.compile(r"(?<![^ ,])([0-9]{1,2})((?:[:.][0-9]{2}){0,2}) ?([ap])m(?![^ ])", re.IGNORECASE)
_MONTHS = (
    "january", "february", "march", "april", "may", "june",
    "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_CLOCK = r"(?P<clock>[0-9]{1,2}[:.][0-9:.]+)(?: (?P<zone>[a-z]+|[+-][0-9:]+))?"
_NAMED_MONTH_FORMS = [
    rf"(?:(?P<weekday>[a-z]{{3,}}) )?{day} {rest}"
    for day in (r"(?P<month>[a-z]{3,}) (?P<day>[0-9]{1,2})", r"(?P<day>[0-9]{1,2}) (?P<month>[a-z]{3,})")
    for rest in (rf"(?P<year>[0-9]{{4}})(?: {_CLOCK})?", rf"{_CLOCK} (?P<year>[0-9]{{4}})")
]


def format_timestamp(seconds: float) -> str:
    """Format a Unix timestamp as local time, or as `-` if it is 0."""
    if not seconds:
        return "-"
    local = datetime.fromtimestamp(math.floor(seconds))
    return format_datetime(local if _is_unambiguous(local) else local.astimezone())


def parse_times(text: str) -> Sequence[datetime]:
    """Return the points in time that `text` can mean.

    The result has two entries if the local time occurred twice, and is empty if `text` is invalid.

    Besides ISO 8601, the accepted forms include `5:13` (its most recent occurrence), `yesterday`, `yesterday
    17:30`, `22.12.2026 5:13`, `2h ago`, `2026/12/20` and `2026-12-20 18:30 UTC`. A dot may separate hours and
    minutes, as in schedules. Listings omit fractions of a second, so a time in whole seconds means the end of
    that second. `today` (its start), `5pm`, `Dec 27, 2026` and the English output of `date` are accepted too.
    """
    try:
        text = _TWELVE_HOURS.sub(_to_24_hours, " ".join(text.split()))
        parsed = (
            _parse_ago(text)
            or _parse_informal(text.lower())
            or _parse_named_month(text.lower())
            or _parse_iso(_to_iso(text))
        )
    except ValueError, OverflowError:
        return ()
    return (
        (parsed,)
        if parsed.tzinfo or _is_unambiguous(parsed)
        else (parsed.replace(fold=0), parsed.replace(fold=1))
    )


def parse_future_times(text: str) -> Sequence[datetime]:
    """Parse like `parse_times`, and also accept `tomorrow` (in 24 hours), `tomorrow 17:30` and `in 30 days`.

    A time without a day means its next occurrence.
    """
    word, _, rest = " ".join(text.replace(",", ", ").split()).partition(" ")
    word, now = word.lower().rstrip(","), datetime.now()
    tomorrow = now.date() + timedelta(days=1)
    try:
        if word == "tomorrow":
            return parse_times(f"{tomorrow} {rest}") if rest else (now.astimezone() + timedelta(days=1),)
        if word == "in":
            seconds = parse_duration(rest)
            return () if seconds is None else (now.astimezone() + timedelta(seconds=seconds),)
        clock = _TWELVE_HOURS.sub(_to_24_hours, text.strip())
    except ValueError, OverflowError:
        return ()
    times, match = parse_times(text), _DAY_AND_TIME.fullmatch(clock)
    if times and match and not match["day"]:
        return parse_times(f"{times[0].date() + timedelta(days=1)} {clock}")
    return times


def _to_24_hours(match: re.Match[str]) -> str:
    """Rewrite a time such as `5pm` as `17:00`. Raise ValueError if the hour is out of range."""
    hour = int(match[1])
    if not 1 <= hour <= 12:
        raise ValueError(f"not a 12-hour time: {match[0]!r}")
    return f"{hour % 12 + 12 * (match[3] in 'pP'):02}{match[2].replace('.', ':') or ':00'}"


def _parse_named_month(text: str) -> datetime | None:
    """Parse text such as `dec 27, 2026` or `sun dec 27 17:00:00 cet 2026`, or return None for other forms.

    Raise ValueError if the weekday is wrong. Abbreviations of time zones are ambiguous, so only UTC and the
    one that applied locally at that time are accepted.
    """
    text = text.replace(", ", " ")
    match = next(filter(None, (re.fullmatch(form, text) for form in _NAMED_MONTH_FORMS)), None)
    if match is None:
        return None
    month = [name.startswith(match["month"]) for name in _MONTHS].index(True) + 1
    zone = _UTC.sub("Z", match["zone"] or "").upper()
    is_local_name = zone.isalpha() and zone != "Z"
    day = f"{match['year']}-{month:02}-{match['day']:0>2}"
    parsed = _parse_iso(f"{day} {match['clock'] or '00:00'}{'' if is_local_name else zone}")
    if not _WEEKDAYS[parsed.weekday()].startswith(match["weekday"] or ""):
        raise ValueError(f"wrong weekday: {text!r}")
    if not is_local_name:
        return parsed
    readings = {parsed.replace(fold=fold).astimezone() for fold in (0, 1)}
    named = [reading for reading in readings if (reading.tzname() or "").upper() == zone]
    if not named:
        raise ValueError(f"not the local time zone: {text!r}")
    return named[0] if len(named) == 1 else parsed


def _parse_ago(text: str) -> datetime | None:
    """Parse text such as "2h ago" into a local time, or return None for any other form."""
    duration, _, last_word = text.rpartition(" ")
    seconds = parse_duration(duration) if last_word.lower() == "ago" else None
    return None if seconds is None else (datetime.now(UTC) - timedelta(seconds=seconds)).astimezone()


def _to_iso(text: str) -> str:
    """Rewrite a date such as `2026/12/5` and a trailing `UTC` in ISO 8601 form."""
    if date := _YEAR_FIRST.match(text):
        text = f"{date[1]}-{date[3]:0>2}-{date[4]:0>2}{text[date.end() :]}"
        if _UTC.fullmatch(text[10:].strip()):
            return f"{text[:10]}T00:00Z"
    return _UTC.sub("Z", text)


def _parse_iso(text: str) -> datetime:
    """Parse an ISO 8601 date with an optional time and offset. Raise ValueError if invalid or ambiguous."""
    match = _ISO_DATE_AND_TIME.fullmatch(text)
    if match is None:
        raise ValueError(f"not a date and time: {text!r}")
    hour, minute, second, offset = match.group("hour", "minute", "second", "offset")
    if minute is None and re.fullmatch(r"-[0-9]{2}", offset or ""):
        raise ValueError(f"{offset} may be minutes or an offset: {text!r}")
    fraction = match["fraction"] or (".999999" if second else "")
    clock = f"{int(hour or 0):02}:{minute or '00'}:{second or '00'}{fraction}"
    return datetime.fromisoformat(f"{match['date']}T{clock}{offset or ''}")


def _parse_informal(text: str) -> datetime | None:
    """Parse a local time such as `yesterday 17:30` or `22.12.2026 5:13`.

    Return None if the text has another form. Raise ValueError if the date or time is out of range.
    """
    now = datetime.now()
    match = _DAY_AND_TIME.fullmatch(text)
    if match is None or _DAY_OR_VERSION.fullmatch(text):
        return None
    day, hour = match["day"] or "", match["hour"]
    if hour is None and day in ("", "today") and text != "today":
        return None
    if day == "yesterday" and hour is None:
        return now.astimezone() - timedelta(days=1)
    if "." in day:
        day_of_month, month, year = map(int, day.split("."))
        parsed = datetime(year, month, day_of_month)
    else:
        parsed = datetime.combine(now.date() - timedelta(days=day == "yesterday"), time())
    if hour is not None:
        parsed = parsed.replace(hour=int(hour), minute=int(match["minute"]))
    return parsed - timedelta(days=not day and parsed > now)


class HasSnapshots(Protocol):
    @property
    def name(self) -> str: ...

    def snapshots(self) -> Sequence[DatedSnapshot]: ...


class DatedSnapshot(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def created(self) -> float: ...


def parse_snapshot_or_time(volume: HasSnapshots, text: str) -> str | datetime:
    """Return `text` if it names a snapshot of the volume, and otherwise parse it as a time.

    Raises:
        InvalidRequest: The text is neither, or it is an ambiguous time whose readings select different
            snapshots.
    """
    snapshots = volume.snapshots()
    if any(snapshot.name == text for snapshot in snapshots):
        return text
    times = parse_times(text)
    if not times:
        raise InvalidRequest(
            f"{text!r} is neither a snapshot of {volume.name} nor a time such as '2026-11-23 18:30' or '2h "
            "ago'."
        )
    if len(times) > 1:
        first, second = (reading.timestamp() for reading in times)
        if any(first < snapshot.created <= second for snapshot in snapshots):
            raise ambiguous_time_error(text, times)
    return times[0]


def parse_one_time(text: str) -> datetime:
    """Return the time that `text` means, or raise InvalidRequest if it is invalid or ambiguous."""
    times = parse_times(text)
    if not times or not 1 < times[0].year < 9999:
        raise InvalidRequest(
            f"{text!r} is not a valid time. Use a time such as '2026-11-23 18:30' or '2h ago'."
        )
    if len(times) > 1:
        raise ambiguous_time_error(text, times)
    return times[0]


def check_unambiguous(text: str, times: Sequence[datetime], taken: float) -> None:
    """Raise InvalidRequest if the readings of `text` select different versions.

    `taken` is the time of the version that the last reading selects.
    """
    if len(times) > 1 and taken > times[0].timestamp():
        raise ambiguous_time_error(text, times)


def ambiguous_time_error(text: str, times: Sequence[datetime]) -> InvalidRequest:
    """Build the error for a local time that occurred twice because the clocks were set back."""
    first, second = (format_datetime(reading.astimezone()) for reading in times)
    return InvalidRequest(
        f"The time {text!r} occurred twice because the clocks were set back, and the two times select "
        f"different versions. Use {first!r} or {second!r}."
    )


def _is_unambiguous(local: datetime) -> bool:
    """Return False if the local time occurs twice because the clocks are set back.

    A skipped time counts as unambiguous, because either reading is acceptable.
    """
    try:
        return local.replace(fold=0).timestamp() >= local.replace(fold=1).timestamp()
    except OverflowError, ValueError:
        return True  # The time is outside the range of timestamps.
