"""Indexes over the sealed chunks of a chunk table, so that no periodic task has to visit every chunk.

The table removes an entry from an index before it changes the entry, and adds it again afterward. Open chunks
are few and change with every put, so they are not indexed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from blockstore.codec.messages import Placement
from blockstore.ids import ChunkId, VolumeId
from blockstore.runtime.loop.deferred_free import free_gradually
from blockstore.volume.chunks.chunk_map import ChunkMap
from blockstore.volume.chunks.entry import JOURNAL, RUN, ChunkEntry, Layout

TINY_SHARE = 64
"""A chunk is tiny if it is filled to less than 1/TINY_SHARE of its capacity, which is usually 1 MiB."""
GROUP_PAGE_BITS = 15
"""A group holds only a fraction of the chunk numbers, so its pages span more of them."""
GRADUAL_FREE_CHUNKS = 20_000
"""Size from which a discarded table is freed in the background."""


@dataclass(slots=True, eq=False)
class ChunkGroup:
    """The sealed, nonempty chunks with the same `GroupKey`, which need the same repairs."""

    placement: Placement
    faulty: int
    is_metadata: bool
    chunks: ChunkMap[None] = field(default_factory=lambda: ChunkMap(GROUP_PAGE_BITS))
    length_bytes: int = 0
    """The total length of the fragments on any one of the disks."""
    capacity_bytes: int = 0
    small_value_bytes: int = 0

    def count(self, entry: ChunkEntry, sign: int) -> None:
        """Add the entry to the sums, or subtract it if `sign` is -1."""
        self.length_bytes += sign * entry.length
        self.capacity_bytes += sign * entry.capacity
        self.small_value_bytes += sign * entry.small_value_bytes


def interleave_chunks(groups: Iterable[ChunkGroup]) -> Iterator[tuple[ChunkId, ChunkGroup]]:
    """Yield one chunk of each group in turn, so that any prefix involves as many disks as possible."""
    sources: Iterable[tuple[Iterator[ChunkId], ChunkGroup]] = ((iter(each.chunks), each) for each in groups)
    while sources:
        unfinished: list[tuple[Iterator[ChunkId], ChunkGroup]] = []
        for chunks, group in sources:
            chunk = next(chunks, None)
            if chunk is not None:
                yield chunk, group
                unfinished.append((chunks, group))
        sources = unfinished


class PageSummary:
    """The space usage of the sealed chunks on one page of the table, and its candidates for reclaiming.

    Neighboring chunks were opened at about the same time, so a clone retains either all or none of the chunks
    of almost every page. The candidates are chunk numbers in dicts, which the garbage collector skips.
    """

    __slots__ = (
        "data_bytes", "dead", "doubtful_bytes", "first_opened", "journals", "last_opened", "live_bytes",
        "n_chunks", "sparse", "tiny", "unused_bytes",
    )  # fmt: skip

    def __init__(self, opened: int) -> None:
        self.first_opened = self.last_opened = opened
        """Bounds for the sequences at which the chunks were opened."""
        self.n_chunks = self.data_bytes = self.unused_bytes = self.doubtful_bytes = 0
        self.live_bytes: dict[Layout, int] = {}
        """The distinct live bytes of each layout that has any."""
        self.dead: dict[int, None] = {}
        self.sparse: dict[int, None] = {}
        """Chunks with live values that fill less than half of them."""
        self.tiny: dict[int, None] = {}
        self.journals: dict[int, None] = {}
        """Journal chunks with live values."""

    def add(self, number: int, entry: ChunkEntry) -> None:
        """Add a sealed chunk."""
        if entry.opened > self.last_opened:
            self.last_opened = entry.opened
        elif entry.opened < self.first_opened:
            self.first_opened = entry.opened
        self._count(entry, 1)
        if entry.live_bytes <= 0:
            self.dead[number] = None
        elif entry.purpose != RUN:
            if 2 * entry.distinct_bytes < entry.length * entry.placement.k:
                self.sparse[number] = None
            if entry.length * TINY_SHARE < entry.capacity:
                self.tiny[number] = None
            if entry.purpose == JOURNAL:
                self.journals[number] = None

    def remove(self, number: int, entry: ChunkEntry) -> None:
        """Remove a chunk whose entry has not changed since it was added."""
        self._count(entry, -1)
        for candidates in (self.dead, self.sparse, self.tiny, self.journals):
            candidates.pop(number, None)

    def _count(self, entry: ChunkEntry, sign: int) -> None:
        self.n_chunks += sign
        self.data_bytes += sign * entry.data_bytes
        self.unused_bytes += sign * entry.unused_bytes
        if entry.live_bytes > 0:
            layout = entry.layout
            self.live_bytes[layout] = n_bytes = self.live_bytes.get(layout, 0) + sign * entry.distinct_bytes
            self.doubtful_bytes += sign * (entry.repeated_max - entry.repeated_min)
            if not n_bytes:
                del self.live_bytes[layout]


class ForeignChunks(ChunkMap[Placement]):
    """The placements of other volumes' chunks, with a count of the chunks per volume and placement."""

    __slots__ = ("_interned", "in_use")

    def __init__(self) -> None:
        super().__init__()
        self.in_use: Counter[tuple[VolumeId, Placement]] = Counter()
        self._interned: dict[Placement, Placement] = {}

    def __setitem__(self, chunk: ChunkId, placement: Placement) -> None:
        self._uncount(chunk)
        placement = self._interned.setdefault(placement, placement)
        super().__setitem__(chunk, placement)
        self.in_use[chunk.volume, placement] += 1

    def __delitem__(self, chunk: ChunkId) -> None:
        self._uncount(chunk)
        super().__delitem__(chunk)

    def _uncount(self, chunk: ChunkId) -> None:
        placement = self.find(chunk)
        if placement is not None:
            key = (chunk.volume, placement)
            self.in_use[key] -= 1
            if not self.in_use[key]:
                del self.in_use[key]

    def _free_pages_gradually(self) -> None:
        if len(self) >= GRADUAL_FREE_CHUNKS:
            free_gradually([*self.pages.values()])

    __del__ = _free_pages_gradually

    def clear(self) -> None:
        self._free_pages_gradually()
        super().clear()
        self.in_use.clear()
        self._interned.clear()
