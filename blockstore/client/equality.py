"""Proving that stored values are equal.

Equal size and CRC-32C prove nothing: data that ends in its own CRC-32C, such as an ext4 superblock, has the
same checksum whatever it contains. Equal extents do, because stored bytes never change and a chunk ID is
used once (invariants 3 and 4). Where the extents differ, the bytes are compared.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import NEW_READER, Entry, ListKeys
from blockstore.errors import Corrupt
from blockstore.ids import MiB
from blockstore.models.object_time import is_same_write

COMPARED_BYTES = 8 * MiB
"""Bytes that one step of a comparison reads from each side."""


def may_be_equal(old: Entry, new: Entry) -> bool:
    """Return False if size, checksum or metadata already show that two versions differ.

    The new time that an object got from a restore is no difference.
    """
    return (old.size, old.crc) == (new.size, new.crc) and is_same_write(old.meta, new.meta, new.crc)


async def compare_values(
    session: VolumeSession, pairs: Sequence[tuple[bytes, bytes]], old_at: int, new_at: int, timeout: TimeLimit
) -> list[bool]:
    """Return, for each pair of keys, whether the first at `old_at` has the bytes of the second at `new_at`.

    A value that is missing or damaged equals nothing. Sequence 0 is the current state.
    """
    if not pairs:
        return []
    olds = await session.look_up_locations([old for old, _ in pairs], old_at, timeout)
    news = await session.look_up_locations([new for _, new in pairs], new_at, timeout)
    results = [False] * len(pairs)
    pieces: list[tuple[int, int, int]] = []  # Index of the pair, start, end.
    for index, (old, new) in enumerate(zip(olds, news, strict=True)):
        if old is None or new is None or not may_be_equal(old.entry, new.entry):
            continue
        results[index] = True
        if not old.entry.extents or old.entry.extents != new.entry.extents:
            size = old.entry.size
            starts = range(0, size, COMPARED_BYTES)
            pieces += [(index, start, min(size, start + COMPARED_BYTES)) for start in starts]
    for batch in _batch_pieces(pieces):
        ranges = [(start, end) for _, start, end in batch]
        try:
            old_data = await session.fetch_many([pairs[i][0] for i, _, _ in batch], ranges, old_at, timeout)
            new_data = await session.fetch_many([pairs[i][1] for i, _, _ in batch], ranges, new_at, timeout)
        except Corrupt:
            old_data = new_data = [None] * len(batch)
        for (index, _, _), before, after in zip(batch, old_data, new_data, strict=True):
            if before is None or before != after:
                results[index] = False
    return results


def _batch_pieces(pieces: Sequence[tuple[int, int, int]]) -> list[list[tuple[int, int, int]]]:
    """Group (index, start, end) ranges into batches of up to `COMPARED_BYTES`."""
    batches: list[list[tuple[int, int, int]]] = []
    bytes_left = 0
    for index, start, end in pieces:
        if end - start > bytes_left:
            batches.append([])
            bytes_left = COMPARED_BYTES
        batches[-1].append((index, start, end))
        bytes_left -= end - start
    return batches


async def iterate_entries(
    session: VolumeSession, prefix: bytes, at: int, timeout: TimeLimit, *, with_extents: bool = False
) -> AsyncGenerator[Entry]:
    """Yield the entries whose keys begin with `prefix`, in key order, all as of one sequence."""
    start, reader = b"", NEW_READER
    while True:
        op = ListKeys(prefix=prefix, at=at, start=start, with_extents=with_extents, reader=reader)
        page = await session.fetch_page(op, timeout)
        for entry in page.entries:
            yield entry
        if not page.more:
            return
        at, start, reader = page.at, page.next, page.reader
