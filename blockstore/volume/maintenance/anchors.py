"""What clones still need of the chunks that anchors retain, and which of those are worth emptying.

This module is pure. A chunk leaves its anchors only if *every* clone has promised never to read it. A clone
that was not asked, or did not answer, needs it. See docs/design/space.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from blockstore.codec.messages import IS_PINNED
from blockstore.errors import ProtocolViolation
from blockstore.ids import ChunkId
from blockstore.volume.chunks.entry import OPEN, ChunkEntry
from blockstore.volume.chunks.table import ChunkTable
from blockstore.volume.chunks.victims import LIVE_SHARE_MAX
from blockstore.volume.maintenance.packing import GAIN_BYTES_MIN, ROUND_BYTES_MAX

ASKED_CHUNKS_MAX = 20_000
"""Chunks per request to a clone, which scans its index for each request. They hold 1.2 TiB."""


def find_gain(entry: ChunkEntry, clone_bytes: int = 0) -> int:
    """Return what emptying the chunk would free, or 0 if that is too little."""
    size, kept = max(entry.stored_bytes, entry.data_bytes), entry.distinct_bytes + clone_bytes
    return size - kept if kept < LIVE_SHARE_MAX * size else 0


def find_candidates(table: ChunkTable, chunks: Iterable[ChunkId]) -> Iterator[ChunkId]:
    """Yield those of the chunks that anchors retain, and that are garbage unless clones read them."""
    for chunk in chunks:
        if (entry := table.find(chunk)) and entry.opened <= table.retained_through and find_gain(entry):
            yield chunk


class CloneTally:
    """The sum of the clones' answers about some chunks."""

    def __init__(self, table: ChunkTable, chunks: Iterable[ChunkId]) -> None:
        self.clone_bytes = dict.fromkeys(chunks, 0)
        """What the clones so far would copy out of each chunk, as long as emptying it may still pay."""
        self._table = table

    def add(self, disk_bytes: Sequence[int]) -> None:
        """Add the answer of a clone that was asked about `clone_bytes`."""
        if len(disk_bytes) != len(self.clone_bytes) or min(disk_bytes, default=0) < IS_PINNED:
            raise ProtocolViolation("The owner of a clone did not report on the chunks in question.")
        earlier, self.clone_bytes = self.clone_bytes, {}
        for (chunk, n_bytes), more in zip(earlier.items(), disk_bytes, strict=True):
            if more != IS_PINNED and (entry := self._table.find(chunk)) is not None:
                total = n_bytes - (-more * entry.placement.k // len(entry.placement.disks))  # Never 0.
                if find_gain(entry, total):
                    self.clone_bytes[chunk] = total

    def find_unneeded(self) -> tuple[ChunkId, ...]:
        return tuple(chunk for chunk, n_bytes in self.clone_bytes.items() if not n_bytes)


def plan_evacuations(table: ChunkTable, clone_bytes: Mapping[ChunkId, int]) -> list[list[ChunkId]]:
    """Return batches of the chunks whose readers would together copy less than half, as in packing."""
    batches, batch_bytes, gain_bytes = list[list[ChunkId]](), 0, 0
    for chunk, n_bytes in clone_bytes.items():
        entry = table.find(chunk)
        if entry is not None and entry.length != OPEN and 2 * find_gain(entry, n_bytes) > entry.stored_bytes:
            if not batches or batch_bytes + n_bytes > ROUND_BYTES_MAX:
                batches.append([])
                batch_bytes = 0
            batches[-1].append(chunk)
            batch_bytes, gain_bytes = batch_bytes + n_bytes, gain_bytes + find_gain(entry, n_bytes)
    return batches if gain_bytes >= GAIN_BYTES_MIN else []
