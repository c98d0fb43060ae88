"""Deleting or restoring a folder as a user has seen it, and reversing that.

A plan is a stream of steps, which can be counted for a confirmation or applied. Each step is conditional on
the version that was listed, and an object that was written after the sequence `shown` stays. Applying a plan
again finds the work of the first time, and returns the same sequences.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from blockstore.client.equality import compare_values, may_be_equal
from blockstore.client.history import fetch_changes, successor
from blockstore.client.session import VolumeSession
from blockstore.client.versions import fetch_version_pages, stamp_of
from blockstore.codec.messages import ABSENT, Entry, KeyMutation, ListVersions
from blockstore.codec.versions import object_key
from blockstore.config import BATCH_KEYS_MAX
from blockstore.grouping import split_into_groups
from blockstore.ids import KiB
from blockstore.models.bucket import decode_meta, name_of
from blockstore.models.object_time import with_time
from blockstore.models.s3_metadata import s3_etag
from blockstore.objects.conditional_changes import ConditionalChange, apply_each
from blockstore.objects.versions.undeleting import copy_over

HISTORY_VERSIONS_MAX: Final = 100
REQUEST_BYTES_MAX: Final = 256 * KiB
NAMES_MAX: Final = 10
REPETITION_SECONDS: Final = 60.0
"""A form that arrives this soon after the last write of its first sending counts as the same action."""

FolderAction = Literal["delete", "restore", "upload"]
StepKind = Literal["deleted", "added", "replaced", "done", "newer"]
"""A name that is `done` has had the wanted state since `shown`. One that is `newer` was written instead."""


class Step(NamedTuple):
    key: bytes
    kind: StepKind
    size: int = 0
    change: ConditionalChange | None = None
    sequence: int = 0  # The write by which a step is done.
    origin: int = 0  # In a reversal, the ID of the version to return to.


Plan = AsyncGenerator[list[Step]]


@dataclass(slots=True)
class Tally:
    """The steps of a plan, counted by kind."""

    counts: Counter[StepKind] = field(default_factory=Counter)
    n_bytes: int = 0
    newer: list[str] = field(default_factory=list)
    """The first names of that kind."""
    sequences: set[int] = field(default_factory=set)
    """The writes that `plan_reversal` takes back."""
    origins: int = 0
    """The sum of the steps' origins. It falls when one of these versions is deleted."""

    @property
    def n_changed(self) -> int:
        return self.counts.total() - self.counts["newer"]

    def add(self, step: Step) -> None:
        self.counts[step.kind] += 1
        self.n_bytes += step.size
        self.origins += step.origin
        if step.sequence:
            self.sequences.add(step.sequence)
        if step.kind == "newer" and len(self.newer) < NAMES_MAX:
            self.newer.append(name_of(step.key))


async def count_steps(plan: Plan, n_steps_max: float = math.inf) -> Tally:
    """Count the steps, and stop once there are more than `n_steps_max`."""
    tally = Tally()
    async with aclosing(plan):
        async for steps in plan:
            for step in steps:
                tally.add(step)
            if tally.counts.total() > n_steps_max:
                break
    return tally


async def apply_plan(session: VolumeSession, new_plan: Callable[[], Plan]) -> Tally:
    """Apply a plan. If names change meanwhile, a second pass tells whether the same plan has changed them."""
    first, second = Tally(), Tally()
    if not await _apply_steps(session, new_plan(), first):
        return first
    await _apply_steps(session, new_plan(), second)
    second.sequences |= first.sequences
    second.counts["done"] += max(0, first.n_changed - second.n_changed)
    return second


