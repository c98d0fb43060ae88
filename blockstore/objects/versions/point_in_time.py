"""What the versions of a name say about its state at an earlier time. The module performs no I/O.

The state is the newest version that was created by then, unless a later one has been destroyed since. Expiry,
a write during a suspension and `delete_version` destroy versions. A name is reported as unknown whenever
there is a sign of that (docs/design/versioning.md).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from blockstore.codec.messages import Entry
from blockstore.codec.versions import Stamp, decode_stamp, is_head, split_version_key
from blockstore.models.bucket import decode_meta


def _stamp(entry: Entry) -> Stamp:
    return decode_stamp(entry.stamp, entry.sequence)


def _written_at(entry: Entry, stamp: Stamp) -> float:
    """Return the time of a version. An object from before versioning has only its modification time."""
    return stamp.created if stamp.created or stamp.is_marker else decode_meta(entry.meta)[0]


@dataclass(slots=True)
class TimeSurvey:
    """What the versions of all names together show about the Unix time `time`."""

    time: float
    expiring: tuple[bytes, ...] = ()
    """The prefixes under which a rule may have deleted versions that were current at that time."""
    first_later_id: float = math.inf
    newest: float = 0.0
    has_earlier: bool = False
    was_versioned: bool = False
    was_unversioned: bool = False

    def add(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            stamp = _stamp(entry)
            written = _written_at(entry, stamp)
            self.newest = max(self.newest, written)
            if written <= self.time:
                self.has_earlier = True
                self.was_versioned |= bool(stamp.created)
            elif stamp.created:
                self.first_later_id = min(self.first_later_id, stamp.id)
            else:
                self.was_unversioned = True

    @property
    def precedes_versioning(self) -> bool:
        """Whether versioning began later. The cluster's clocks count for more than a client's."""
        return self.was_unversioned and not self.was_versioned

    def is_earlier(self, entry: Entry, stamp: Stamp) -> bool:
        """Return True if the version existed by then. One that is newer than the survey never did."""
        if self.was_versioned and not stamp.created:
            return True
        return _written_at(entry, stamp) <= min(self.time, self.newest)


@dataclass(slots=True)
class NameHistory:
    """A summary of one name's versions, which are added from the newest to the oldest."""

    key: bytes
    current: Entry | None = None
    """The object that has the name now."""
    in_snapshot: Entry | None = None
    """The object in the last snapshot before the time."""
    _chosen: Entry | None = None
    _next_id: int = 0
    _has_later_null: bool = False

    def add(self, entry: Entry, survey: TimeSurvey) -> None:
        if entry.key == self.key:
            self.current = entry
        if self._chosen is not None:
            return
        stamp = _stamp(entry)
        if survey.is_earlier(entry, stamp):
            self._chosen = entry
        else:
            self._next_id = stamp.id
            self._has_later_null |= stamp.is_null

    @property
    def earlier(self) -> Entry | None:
        """The object that had the name at the time, provided that `is_known`."""
        return None if self._chosen is None or _stamp(self._chosen).is_marker else self._chosen

    @property
    def has_earlier_version(self) -> bool:
        """Whether a version or delete marker of that time or earlier exists."""
        return self._chosen is not None

    def is_known(self, survey: TimeSurvey) -> bool:
        """Return False if a destroyed version may have been current at the time."""
        chosen = self._chosen
        if self.in_snapshot is not None and (
            chosen is None or _stamp(chosen).id < _stamp(self.in_snapshot).id
        ):
            return False
        if chosen is None:
            return not (
                self._has_later_null or survey.precedes_versioning or self.key.startswith(survey.expiring)
            )
        if is_head(chosen.key):
            return True
        if (numbers := split_version_key(chosen.key)) is not None:
            replaced_by = numbers[1]
        elif (replaced_by := chosen.sequence) > self._next_id:  # A lock has rewritten the null slot.
            return not self.key.startswith(survey.expiring)
        return replaced_by >= min(self._next_id or math.inf, survey.first_later_id)
