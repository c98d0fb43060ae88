"""Snapshots as a key that is limited to prefixes sees them: named by their times. This module does no I/O.

A snapshot's name and note describe the whole bucket. Such a key cannot select a snapshot by its name either,
because the response would confirm a guess.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime

from blockstore.codec.messages import SnapshotRecord


def map_names_to_times(records: Sequence[SnapshotRecord]) -> dict[str, str]:
    """Return each snapshot's time, such as `20270108T130623.250000Z`, by its name.

    `records` must be oldest first. Aliases share a time, and other snapshots with an equal one get a suffix.
    """
    times: dict[int, str] = {}
    n_uses = Counter[str]()
    for record in records:
        if record.sequence not in times:
            time = datetime.fromtimestamp(record.created, UTC).strftime("%Y%m%dT%H%M%S.%fZ")
            n_uses[time] += 1
            times[record.sequence] = time if n_uses[time] == 1 else f"{time}-{n_uses[time]}"
    return {record.name: times[record.sequence] for record in records}


def name_by_time(records: Sequence[SnapshotRecord]) -> list[SnapshotRecord]:
    """Return the snapshots with their times as names, and without notes or aliases."""
    times = map_names_to_times(records)
    return [
        SnapshotRecord(times[record.name], record.sequence, record.created, keys=record.keys)
        for record in {record.sequence: record for record in records}.values()
    ]
