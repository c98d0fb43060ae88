"""Listing keys for expiry, and the fence that stops running passes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, Delete, Entry, Put
from blockstore.errors import NotFound, PreconditionFailed, ReadOnlyVolume
from blockstore.expiry.undo_log import FENCE_KEY
from blockstore.models.bucket import is_missing_object
from blockstore.objects.reading import KeyPageCursor


class PassStoppedError(Exception):
    """The rules changed or an undo began."""


async def list_pages(
    session: VolumeSession, prefix: bytes, timeout: TimeLimit, delimiter: bytes = b""
) -> AsyncGenerator[Sequence[Entry]]:
    """Yield the current keys with this prefix, page by page."""
    pages = KeyPageCursor(prefix, delimiter, 0)
    while page := await pages.fetch(session, timeout):
        yield page


async def fetch_fence(session: VolumeSession, timeout: TimeLimit) -> int:
    """Return the sequence of the fence key, or `ABSENT`."""
    (found,) = await session.look_up_locations([FENCE_KEY], 0, timeout)
    return ABSENT if found is None else found.entry.sequence


async def acquire_fence(session: VolumeSession, timeout: TimeLimit) -> int:
    """Return the sequence of the fence key after creating it if necessary. Concurrent passes share it."""
    while (sequence := await fetch_fence(session, timeout)) == ABSENT:
        try:
            return (await session.request(Put(FENCE_KEY, b"", 0, 0, (), ABSENT), timeout)).sequence
        except PreconditionFailed:
            continue
    return sequence


async def stop_passes(session: VolumeSession, timeout: TimeLimit) -> None:
    """Make the owner refuse every further batch of the passes that are deleting objects."""
    try:
        await session.request(Delete(FENCE_KEY), timeout)
    except ReadOnlyVolume:
        pass  # The owner already refuses them.
    except NotFound as error:
        if not is_missing_object(error):
            raise
