"""Restoring objects from a snapshot without copying data.

A restore first takes a safety snapshot of the current state. It then restores the differences between that
snapshot and the requested one, in atomic records of up to `RESTORE_KEYS_MAX` keys. Readers may see a partial
result. Repeating an interrupted restore finishes it, and restoring the same objects from the safety snapshot
undoes it.

A restore of missing objects creates each name on condition that it is absent, and needs no safety snapshot.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from itertools import compress
from typing import NamedTuple

import msgspec

from blockstore.client.equality import compare_values, may_be_equal
from blockstore.client.history import (
    SnapshotSelector,
    choose_snapshot,
    fetch_real_changes,
    fetch_snapshots,
    successor,
    take_safety_snapshot,
)
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import (
    ABSENT,
    Entry,
    KeyMutation,
    Restore,
    SnapshotRecord,
)
from blockstore.config import RESTORE_KEY_BYTES_MAX, RESTORE_KEYS_MAX
from blockstore.errors import InvalidRequest, NotFound
from blockstore.models.bucket import describe_object, info_of, is_missing_object, key_of, name_of, prefix_key
from blockstore.models.object_history import Change, MissingRestoreResult, Restored, change_between, change_of
from blockstore.objects.conditional_changes import ConditionalChange, apply_each
from blockstore.objects.reading import KeyPageCursor

OnChanges = Callable[[Sequence[Change]], None]
"""A progress callback. It receives each page of changes once it is applied, or found in a dry run."""

PAGE_KEYS = 1_000


class ObjectRestorePlan(msgspec.Struct, frozen=True):
    """The objects to restore and their destination.

    Objects are selected by `names`, or by `prefix` if `names` is None. `to` is the new name of a single
    object or the replacement prefix. If it is None, objects are restored in place.
    """

    names: tuple[str, ...] | None
    prefix: str
    to: str | None
    label: str = "restore"


def plan_restore(names: str | Iterable[str] | None, prefix: str | None, to: str | None) -> ObjectRestorePlan:
    """Validate the arguments of a restore and return its plan. Raise `InvalidRequest` if they conflict."""
    if (names is None) == (prefix is None):
        raise InvalidRequest("Specify either the names of the objects to restore or a prefix, but not both.")
    if names is None:
        return ObjectRestorePlan(None, prefix or "", to)
    chosen = (names,) if isinstance(names, str) else tuple(names)
    if to is not None and len(chosen) != 1:
        raise InvalidRequest(
            "Only one named object at a time can be restored under a new name. To restore several objects "
            "to a new location, select them by prefix."
        )
    return ObjectRestorePlan(chosen, "", to)


class _Step(NamedTuple):
    key: bytes
    target: bytes
    change: Change


class _Candidate(NamedTuple):
    """An object to restore under another name. `old` is the current entry of the target."""

    key: bytes
    target: bytes
    old: Entry | None
    new: Entry


async def restore(
    session: VolumeSession,
    wall: Callable[[], float],
    plan: ObjectRestorePlan,
    at: SnapshotSelector,
    *,
    dry_run: bool,
    on_changes: OnChanges | None,
    timeout: TimeLimit,
) -> Restored:
    """Execute a restore plan. `timeout` applies to each request."""
    snapshot = choose_snapshot(session.name, await fetch_snapshots(session, timeout), at)
    counts = {"added": 0, "changed": 0, "removed": 0}
    safety, since = "", 0
    if not dry_run:
        if not await _is_needed(session, plan, snapshot, timeout):
            return Restored(snapshot.name, 0, 0, 0, "")
        safety_record = await take_safety_snapshot(session, f"before-{plan.label}", wall(), timeout)
        safety, since = safety_record.name, safety_record.sequence
    async with aclosing(_pages(session, plan, since, snapshot, timeout)) as pages:
        async for page in pages:
            if not dry_run:
                for batch in _batches(page):
                    targets = () if plan.to is None else tuple(step.target for step in batch)
                    op = Restore(tuple(step.key for step in batch), snapshot.sequence, targets)
                    await session.request(op, timeout)
            for step in page:
                counts[step.change.kind] += 1
            if on_changes is not None:
                on_changes([step.change for step in page])
    return Restored(snapshot.name, counts["added"], counts["changed"], counts["removed"], safety)


async def restore_missing(
    session: VolumeSession,
    plan: ObjectRestorePlan,
    at: SnapshotSelector,
    *,
    dry_run: bool,
    on_changes: OnChanges | None,
    timeout: TimeLimit,
) -> MissingRestoreResult:
    """Execute only the additions of a restore plan. `timeout` applies to each request."""
    snapshot = choose_snapshot(session.name, await fetch_snapshots(session, timeout), at)
    n_added, differing, blocked = 0, list[str](), list[str]()
    async with aclosing(_pages(session, plan, 0, snapshot, timeout)) as pages:
        async for page in pages:
            differing += [step.change.name for step in page if step.change.kind == "changed"]
            for batch in _batches([step for step in page if step.change.kind == "added"]):
                taken = set[str]() if dry_run else await _add_absent(session, batch, snapshot, timeout)
                added = [step.change for step in batch if step.change.name not in taken]
                n_added += len(added)
                blocked += sorted(taken)
                if added and on_changes is not None:
                    on_changes(added)
    return MissingRestoreResult(snapshot.name, n_added, tuple(differing), tuple(blocked))


async def _add_absent(
    session: VolumeSession, steps: Sequence[_Step], snapshot: SnapshotRecord, timeout: TimeLimit
) -> set[str]:
    """Apply the steps whose targets are absent, and return the other names."""
    changes = [
        ConditionalChange(KeyMutation(step.target, expected=ABSENT, source=step.key, at=snapshot.sequence))
        for step in steps
    ]
    sequences = await apply_each(session, changes, timeout)
    return {step.change.name for step, sequence in zip(steps, sequences, strict=True) if not sequence}


async def _is_needed(
    session: VolumeSession, plan: ObjectRestorePlan, snapshot: SnapshotRecord, timeout: TimeLimit
) -> bool:
    """Return True if the restore would change at least one object."""
    async with aclosing(_pages(session, plan, 0, snapshot, timeout)) as pages:
        async for _ in pages:
            return True
    return False


def _batches(page: Sequence[_Step]) -> Iterator[Sequence[_Step]]:
    """Split a page into slices that each fit in one journal record."""
    start = n_bytes = 0
    for index, step in enumerate(page):
        length = len(step.key) + len(step.target)
        if index - start == RESTORE_KEYS_MAX or n_bytes + length > RESTORE_KEY_BYTES_MAX:
            yield page[start:index]
            start, n_bytes = index, 0
        n_bytes += length
    if start < len(page):
        yield page[start:]


# --- Generators of nonempty pages of steps. `since` is the safety snapshot, or 0 for the current state.


def _pages(
    session: VolumeSession, plan: ObjectRestorePlan, since: int, snapshot: SnapshotRecord, timeout: TimeLimit
) -> AsyncGenerator[list[_Step]]:
    """Return an iterator over pages of restore steps for the plan's names or prefix."""
    if plan.to is None:
        if plan.names is None:
            start = prefix_key(plan.prefix)
            return _range_in_place(session, start, successor(start), since, snapshot.sequence, timeout)
        return _names_in_place(session, plan.names, since, snapshot, timeout)
    if plan.names is None:
        source, target = prefix_key(plan.prefix), prefix_key(plan.to)
        return _prefix_to_target(session, source, target, since, snapshot.sequence, timeout)
    return _name_to_target(session, plan.names[0], plan.to, since, snapshot, timeout)


