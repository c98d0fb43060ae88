"""When the daily job visits a bucket with expiry rules. All times are cluster times.

Objects fall due at midnight UTC, so each bucket gets one pass per UTC day. The control plane stores the time
of the last pass, so a new leader neither repeats nor skips one. The module performs no I/O.
"""

from __future__ import annotations

from typing import Final

from blockstore.schedules.clock_skew import is_in_future

DAY_SECONDS: Final = 86_400.0
RETRY_SECONDS: Final = 900.0
"""The delay between the start of a failed pass and its retry."""
LATE_SECONDS: Final = DAY_SECONDS
"""How long a pass may be overdue before it is reported."""


def find_due_time(since: float, last_pass: float | None, has_failed: bool, now: float) -> float:
    """Return the time from which the next pass is due.

    `since` is when the rules took effect. A stored time in the future comes from wrong clocks. It makes the
    pass due now, because it would otherwise suspend expiry until that time.
    """
    last = since if last_pass is None else last_pass
    if is_in_future(last, now):
        return now
    midnight = (last // DAY_SECONDS + 1) * DAY_SECONDS
    return min(midnight, last + RETRY_SECONDS) if has_failed else midnight
