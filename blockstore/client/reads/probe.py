"""Reads that find out whether stored data is still readable, for callers that can write it again.

An ordinary read retries until its timeout, because it cannot tell a lost disk from one that will return. It
may also be answered from the owner's cache after the stored copy is gone. A probe always reads from the
storage nodes, and gives up after two attempts. It can therefore take data for unreadable during an outage.
Callers must therefore respond to a failed probe only by writing the data again.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from blockstore.client.cluster import may_retry
from blockstore.client.reads.batch_read import RemoteRead
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import clip
from blockstore.config import ATTEMPT_SECONDS
from blockstore.errors import BlockStoreError, Corrupt, Unavailable

KeyRange = tuple[bytes, int, int]
"""A key, and the bytes [start, end) of its value."""


async def probe_ranges(
    session: VolumeSession, ranges: Sequence[KeyRange], timeout: TimeLimit
) -> list[bytes | None]:
    """Read ranges of current values. None stands for a missing, damaged or unreachable value.

    Raises:
        Unavailable: The owner did not respond, so nothing is known about the values.
    """
    reads = await _locate(session, ranges, timeout)
    values = await _try_read(session, reads, timeout)
    if values is None:  # Find out which ranges fail. Their data may also have moved since the lookup.
        with suppress(Unavailable):  # The view has the addresses of new disks.
            await session.fetch_view(ATTEMPT_SECONDS)
        reads = await _locate(session, ranges, timeout)
        values = {}
        for read in reads:
            values |= await _try_read(session, [read], timeout) or {}
    return [values.get(index) for index in range(len(ranges))]


async def _locate(session: VolumeSession, ranges: Sequence[KeyRange], timeout: TimeLimit) -> list[RemoteRead]:
    """Return a read for each range whose key exists."""
    lookups = await session.look_up_locations([key for key, _, _ in ranges], 0, timeout)
    reads: list[RemoteRead] = []
    for index, ((key, start, end), lookup) in enumerate(zip(ranges, lookups, strict=True)):
        if lookup is not None:
            first, last = clip(start, end, lookup.entry.size)
            reads.append(RemoteRead(index, key, lookup.entry, lookup.placements, first, last, (start, end)))
    return reads


async def _try_read(
    session: VolumeSession, reads: Sequence[RemoteRead], timeout: TimeLimit
) -> dict[int, bytes] | None:
    """Return the bytes of the reads by their indexes, or None if any of them fails."""
    nonempty = [read for read in reads if read.start < read.end]
    try:
        data = await session.read_remote(nonempty, timeout) if nonempty else []
    except BlockStoreError as error:
        if not isinstance(error, Corrupt) and not may_retry(error):
            raise
        return None
    values = {read.index: b"" for read in reads}
    return values | {read.index: value for read, value in zip(nonempty, data, strict=True)}
