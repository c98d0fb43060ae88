"""Canonical spellings of retention rules and time zones.

Clients normalize what the user typed before they send it. The parsers stay strict, because a stored schedule
must be readable by the nodes of every release.
"""

from __future__ import annotations

import zoneinfo


def normalize_rules(text: str) -> str:
    """Return `Daily=14  Weekly=8` as `daily=14 weekly=8`."""
    return " ".join(text.lower().split()) or text  # a blank text is invalid, but "" removes a schedule


def normalize_zone(name: str) -> str:
    """Return `utc` as `UTC` and `europe/berlin` as `Europe/Berlin`. An unknown name is returned as given."""
    name = name.strip()
    try:
        return zoneinfo.ZoneInfo(name).key if name else ""
    except ValueError, KeyError, OSError:
        key = name.lower().replace(" ", "_")
        return next((zone for zone in zoneinfo.available_timezones() if zone.lower() == key), name)
