"""The names of snapshots in `.snapshots/.by-time`, in the format that SMB uses for previous versions.

A name has a resolution of one second. A snapshot whose second is taken gets the next free one, in the order
of creation, so all mounts choose the same names. A mount never renames a snapshot, and does not give the name
of a deleted snapshot to another one, because clients keep names and would read the wrong version.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from blockstore.codec.messages import SnapshotRecord

TIME_FORMAT = "@GMT-%Y.%m.%d-%H.%M.%S"
DELETED_NAMES_MAX = 10_000
"""How many names of deleted snapshots stay reserved. New snapshots can collide only with the latest ones."""


class SnapshotTimes:
    def __init__(self) -> None:
        self._seconds: dict[tuple[str, int, float], int] = {}

    def assign_names(self, records: Sequence[SnapshotRecord]) -> dict[bytes, SnapshotRecord]:
        """Return the snapshots by name. `records` are all snapshots of the tree, oldest first."""
        current = {(record.name, record.sequence, record.created): record for record in records}
        taken = set(self._seconds.values())
        for key, record in current.items():
            if key not in self._seconds:
                second = int(record.created)
                while second in taken:
                    second += 1
                taken.add(second)
                self._seconds[key] = second
        deleted = sorted(self._seconds.keys() - current.keys(), key=self._seconds.__getitem__)
        for key in deleted[:-DELETED_NAMES_MAX]:
            del self._seconds[key]
        return {
            time.strftime(TIME_FORMAT, time.gmtime(self._seconds[key])).encode(): record
            for key, record in current.items()
        }

    def __len__(self) -> int:
        """Return the number of names that are in use or reserved."""
        return len(self._seconds)
