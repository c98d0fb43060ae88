"""Changes of single versions in a versioned bucket.

Each step is conditional on the entry that was read for it. After a conflict, the functions read again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from blockstore import config
from blockstore.client.owner_session import OwnerSession
from blockstore.client.timeouts import TimeLimit
from blockstore.client.versions import (
    VersionRef,
    conflict_attempts,
    fetch_version_entries,
    fetch_version_entry,
    fetch_version_page,
    no_version,
    stamp_of,
)
from blockstore.codec.messages import (
    ANY,
    NEWEST_ID,
    ChangeKeys,
    ChangeVersions,
    Entry,
    KeyMutation,
    ListVersions,
    VersionStep,
    WriteResponse,
)
from blockstore.codec.versions import is_head, object_key
from blockstore.errors import InvalidRequest, ObjectLocked, PreconditionFailed

DeletionOutcome = Entry | ObjectLocked | None
"""The deleted version, the reason why it stays, or None if it did not exist."""

STEPS_MAX = 250
"""The number of steps without metadata that fit one request, even with the longest names."""


async def add_markers(
    session: OwnerSession, keys: Sequence[bytes], timeout: TimeLimit, expected: int = ANY
) -> dict[bytes, WriteResponse]:
    """Add a delete marker to each name, whether or not it exists. The bucket must be versioned."""
    results: dict[bytes, WriteResponse] = {}
    for batch in batch_version_steps([VersionStep("mark", key, expected) for key in dict.fromkeys(keys)]):
        written = await session.request(ChangeVersions(batch), timeout)
        results.update((step.key, written) for step in batch)
    return results


def batch_version_steps(steps: Sequence[VersionStep]) -> Iterator[tuple[VersionStep, ...]]:
    size = min(STEPS_MAX, config.BATCH_KEYS_MAX)
    return (tuple(steps[start : start + size]) for start in range(0, len(steps), size))


async def plan_deletion(session: OwnerSession, entry: Entry, timeout: TimeLimit) -> VersionStep:
    """Return the step that deletes a version. While the head is unchanged, no closer successor can appear."""
    older: Sequence[Entry] = ()
    if is_head(entry.key):
        name = object_key(entry.key)
        op = ListVersions(name, name, stamp_of(entry).id - 1, limit=1, is_exact=True)
        older, _ = await fetch_version_page(session, op, timeout)
    # If the older version is current, the entry is outdated, and the step's condition will fail.
    successor = older[0].key if older and not is_head(older[0].key) else b""
    return VersionStep("delete", entry.key, entry.sequence, successor)


async def delete_versions(
    session: OwnerSession, refs: Sequence[VersionRef], timeout: TimeLimit, *, bypasses: bool = False
) -> list[DeletionOutcome]:
    """Delete versions permanently, and return the outcome for each. The bucket must be versioned.

    Noncurrent versions go first, so that none of them becomes current on the way.
    """
    entries = await fetch_version_entries(session, refs, timeout)
    by_key = {entry.key: entry for entry in entries if entry is not None}
    outcomes: dict[bytes, DeletionOutcome] = {}
    for wants_heads in (False, True):
        group = [entry for entry in by_key.values() if is_head(entry.key) == wants_heads]
        for batch in batch_version_steps([await plan_deletion(session, entry, timeout) for entry in group]):
            with suppress(PreconditionFailed, ObjectLocked):
                if not wants_heads or len({object_key(step.key) for step in batch}) == len(batch):
                    await session.request(ChangeVersions(batch, bypasses), timeout)
                    outcomes.update((step.key, by_key[step.key]) for step in batch)
                    continue
            for step in batch:
                outcomes[step.key] = await _delete_version(session, by_key[step.key], bypasses, timeout)
    results: list[DeletionOutcome] = []
    for entry in entries:
        if entry is not None and stamp_of(entry).id != stamp_of(by_key[entry.key]).id:
            results.append(await _delete_version(session, entry, bypasses, timeout))  # It has left that key.
        else:
            results.append(entry and outcomes[entry.key])
    return results


async def _delete_version(
    session: OwnerSession, listed: Entry, bypasses: bool, timeout: TimeLimit
) -> DeletionOutcome:
    attempts = conflict_attempts(session, timeout)
    while True:
        next(attempts)
        [entry] = await fetch_version_entries(
            session, [(object_key(listed.key), stamp_of(listed).id)], timeout
        )
        try:
            if entry is not None:
                step = await plan_deletion(session, entry, timeout)
                await session.request(ChangeVersions((step,), bypasses), timeout)
        except ObjectLocked as error:
            return error
        except PreconditionFailed:
            continue
        return entry


async def change_version(
    session: OwnerSession,
    ref: VersionRef,
    plan: Callable[[Entry], VersionStep],
    timeout: TimeLimit,
    *,
    bypasses: bool = False,
) -> Entry:
    """Apply the step that `plan` returns for the version's entry, and return that earlier entry.

    Raises:
        NotFound: The version does not exist.
        ObjectLocked: A lock forbids the step.
        InvalidRequest: The version is a delete marker, or the bucket lacks versioning or the lock.
    """
    attempts = conflict_attempts(session, timeout)
    while True:
        next(attempts)
        entry = await _fetch_object_version(session, ref, timeout)
        op = ChangeVersions((plan(entry),), bypasses)
        with suppress(PreconditionFailed):
            await session.request(op, timeout)
            return entry


async def retain_version(
    session: OwnerSession,
    ref: VersionRef,
    mode: int,
    until: float,
    timeout: TimeLimit,
    *,
    bypasses: bool = False,
) -> Entry:
    """Replace a version's retention, or remove it if `mode` and `until` are 0. See `change_version`."""

    def plan(entry: Entry) -> VersionStep:
        return VersionStep("retain", entry.key, entry.sequence, mode=mode, until=float(until))

    return await change_version(session, ref, plan, timeout, bypasses=bypasses)


async def hold_version(session: OwnerSession, ref: VersionRef, is_held: bool, timeout: TimeLimit) -> Entry:
    """Place or release a version's legal hold. See `change_version`."""
    action = "hold" if is_held else "release"
    return await change_version(
        session, ref, lambda entry: VersionStep(action, entry.key, entry.sequence), timeout
    )


async def copy_version(
    session: OwnerSession, ref: VersionRef, target: bytes, timeout: TimeLimit
) -> tuple[Entry, WriteResponse]:
    """Make a copy of a version the current version of `target`, by reference. Return the source too."""
    attempts = conflict_attempts(session, timeout)
    while True:
        next(attempts)
        entry = await _fetch_object_version(session, ref, timeout)
        op = ChangeKeys((KeyMutation(target, source=entry.key),), ((entry.key, entry.sequence),))
        with suppress(PreconditionFailed):
            return entry, await session.request(op, timeout)


async def _fetch_object_version(session: OwnerSession, ref: VersionRef, timeout: TimeLimit) -> Entry:
    entry = await fetch_version_entry(session, ref, timeout)
    if not stamp_of(entry).is_marker:
        return entry
    if ref[1] == NEWEST_ID:
        raise no_version(session.name, ref)
    raise InvalidRequest("This version is a delete marker, which has no content and can only be deleted.")
