"""Consistent snapshots of several volumes.

The client freezes writes on all volumes, snapshots each one, and then releases them all. If every owner
confirms that its freeze lasted until the release, all snapshots were taken while no volume changed. The
snapshots then never contain a change without the changes that preceded it in any of the volumes.

A failover or a slow client is detected at the release, and the attempt starts over. Writers wait a few
milliseconds per volume, or until the freeze expires if the client dies.

A hibernating volume has no open journal chunk, and opening one costs a control plane commit. The client
therefore has every owner open its journal before the freeze.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import (
    HoldChanges,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotHold,
    SnapshotRecord,
)
from blockstore.errors import BlockStoreError, NotFound, PermissionDenied, PreconditionFailed, Unavailable
from blockstore.runtime.interfaces import Caller

FREEZE_SECONDS = 2.0
"""The time allowed for freezing all volumes, and the duration of each freeze, in a small group."""

FREEZE_SECONDS_PER_VOLUME = 0.03
"""A large group needs a longer freeze, because its snapshots take one journal append each, in sequence."""

FREEZE_SECONDS_MAX = 5.0
"""The longest freeze that owners accept."""

ATTEMPTS_MAX = 5
UNDO_SECONDS = 3.0
TOKEN_BYTES = 16


async def take_group_snapshot(
    sessions: Sequence[VolumeSession], name: str, timeout: TimeLimit
) -> list[SnapshotRecord]:
    """Take a snapshot called `name` of each volume, all at the same point in time.

    Raises:
        AlreadyExists: A volume already has a snapshot of that name.
        Unavailable: The volumes could not be frozen together.
    """
    if len(sessions) == 1:  # A single snapshot is always consistent.
        return [await sessions[0].request(SnapshotCreate(name), timeout)]
    caller = sessions[0].cluster.caller
    until = caller.now() + seconds(timeout)
    return await retry_freeze(lambda: _attempt(sessions, name, until), caller, until)


class FreezeFailed(Exception):
    """A write freeze failed or ended early. Nothing was retained, so the attempt can be repeated."""


async def retry_freeze[T](attempt: Callable[[], Awaitable[T]], caller: Caller, until: float) -> T:
    """Run `attempt`, retrying on `FreezeFailed`, and raise `Unavailable` when attempts or time run out.

    A machine that stalls briefly costs one attempt.
    """
    for n_left in reversed(range(ATTEMPTS_MAX)):
        try:
            return await attempt()
        except FreezeFailed as error:
            if not n_left or caller.now() >= until:
                raise Unavailable(str(error)) from error.__cause__
    raise AssertionError("the last attempt ends it")


async def _open_journals(sessions: Sequence[VolumeSession], until: float) -> None:
    """Return once every volume has an owner with an open journal chunk.

    No snapshot has an empty name, so holding it changes nothing. Owners of every release journal the request
    before they reject it, and every role that may take snapshots may send it.
    """
    caller = sessions[0].cluster.caller
    for session in sessions:
        with suppress(NotFound):  # The freeze reports a volume that does not exist.
            await session.request(SnapshotHold("", held=True), max(0.0, until - caller.now()))


async def _attempt(sessions: Sequence[VolumeSession], name: str, until: float) -> list[SnapshotRecord]:
    """Freeze, snapshot and release all volumes once. Raise `FreezeFailed` if a freeze did not hold."""
    cluster = sessions[0].cluster
    caller, token = cluster.caller, cluster.rng.randbytes(TOKEN_BYTES)
    frozen: list[VolumeSession] = []
    records: list[SnapshotRecord] = []
    is_consistent = False
    freeze_seconds = min(max(FREEZE_SECONDS, FREEZE_SECONDS_PER_VOLUME * len(sessions)), FREEZE_SECONDS_MAX)
    await _open_journals(sessions, until)
    try:
        freeze_deadline = min(until, caller.now() + freeze_seconds)
        for session in sessions:
            frozen.append(session)
            remaining = max(0.0, freeze_deadline - caller.now())
            try:
                await session.request(HoldChanges(token, freeze_seconds), remaining)
            except (PreconditionFailed, Unavailable) as error:
                raise FreezeFailed(str(error)) from error
        for session in sessions:
            remaining = max(0.0, until - caller.now())  # An abandoned request might still be applied.
            records.append(await session.request(SnapshotCreate(name), remaining))
        stayed_frozen = [
            await _release_freeze(session, token, max(0.0, until - caller.now())) for session in sessions
        ]
        frozen.clear()
        is_consistent = all(stayed_frozen)
        if not is_consistent:
            raise FreezeFailed(
                "Could not pause writes to all the volumes for a consistent snapshot. Try again."
            )
        return records
    finally:
        with caller.shield(UNDO_SECONDS):
            for session in frozen:
                with suppress(BlockStoreError):
                    await _release_freeze(session, token, UNDO_SECONDS)
            if not is_consistent:
                await roll_back_snapshots(sessions[: len(records)], name)


async def roll_back_snapshots(sessions: Sequence[VolumeSession], name: str) -> None:
    """Delete the snapshots that a failed attempt has just taken.

    Raises:
        PermissionDenied: Some snapshots remain, and the message lists them. The role `edit` cannot delete a
            snapshot if the volume's owner has changed since it was taken.
    """
    refused: list[str] = []
    for session in sessions:
        try:
            await session.request(SnapshotDelete(name, is_undo=True), UNDO_SECONDS)
        except PermissionDenied:
            refused.append(f"{session.name}@{name}")
        except BlockStoreError:
            continue
    if refused:
        raise PermissionDenied("The snapshots could not be taken at the same point in time.").with_remedy(
            "Try again with a different snapshot name, because this credential is not allowed to delete the "
            f"inconsistent snapshots: {', '.join(refused)}."
        )


async def _release_freeze(session: VolumeSession, token: bytes, timeout: TimeLimit) -> bool:
    """Release the write freeze, and return True if it held until now."""
    try:
        await session.request(HoldChanges(token, 0.0), timeout)
    except PreconditionFailed:
        return False
    return True
