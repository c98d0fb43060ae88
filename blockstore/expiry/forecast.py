"""Predicting when a rule can delete a new object. The module performs no I/O."""

from __future__ import annotations

import datetime

from blockstore.expiry.due import DATE_RULE_DAYS
from blockstore.expiry.rules import Expiry


def find_first_due_day(rule: Expiry, written: datetime.date) -> datetime.date | None:
    """Return the first day (UTC) on which the rule can delete an object written on that day, if any."""
    days = rule.days if rule.date is None else DATE_RULE_DAYS
    if not rule.enabled or days is None or days >= (datetime.date.max - written).days:
        return None
    return max(written + datetime.timedelta(days + 1), rule.date or written)
