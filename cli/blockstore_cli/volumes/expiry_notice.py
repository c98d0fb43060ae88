"""The warning that a bucket's expiry rules will apply to the objects that a command restores."""

from __future__ import annotations

import datetime
import time

import blockstore
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice


def warn_of_expiry(bucket: blockstore.Bucket, name: str, *, is_prefix: bool) -> None:
    """Print a notice if an active rule may delete the object `name`, or objects with that prefix."""
    from blockstore.expiry.forecast import find_first_due_day  # Importing it would slow every start.

    today = datetime.datetime.fromtimestamp(time.time(), datetime.UTC).date()
    due_days = {
        rule.id: day
        for rule in bucket.rules()
        if (name.startswith(rule.prefix) or (is_prefix and rule.prefix.startswith(name)))
        and (day := find_first_due_day(rule, today)) is not None
    }
    if due_days and bucket.expiry_status().confirmed:
        print_notice(
            f"Bucket {bucket.name} has active expiry rules ({escape_name(', '.join(due_days))}). They also "
            f"apply to restored objects, and delete those that match on {min(due_days.values())} (UTC) at "
            f"the earliest. Review them with `blockstore bucket rules {bucket.name}`."
        )