async def _apply_steps(session: VolumeSession, plan: Plan, tally: Tally) -> int:
    """Apply the steps and count them, and return the number whose names changed after they were listed."""
    n_raced = 0
    async with aclosing(plan):
        async for steps in plan:
            for step in steps:
                if step.change is None:
                    tally.add(step)
            pending = [(step, step.change) for step in steps if step.change is not None]
            for group in split_into_groups(pending, _measure, BATCH_KEYS_MAX // 2, REQUEST_BYTES_MAX):
                sequences = await apply_each(session, [change for _, change in group], None)
                n_raced += sequences.count(0)
                for (step, _), sequence in zip(group, sequences, strict=True):
                    tally.add(step._replace(sequence=sequence) if sequence else Step(step.key, "newer"))
    return n_raced


def _measure(pending: tuple[Step, ConditionalChange]) -> int:
    mutation = pending[1].mutation
    return 4 * len(mutation.key) + len(mutation.meta or b"")


def plan_deletion(session: VolumeSession, prefix: bytes, shown: int) -> Plan:
    """Delete the objects below a prefix."""

    def decide(history: list[Entry]) -> Step | None:
        head, key, stamp = history[0], object_key(history[0].key), stamp_of(history[0])
        if stamp.id > shown:
            return Step(key, "done", sequence=stamp.id) if stamp.is_marker else Step(key, "newer")
        return None if stamp.is_marker else _delete(head)

    return _plan_by_history(session, ListVersions(prefix), decide)


def plan_undeletion(session: VolumeSession, prefix: bytes, shown: int) -> Plan:
    """Bring back the deleted objects of a versioned bucket, each as its newest version."""

    def decide(history: list[Entry]) -> Step | None:
        head, key, stamp = history[0], object_key(history[0].key), stamp_of(history[0])
        older = next((entry for entry in history[1:] if not stamp_of(entry).is_marker), None)
        if older is None:
            return None
        if stamp.is_marker:
            return Step(key, "newer") if stamp.id > shown else _bring_back(head, older, 0.0)
        is_done = stamp.id > shown and stamp_of(history[1]).is_marker and may_be_equal(head, older)
        return Step(key, "done", sequence=stamp.id) if is_done else None

    return _plan_by_history(session, ListVersions(prefix), decide)


async def plan_restoration(
    session: VolumeSession, prefix: bytes, shown: int, at: int, now: float, *, replaces: bool
) -> Plan:
    """Bring back a snapshot's objects. One that replaces another gets the time `now`, for caches."""
    start, end = prefix, successor(prefix)
    while True:
        page = await fetch_changes(session, 0, at, start, end, None)
        alike = [
            each.key for each in page.changes if each.old and each.new and may_be_equal(each.old, each.new)
        ]
        verdicts = await compare_values(session, [(key, key) for key in alike], 0, at, None)
        equal, steps = {key for key, is_equal in zip(alike, verdicts, strict=True) if is_equal}, list[Step]()
        for key, current, wanted in ((each.key, each.old, each.new) for each in page.changes):
            if wanted is None:
                continue
            if current is None:
                mutation = KeyMutation(key, expected=ABSENT, source=key, at=at)
                steps.append(Step(key, "added", wanted.size, ConditionalChange(mutation)))
            elif key in equal:
                steps += [Step(key, "done", sequence=current.sequence)] * (current.sequence > shown)
            elif current.sequence > shown:
                steps.append(Step(key, "newer"))
            elif replaces:
                meta = with_time(wanted.meta, wanted.crc, now)
                mutation = KeyMutation(key, meta, expected=current.sequence, source=key, at=at)
                steps.append(Step(key, "replaced", wanted.size, ConditionalChange(mutation)))
        yield steps
        if not (start := page.next):
            return


async def plan_reversal(
    session: VolumeSession,
    listings: Sequence[ListVersions],
    action: FolderAction,
    sequences: Collection[int],
    since: float,
    now: float,
) -> Plan:
    """Take back the writes with these sequences, where they are still current.

    A name gets the version that such a write has followed. If there is none, a restored object is deleted.
    Equal versions from `since` on count as one write, because a form may have been sent twice.
    """

    def decide(history: list[Entry]) -> Step | None:
        written = next((entry for entry in history if stamp_of(entry).id in sequences), None)
        if written is None or stamp_of(written).is_marker != (action == "delete"):
            return None
        earlier = history[history.index(written) + 1 :]
        while earlier and stamp_of(earlier[0]).created >= since and _is_repetition(earlier[0], written):
            del earlier[0]
        wanted = earlier[0] if earlier and not stamp_of(earlier[0]).is_marker else None
        if wanted is None and action == "upload":  # A repeated form has replaced its own new file.
            return None
        return revert(history[0], written, wanted)._replace(origin=stamp_of(wanted).id if wanted else 0)

    def revert(head: Entry, written: Entry, wanted: Entry | None) -> Step:
        key = object_key(head.key)
        if head is not written:
            if _holds(head, wanted):
                return Step(key, "done")
            is_recent = stamp_of(head).created < stamp_of(written).created + REPETITION_SECONDS
            is_twin = action == "upload" and is_recent and _is_repetition(head, written)
            is_copy = action != "delete" and _holds(head, written)  # The undo of a later write leaves one.
            if not (is_twin or is_copy):
                return Step(key, "newer")
        if wanted is not None:
            return _bring_back(head, wanted, now)
        return _delete(head) if action == "restore" else Step(key, "newer")

    for listing in listings:
        async with aclosing(_plan_by_history(session, listing, decide)) as plan:
            async for steps in plan:
                yield steps


def _holds(head: Entry, version: Entry | None) -> bool:
    is_absent = stamp_of(head).is_marker
    return is_absent if version is None else not is_absent and may_be_equal(head, version)


def _is_repetition(entry: Entry, written: Entry) -> bool:
    """Return True for two delete markers, or for two uploads with the same MD5."""
    are_markers = stamp_of(entry).is_marker, stamp_of(written).is_marker
    return all(are_markers) if any(are_markers) else _etag_of(entry) == _etag_of(written)


def _etag_of(entry: Entry) -> str:
    modified, metadata = decode_meta(entry.meta)
    return s3_etag(metadata, entry.sequence, entry.crc, modified)


def _delete(head: Entry) -> Step:
    mutation = KeyMutation(object_key(head.key), expected=head.sequence)
    return Step(mutation.key, "deleted", head.size, ConditionalChange(mutation))


def _bring_back(head: Entry, version: Entry, now: float) -> Step:
    key = object_key(head.key)
    if stamp_of(head).is_marker:
        return Step(key, "added", version.size, copy_over(head, version))
    meta = with_time(version.meta, version.crc, now)
    mutation = KeyMutation(key, meta, expected=head.sequence, source=version.key)
    return Step(
        key, "replaced", version.size, ConditionalChange(mutation, ((version.key, version.sequence),))
    )


async def _plan_by_history(
    session: VolumeSession, listing: ListVersions, decide: Callable[[list[Entry]], Step | None]
) -> Plan:
    """Yield what `decide` makes of each name's newest versions and delete markers, newest first."""
    history: list[Entry] = []
    async with aclosing(fetch_version_pages(session, listing, None)) as pages:
        async for page in pages:
            complete: list[list[Entry]] = []
            for entry in page:
                if history and object_key(history[0].key) != object_key(entry.key):
                    complete.append(history)
                    history = []
                if len(history) < HISTORY_VERSIONS_MAX:
                    history.append(entry)
            yield [step for each in complete if (step := decide(each))]
    if history and (step := decide(history)):
        yield [step]
