"""Copying and renaming objects within a bucket, atomically and by reference.

While some nodes run a release without `ChangeKeys`, a fallback is used. A value of up to `INLINE_BYTES_MAX`
is read and written under the new name in a batch, on condition that the source is unchanged. A copy therefore
holds a single version, and a rename is atomic.

For a larger value, the fallback takes a temporary snapshot and restores the source to the new name by
reference (`Restore`), which is atomic too. A rename then deletes the old name if it still holds the copied
version. Readers may briefly see both names, but always see at least one. A client that crashes midway leaves
a snapshot named `copying-…`, which can be deleted like any other.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.feature_level import LEVEL_WITH_KEY_MUTATIONS
from blockstore.codec.messages import (
    ANY,
    ChangeKeys,
    Delete,
    Found,
    KeyMutation,
    KeyWrite,
    Restore,
    SnapshotCreate,
    SnapshotDelete,
    WriteMany,
)
from blockstore.config import INLINE_BYTES_MAX
from blockstore.errors import BlockStoreError, NotFound, PreconditionFailed, in_use
from blockstore.models.bucket import is_missing_object

UNDO_SECONDS = 3.0
"""The timeout for deleting the temporary snapshot of a failed or canceled copy."""


async def copy(session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit) -> None:
    """Copy `source` to `target`. Raise `NotFound` if the source does not exist."""
    if await supports_key_mutations(session, timeout):
        await session.request(ChangeKeys((KeyMutation(target, source=source),)), timeout)
        return
    await _copy_with_fallback(session, source, target, timeout, renames=False)


async def rename(session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit) -> None:
    """Rename `source` to `target`. Raise `NotFound` if the source does not exist."""
    if await supports_key_mutations(session, timeout):
        mutations = (KeyMutation(target, source=source), KeyMutation(source))
        await session.request(ChangeKeys(mutations[:1] if source == target else mutations), timeout)
        return
    await _copy_with_fallback(session, source, target, timeout, renames=True)


async def supports_key_mutations(session: VolumeSession, timeout: TimeLimit) -> bool:
    """Return True if all nodes support `ChangeKeys`."""
    return await session.cluster.supports_level(LEVEL_WITH_KEY_MUTATIONS, timeout)


async def _copy_with_fallback(
    session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit, *, renames: bool
) -> None:
    """Copy or rename without `ChangeKeys`, retrying if another client changes the source.

    `timeout` applies to each request, and also limits the period in which new attempts start.
    """
    caller = session.cluster.caller
    until = caller.now() + seconds(timeout)
    is_copied = False
    while True:
        try:
            version, value = await session.fetch_inline(source, 0, 0, -1, timeout)
            if source == target:
                return
            if version.entry.size <= INLINE_BYTES_MAX:
                await _put_copy(session, version, value, target, timeout, renames=renames)
                return
            sequence = await _copy_by_reference(session, source, target, timeout)
            is_copied = True
            if renames:
                await session.request(Delete(source, sequence), timeout)
            return
        except NotFound as error:
            if is_copied and is_missing_object(error):
                return  # Another client has already deleted the source.
            raise
        except PreconditionFailed:
            if caller.now() >= until:
                raise in_use(
                    f"Could not copy object {source.decode()!r} because other clients kept modifying it."
                ) from None


async def _put_copy(
    session: VolumeSession,
    version: Found,
    value: bytes | None,
    target: bytes,
    timeout: TimeLimit,
    *,
    renames: bool,
) -> None:
    """Write the version's bytes to `target` if the source is unchanged; a rename deletes it."""
    entry = version.entry
    if value is None:
        value = await session.fetch_version(version, 0, 0, entry.size, timeout)
    put = KeyWrite(target, entry.meta, entry.size, entry.crc, ANY)
    if renames:
        batch = WriteMany((put, KeyWrite(entry.key, None, 0, 0, entry.sequence)))
    else:
        batch = WriteMany((put,), ((entry.key, entry.sequence),))
    await session.request(batch, timeout, [value] if value else [])


async def _copy_by_reference(session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit) -> int:
    """Copy `source` to `target` by reference and return the sequence of the copied version."""
    async with _temporary_snapshot(session, timeout) as at:
        # Restoring a missing source deletes the target.
        entry = await session.fetch_entry(source, at, timeout)
        await session.request(Restore((source,), at, (target,)), timeout)
    return entry.sequence


@asynccontextmanager
async def _temporary_snapshot(session: VolumeSession, timeout: TimeLimit) -> AsyncGenerator[int]:
    """Take a snapshot for the duration of the block and yield its sequence."""
    name = f"copying-{session.cluster.rng.getrandbits(64):016x}"
    is_gone = False
    try:
        yield (await session.request(SnapshotCreate(name), timeout)).sequence
        await session.request(SnapshotDelete(name), timeout)
        is_gone = True
    finally:
        if not is_gone:
            with session.cluster.caller.shield(UNDO_SECONDS), suppress(BlockStoreError):
                await session.request(SnapshotDelete(name), min(seconds(timeout), UNDO_SECONDS))
