"""Deciding which noncurrent versions and delete markers are due. The module performs no I/O.

A version's age counts from the record that made it noncurrent. No timestamp dates that record, so only a mark
proves the age.

Source: Amazon S3 User Guide, "Lifecycle configuration elements".
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from blockstore.codec.messages import Entry, Marks
from blockstore.codec.versions import decode_stamp, is_head, object_key, split_version_key
from blockstore.expiry.due import find_age_limit, matches_size, outermost_prefixes
from blockstore.expiry.rules import KEEP_VERSIONS_MAX, Expiry, has_object_filter
from blockstore.models.bucket import decode_meta, prefix_key
from blockstore.models.s3_metadata import find_tags

VERSION_BATCH_KEYS_MAX: Final = 200
"""The number of steps and conditions that fit one request, even with the longest names."""


class DueVersion(NamedTuple):
    """A version or delete marker to delete."""

    entry: Entry
    newer: tuple[tuple[bytes, int], ...] = ()
    """The keys and sequences of the versions that the rule keeps. The deletion is conditional on them."""


class _VersionRule(NamedTuple):
    rule: Expiry
    prefix: bytes
    sequence: float  # The last record that is old enough.

    def covers(self, name: bytes, sequence: int) -> bool:
        return sequence <= self.sequence and name.startswith(self.prefix)


class VersionSelector:
    """The enabled rules of a bucket, applied to listings of its versions at the cluster time `now`."""

    def __init__(self, rules: Iterable[Expiry], marks: Marks, now: float, *, has_lock: bool) -> None:
        self.n_locked = 0
        """The number of versions that were not selected only because they are locked."""
        self._now, self._has_lock = now, has_lock
        self._version_rules: list[_VersionRule] = []
        self._marker_rules: list[_VersionRule] = []
        self._name = b""
        self._newer: list[tuple[bytes, int]] = []  # The name's newest noncurrent versions that stay.
        self._marker: Entry | None = None  # The name's current marker, until another version follows it.

        def activate(rule: Expiry, days: int | None) -> _VersionRule:
            sequence = find_age_limit(days, Marks(0, marks.marks), now).sequence if days else float("inf")
            return _VersionRule(rule, prefix_key(rule.prefix), sequence)

        for rule in rules:
            if rule.enabled and rule.noncurrent_days:
                self._version_rules.append(activate(rule, rule.noncurrent_days))
            if rule.enabled and (rule.delete_markers or (rule.days and not has_object_filter(rule))):
                self._marker_rules.append(activate(rule, rule.days))

    def prefixes(self) -> list[bytes]:
        """Return the prefixes to list."""
        rules = (*self._version_rules, *self._marker_rules)
        return outermost_prefixes(active.prefix for active in rules if active.sequence)

    def select(self, page: Iterable[Entry]) -> Iterator[DueVersion]:
        """Yield what is due in the next page of a listing. Call `finish_name` after the last page."""
        for entry in page:
            if (name := object_key(entry.key)) != self._name:
                yield from self.finish_name()
            stamp = decode_stamp(entry.stamp, entry.sequence)
            self._name, self._marker = name, entry if stamp.is_marker and is_head(entry.key) else None
            if is_head(entry.key):
                continue
            n_kept = self._find_keep_count(entry)
            if n_kept is not None and n_kept <= len(self._newer):
                if not (self._has_lock and (stamp.is_held or self._now < stamp.until)):
                    yield DueVersion(entry, tuple(self._newer[:n_kept]))
                    continue
                self.n_locked += 1
            if not stamp.is_marker and len(self._newer) < KEEP_VERSIONS_MAX:
                self._newer.append((entry.key, entry.sequence))

    def finish_name(self) -> list[DueVersion]:
        """Return the last name's marker if it is due. While it is unchanged, no version can join it."""
        marker, self._marker, self._newer = self._marker, None, []
        if marker is not None and any(
            each.covers(self._name, marker.sequence) for each in self._marker_rules
        ):
            return [DueVersion(marker)]
        return []

    def _find_keep_count(self, entry: Entry) -> int | None:
        """Return the lowest `keep_versions` of the matching rules under which the version is old enough."""
        numbers = split_version_key(entry.key)
        since = entry.sequence if numbers is None else numbers[1]
        counts = (
            active.rule.keep_versions or 0
            for active in self._version_rules
            if active.covers(self._name, since) and _matches_filters(active.rule, entry)
        )
        return min(counts, default=None)


def is_marker(entry: Entry) -> bool:
    return decode_stamp(entry.stamp, entry.sequence).is_marker


def _matches_filters(rule: Expiry, entry: Entry) -> bool:
    if rule.tags and (is_marker(entry) or rule.tags.items() - find_tags(decode_meta(entry.meta)[1]).items()):
        return False
    return matches_size(rule, entry.size)


def plan_version_batches(versions: Iterable[DueVersion]) -> Iterator[list[DueVersion]]:
    """Yield lists of versions whose deletions and conditions fit in one request."""
    batch, conditions = list[DueVersion](), set[tuple[bytes, int]]()
    for version in versions:
        conditions.update(version.newer)
        if len(batch) + len(conditions) >= VERSION_BATCH_KEYS_MAX:
            yield batch
            batch, conditions = [], set(version.newer)
        batch.append(version)
    if batch:
        yield batch