async def _range_in_place(
    session: VolumeSession, start: bytes, end: bytes, since: int, until: int, timeout: TimeLimit
) -> AsyncGenerator[list[_Step]]:
    """Yield pages of steps that restore the changed objects of a key range to the same keys."""
    while True:
        page = await fetch_real_changes(session, since, until, start, end, timeout)
        if page.changes:
            yield [_Step(change.key, change.key, change_of(change)) for change in page.changes]
        if not page.next:
            return
        start = page.next


async def _names_in_place(
    session: VolumeSession, names: Sequence[str], since: int, snapshot: SnapshotRecord, timeout: TimeLimit
) -> AsyncGenerator[list[_Step]]:
    """Yield the steps that restore named objects in place.

    Raise `NotFound` before the first page if a name exists neither now nor in the snapshot.
    """
    steps: list[_Step] = []
    for key in dict.fromkeys(key_of(name) for name in names):
        page = await fetch_real_changes(session, since, snapshot.sequence, key, key + b"\0", timeout)
        steps += [_Step(key, key, change_of(change)) for change in page.changes]
        if not page.changes:
            await _fetch_snapshot_entry(session, key, snapshot, timeout, "either now or in")
    for start in range(0, len(steps), PAGE_KEYS):
        yield steps[start : start + PAGE_KEYS]


