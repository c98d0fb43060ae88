"""Deciding which objects and uploads are due under expiry rules. The module performs no I/O.

A version is old enough only if its own timestamp and a mark of the volume both say so. The timestamp comes
from a client's clock and survives a rename or copy, but the sequence that a mark covers does not.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from blockstore.codec.messages import Entry, Marks
from blockstore.expiry.rules import Expiry
from blockstore.expiry.undo_log import DueGroup, RuleDigests, effect_digest, id_digest
from blockstore.models.bucket import decode_object_record, prefix_key
from blockstore.models.s3_metadata import find_tags

DAY_SECONDS: Final = 86_400
DATE_RULE_DAYS: Final = 1
"""The minimum age under a rule with a date, so that an object that has just arrived is never due."""

_EPOCH: Final = datetime.date(1970, 1, 1)


class AgeLimit(NamedTuple):
    """The latest timestamp and sequence that a version can have to be old enough."""

    time: float
    sequence: int

    def covers(self, time: float, sequence: int) -> bool:
        """Return True if a version with this timestamp and sequence is old enough."""
        return time <= self.time and sequence <= self.sequence


def find_age_limit(days: int, marks: Marks, now: float) -> AgeLimit:
    """Return the limit for versions that were `days` old at the last midnight UTC."""
    cutoff = (now // DAY_SECONDS - days) * DAY_SECONDS
    proven = [mark.sequence for mark in marks.marks if mark.time <= cutoff]
    return AgeLimit(cutoff, max([marks.unmarked, *proven]))


def matches_size(rule: Expiry, size: int) -> bool:
    """Return True if the size is within the rule's bounds, which are exclusive."""
    is_too_small = rule.larger_than is not None and size <= rule.larger_than
    return not is_too_small and (rule.smaller_than is None or size < rule.smaller_than)


def outermost_prefixes(prefixes: Iterable[bytes]) -> list[bytes]:
    """Return the prefixes that no other one contains, sorted."""
    outermost: list[bytes] = []
    for prefix in sorted(prefixes):
        if not outermost or not prefix.startswith(outermost[-1]):
            outermost.append(prefix)
    return outermost


class _ActiveRule(NamedTuple):
    rule: Expiry
    prefix: bytes
    limit: AgeLimit
    digests: tuple[bytes, bytes]

    def is_due(self, entry: Entry) -> bool:
        rule = self.rule
        if not entry.key.startswith(self.prefix) or not matches_size(rule, entry.size):
            return False
        record = decode_object_record(entry.meta)  # An import is younger than the time that it has kept.
        if not self.limit.covers(max(record.modified, record.first_time), entry.sequence):
            return False
        return not rule.tags or rule.tags.items() <= find_tags(record.metadata).items()


class DueSelector:
    """The enabled rules of a bucket, applied at the cluster time `now`."""

    def __init__(self, rules: Iterable[Expiry], marks: Marks, now: float) -> None:
        self.unmarked = marks.unmarked
        """Versions up to this sequence have no mark, so their timestamp alone gives their age."""
        self._object_rules: list[_ActiveRule] = []
        self._upload_rules: list[tuple[str, AgeLimit]] = []
        for rule in rules:
            if not rule.enabled:
                continue
            has_begun = rule.date is not None and now >= (rule.date - _EPOCH).days * DAY_SECONDS
            if days := DATE_RULE_DAYS if has_begun else rule.days:
                limit, digests = find_age_limit(days, marks, now), (id_digest(rule.id), effect_digest(rule))
                self._object_rules.append(_ActiveRule(rule, prefix_key(rule.prefix), limit, digests))
            if rule.abort_uploads_days:
                self._upload_rules.append((rule.prefix, find_age_limit(rule.abort_uploads_days, marks, now)))

    @property
    def aborts_uploads(self) -> bool:
        """True if a rule applies to multipart uploads."""
        return bool(self._upload_rules)

    def prefixes(self) -> list[bytes]:
        """Return the prefixes to list, sorted. None contains another, so each object is listed once."""
        return outermost_prefixes(active.prefix for active in self._object_rules if active.limit.sequence)

    def select(self, page: Sequence[Entry]) -> list[DueGroup]:
        """Return the due objects of a listing page, grouped by the rules under which they are due."""
        matches: dict[int, RuleDigests] = {}
        for active in self._object_rules:
            for index, entry in enumerate(page):
                if active.is_due(entry):
                    matches[index] = (*matches.get(index, ()), active.digests)
        groups: dict[RuleDigests, list[Entry]] = {}
        for index in sorted(matches):
            groups.setdefault(matches[index], []).append(page[index])
        return list(groups.items())

    def is_upload_due(self, name: str, begun: float, sequence: int) -> bool:
        """Return True if the upload of the object `name` is to be aborted."""
        return any(
            name.startswith(prefix) and limit.covers(begun, sequence) for prefix, limit in self._upload_rules
        )
