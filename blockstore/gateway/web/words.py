"""Names, sizes and times as people read them. Pure, but for the time zone of this machine."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from blockstore.gateway.web.markup import Html, fill

_JOINERS: Final = "\u200c\u200d"
"""Python calls them unprintable, but Persian words and many emoji need them."""

_SPANS: Final = (("day", 86_400, 2), ("hour", 3_600, 2), ("minute", 60, 1))
"""Each unit, its seconds, and how many of it a span must have to be told in it."""


def shown(name: str) -> str:
    """Spells out what is invisible or turns text around, so that no name can pose as another."""
    return "".join(
        char if char.isprintable() or char in _JOINERS else char.encode("unicode_escape").decode()
        for char in name
    )


def size(n_bytes: int) -> str:
    """Returns `1.5 KiB` for 1536."""
    if n_bytes < 1024:
        return f"{n_bytes} B"
    amount, units = n_bytes / 1024, ["PiB", "TiB", "GiB", "MiB", "KiB"]
    while amount >= 1024 and len(units) > 1:
        amount /= 1024
        units.pop()
    return f"{amount:.0f} {units[-1]}" if amount >= 100 else f"{amount:.1f} {units[-1]}"


def counted(number: int, thing: str) -> str:
    """Returns `1 file` or `1,200 files`."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def moment(seconds: float) -> Html:
    """Shows a time by the clock of this machine."""
    return _time(seconds, "")


def relative(seconds: float, now: float) -> Html:
    """Shows a time as `3 hours ago` or `in 5 minutes`."""
    span = abs(now - seconds)
    for unit, unit_seconds, least in _SPANS:
        if least * unit_seconds <= span < float("inf"):
            amount = counted(int(span // unit_seconds), unit)
            return _time(seconds, f"{amount} ago" if seconds < now else f"in {amount}")
    return _time(seconds, "just now" if seconds <= now else "within a minute")


def zone(now: float) -> str:
    """Names the time zone in which times are shown."""
    return datetime.fromtimestamp(now, UTC).astimezone().strftime("%Z")


def _time(seconds: float, text: str) -> Html:
    try:
        local = datetime.fromtimestamp(seconds, UTC).astimezone()
    except (OverflowError, OSError, ValueError):  # an object's time is whatever its writer said
        return fill("unknown")
    return fill(
        '<time datetime="{exact}" title="{whole}">{text}</time>',
        exact=local.isoformat(timespec="seconds"),
        whole=local.strftime("%Y-%m-%d %H:%M:%S %Z"),
        text=text or local.strftime("%Y-%m-%d %H:%M"),
    )
