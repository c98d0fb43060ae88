"""Which chunks an erasure must empty, and in which batches. This module is pure.

The *boundary* is drawn once the index holds nothing to erase. Only live data and later writes reach the
chunks above it, so only those below it are *suspect*.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

from blockstore.codec.messages import Remainder
from blockstore.ids import ChunkId
from blockstore.volume.chunks.entry import DATA, OPEN, PACKED, RUN, ChunkEntry
from blockstore.volume.maintenance.packing import ChunkSelection


def is_suspect(chunk: ChunkId, entry: ChunkEntry, boundary: ChunkId, checkpoint: Container[ChunkId]) -> bool:
    """Return True unless the chunk is proven to hold nothing to erase.

    `checkpoint` has the chunks of the index, which was rewritten before the boundary was drawn. A chunk of
    values may stay if every byte has a reference, unless a disk shows that it `may_have_tail`.
    """
    if chunk >= boundary:
        return False
    if entry.purpose == RUN:
        return chunk not in checkpoint
    has_only_values = entry.purpose in (DATA, PACKED) and entry.length > 0
    return not has_only_values or entry.live_bytes - entry.repeated_max < entry.stored_bytes


def may_have_tail(entry: ChunkEntry, wiped_after: int) -> bool:
    """Return True if a fragment may hold bytes beyond its chunk's end, such as those of a failed append."""
    return entry.purpose in (DATA, PACKED) and entry.length not in (wiped_after, entry.capacity)


def plan_batches(suspects: ChunkSelection, bytes_max: int) -> Iterator[list[ChunkId]]:
    """Yield the sealed chunks that have live values, in batches of about `bytes_max` live bytes."""
    batch, n_bytes = list[ChunkId](), 0
    for chunk, entry in suspects:
        if entry.length != OPEN and entry.live_bytes > 0:
            batch.append(chunk)
            n_bytes += entry.distinct_bytes
            if n_bytes >= bytes_max:
                yield batch
                batch, n_bytes = [], 0
    if batch:
        yield batch


def awaits_client(entry: ChunkEntry) -> bool:
    """Return True if the chunk stays only because its client may still commit some of its bytes."""
    return entry.purpose == DATA and entry.length != OPEN and not (entry.live_bytes or entry.is_fully_claimed)


def describe_stuck(suspects: Sequence[tuple[ChunkId, ChunkEntry]]) -> Iterator[Remainder]:
    """Yield the reasons why chunks could not be emptied or dropped."""
    if n_uploads := sum(awaits_client(entry) for _, entry in suspects):
        text = (
            f"A client may still commit data that it has written to {n_uploads:,} chunks. Wait until its "
            "upload has ended, or restart the client."
        )
        yield Remainder("upload", "", text)
    if others := [chunk for chunk, entry in suspects if not awaits_client(entry)]:
        text = (
            f"{len(others):,} chunks could not be sealed or read. `blockstore durability explain` shows the "
            "damaged ones."
        )
        yield Remainder("chunk", str(others[0]), text)
