"""Consistent group snapshots of several block devices.

Each device's writes are frozen by a *hold*: the writer key is rewritten with the same token and a hold ID.
Every later batch is rejected, and the writer waits until the hold is released. While all devices are held,
each one is snapshotted. Each hold is then released by restoring the key, on condition that it has not
changed.

If every release succeeds, no device was written between the last hold and the first release, so all snapshots
show that point in time. Otherwise a writer has overridden the hold after `HOLD_SECONDS` or was taken over.
The snapshots are then deleted and the attempt is repeated, as it is when a device cannot be held in time. A
client that dies while holding devices delays their writers by `HOLD_SECONDS`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from blockstore.client.group_snapshot import FreezeFailed, retry_freeze, roll_back_snapshots
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.messages import SnapshotCreate, SnapshotRecord
from blockstore.devices.fencing import fetch_mark, put_mark
from blockstore.devices.reading import describe_device, fetch_size
from blockstore.errors import BlockStoreError, PreconditionFailed, Unavailable
from blockstore.models.block import TOKEN_BYTES, WriterRecord

HOLD_ACQUIRE_SECONDS = 2.0
"""The time limit for holding all devices. A writer waits longer than this before it overrides a hold."""

HOLD_ATTEMPTS_MAX = 20
"""An attempt fails if the writer is resolving an in-doubt write or another client holds the device."""

HOLD_PAUSE_SECONDS = 0.05

UNDO_SECONDS = 3.0
"""The time limit for releasing holds and deleting snapshots after a failed attempt."""


async def snapshot_together(
    sessions: Sequence[VolumeSession], name: str, timeout: TimeLimit
) -> list[SnapshotRecord]:
    """Take a snapshot named `name` of each device, all at the same point in time.

    Raises:
        AlreadyExists: A device already has a snapshot with this name.
        Unavailable: The devices could not all be held at the same time.
    """
    caller = sessions[0].cluster.caller
    until = caller.now() + seconds(timeout)
    for session in sessions:
        await fetch_size(session, 0, timeout)  # Fails if the device's creation was interrupted.
    taken = await retry_freeze(lambda: _attempt(sessions, name, until), caller, until)
    return [record for _, record in taken]


async def _attempt(
    sessions: Sequence[VolumeSession], name: str, until: float
) -> list[tuple[VolumeSession, SnapshotRecord]]:
    """Hold, snapshot and release all devices once. Raise `FreezeFailed` if the holds did not overlap."""
    holds: list[tuple[VolumeSession, WriterRecord, int]] = []
    taken: list[tuple[VolumeSession, SnapshotRecord]] = []
    is_consistent = False
    caller = sessions[0].cluster.caller
    try:
        try:
            await _hold_all(sessions, holds, until)
        except Unavailable as error:
            raise FreezeFailed(str(error)) from error
        for session in sessions:
            # Wait in full: an abandoned request may still succeed.
            remaining = max(0.0, until - caller.now())
            taken.append((session, await session.request(SnapshotCreate(name), remaining)))
        is_consistent = await _release(holds, max(0.0, until - caller.now()))
        holds.clear()
        if not is_consistent:
            raise FreezeFailed(
                f"Could not take consistent snapshots of {_names(sessions)} because a client did not pause "
                "its writes. The snapshots were discarded. Try again."
            )
        return taken
    finally:
        with caller.shield(UNDO_SECONDS):
            if holds:
                with suppress(BlockStoreError):
                    await _release(holds, UNDO_SECONDS)
            if not is_consistent:
                await roll_back_snapshots([session for session, _ in taken], name)


async def _hold_all(
    sessions: Sequence[VolumeSession], holds: list[tuple[VolumeSession, WriterRecord, int]], until: float
) -> None:
    """Hold every device, or raise `Unavailable`. Acquired holds are added to `holds`, even on failure."""
    cluster = sessions[0].cluster
    caller = cluster.caller
    stale_holds = {await _find_stale_hold(session, max(0.0, until - caller.now())) for session in sessions}
    until = min(until, caller.now() + HOLD_ACQUIRE_SECONDS)
    hold = cluster.rng.getrandbits(8 * TOKEN_BYTES).to_bytes(TOKEN_BYTES, "big")
    for session in sessions:
        holds.append((session, *await _hold(session, hold, stale_holds, until)))


async def _find_stale_hold(session: VolumeSession, timeout: TimeLimit) -> bytes:
    """Return the ID of the device's stale hold, or b"" if it has none.

    A hold is stale if it outlasts `FREEZE_SECONDS`. Its holder has died or the device is a clone of a held
    device, and no writer is present to clear it.
    """
    caller = session.cluster.caller
    _, first = await fetch_mark(session, timeout)
    until = caller.now() + HOLD_ACQUIRE_SECONDS
    while first.hold and caller.now() < until:
        await caller.sleep(HOLD_PAUSE_SECONDS)
        _, mark = await fetch_mark(session, timeout)
        if mark != first:
            return b""
    return first.hold


async def _hold(
    session: VolumeSession, hold: bytes, stale_holds: Collection[bytes], until: float
) -> tuple[WriterRecord, int]:
    """Hold one device. Return the mark to restore and the sequence of the held writer key."""
    caller = session.cluster.caller
    for _ in range(HOLD_ATTEMPTS_MAX):
        remaining = until - caller.now()
        if remaining <= 0:
            break
        sequence, mark = await fetch_mark(session, remaining)
        if not mark.hold or mark.hold in stale_holds:
            with suppress(PreconditionFailed):
                held = await put_mark(session, WriterRecord(mark.token, hold), sequence, remaining)
                return WriterRecord(mark.token), held
        await caller.sleep(HOLD_PAUSE_SECONDS)
    raise Unavailable(
        f"Could not pause writes to {describe_device(session.name)} for the snapshot."
    ).with_remedy("Try again.")


async def _release(holds: Sequence[tuple[VolumeSession, WriterRecord, int]], timeout: TimeLimit) -> bool:
    """Release all holds. Return True if every one of them was still in place."""
    were_all_held = True
    error: BlockStoreError | None = None
    for session, mark, held in holds:
        try:
            await put_mark(session, mark, held, timeout)
        except PreconditionFailed:
            were_all_held = False
        except BlockStoreError as failed:
            error = failed
    if error is not None:
        raise error
    return were_all_held


def _names(sessions: Sequence[VolumeSession]) -> str:
    """Return a comma-separated list of the devices for use in messages."""
    return ", ".join(describe_device(session.name) for session in sessions)