async def _name_to_target(
    session: VolumeSession, name: str, to: str, since: int, snapshot: SnapshotRecord, timeout: TimeLimit
) -> AsyncGenerator[list[_Step]]:
    """Yield the step that restores one object under another name, unless the target is equal."""
    key, target = key_of(name), key_of(to)
    new = await _fetch_snapshot_entry(session, key, snapshot, timeout, "as of")
    try:
        old = await session.fetch_entry(target, since, timeout)
    except NotFound as error:
        if not is_missing_object(error):
            raise
        old = None
    for step in await _without_equal(
        session, [_Candidate(key, target, old, new)], since, snapshot.sequence, timeout
    ):
        yield [step]


async def _fetch_snapshot_entry(
    session: VolumeSession, key: bytes, snapshot: SnapshotRecord, timeout: TimeLimit, preposition: str
) -> Entry:
    """Fetch the entry of `key` in a snapshot, or raise a `NotFound` that names the snapshot."""
    try:
        return await session.fetch_entry(key, snapshot.sequence, timeout)
    except NotFound as error:
        if not is_missing_object(error):
            raise
        description = describe_object(session.name, name_of(key))
        missing = NotFound(f"{description}, {preposition} snapshot {snapshot.name!r}", "object", name_of(key))
        missing.next_step = "Check the name. To restore a folder, pass -r (`prefix=` in Python)."
        raise missing from None


async def _prefix_to_target(
    session: VolumeSession, source: bytes, target: bytes, since: int, until: int, timeout: TimeLimit
) -> AsyncGenerator[list[_Step]]:
    """Yield the steps that restore one prefix to another.

    Replacing a prefix preserves the order of names, so the two listings are merged in one pass. Target
    objects without a counterpart in the source are left unchanged.
    """
    candidates: list[_Candidate] = []
    async with (
        aclosing(_entries(session, target, since, timeout)) as targets,
        aclosing(_entries(session, source, until, timeout)) as sources,
    ):
        old = await anext(targets, None)
        async for new in sources:
            key = key_of(name_of(target + new.key[len(source) :]))  # Validates the length of the new name.
            while old is not None and old.key < key:
                old = await anext(targets, None)
            replaced = old if old is not None and old.key == key else None
            candidates.append(_Candidate(new.key, key, replaced, new))
            if len(candidates) == PAGE_KEYS:
                if steps := await _without_equal(session, candidates, since, until, timeout):
                    yield steps
                candidates = []
    if steps := await _without_equal(session, candidates, since, until, timeout):
        yield steps


async def _entries(
    session: VolumeSession, prefix: bytes, at: int, timeout: TimeLimit
) -> AsyncGenerator[Entry]:
    """Yield all entries below `prefix` as of sequence `at`."""
    pages = KeyPageCursor(prefix, b"", at)
    while page := await pages.fetch(session, timeout):
        for entry in page:
            yield entry


async def _without_equal(
    session: VolumeSession, candidates: Sequence[_Candidate], since: int, until: int, timeout: TimeLimit
) -> list[_Step]:
    """Return a step for each candidate whose target is not proven equal to its source."""
    pairs = [(target, key) for key, target, old, new in candidates if old and may_be_equal(old, new)]
    equal = set(compress(pairs, await compare_values(session, pairs, since, until, timeout)))
    return [_step(*candidate) for candidate in candidates if (candidate.target, candidate.key) not in equal]


def _step(key: bytes, target: bytes, old: Entry | None, new: Entry) -> _Step:
    """Build the step that restores `key` to `target`, with a description of the change."""
    before = None if old is None else info_of(target, old.sequence, old.meta, old.size, old.crc)
    after = info_of(target, new.sequence, new.meta, new.size, new.crc)
    return _Step(key, target, change_between(name_of(target), before, after))
