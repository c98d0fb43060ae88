"""A mapping from chunk IDs to values that holds millions of entries without stalling the event loop.

A plain dict of that size stalls the loop when it is resized, copied or freed, and at every full garbage
collection, because each `ChunkId` is a tracked object. This map splits the IDs into pages of consecutive
numbers and stores only the numbers. As long as the values are untracked too, the collector skips the pages.
Copies share their pages until one side changes them.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, MutableMapping
from operator import itemgetter
from typing import Any, cast

from blockstore.ids import ChunkId, VolumeId

PageKey = tuple[VolumeId, int, int]
"""The volume, the epoch and the high bits of the chunk number."""

PAGE_BITS = 9

_new_chunk_id = cast("Callable[[type[ChunkId], tuple[int, int, int]], ChunkId]", tuple.__new__)


class ChunkMap[V](MutableMapping[ChunkId, V]):
    """The mapping. It must not change during an iteration; iterate over a `copy` instead."""

    __slots__ = ("_bits", "_length", "_shared", "pages")

    def __init__(self, page_bits: int = PAGE_BITS) -> None:
        self.pages: dict[PageKey, dict[int, V]] = {}
        """The nonempty pages, each keyed by chunk number. Callers must not modify them."""
        self._bits = page_bits
        self._length = 0
        self._shared: dict[PageKey, dict[int, V]] = {}  # The pages that a copy may also use.

    def find(self, chunk: ChunkId) -> V | None:
        """Return the chunk's value, or None. This is faster than `get`."""
        volume, epoch, number = chunk
        page = self.pages.get((volume, epoch, number >> self._bits))
        return None if page is None else page.get(number)

    def __contains__(self, chunk: Any) -> bool:
        volume, epoch, number = chunk
        return number in self.pages.get((volume, epoch, number >> self._bits), ())

    def __getitem__(self, chunk: ChunkId) -> V:
        volume, epoch, number = chunk
        return self.pages[volume, epoch, number >> self._bits][number]

    def __setitem__(self, chunk: ChunkId, value: V) -> None:
        volume, epoch, number = chunk
        key = (volume, epoch, number >> self._bits)
        page = self.pages.get(key)
        if page is None:
            page = self.pages[key] = {}
        elif self._shared and key in self._shared:
            del self._shared[key]
            page = self.pages[key] = page.copy()
        self._length += number not in page
        page[number] = value

    def __delitem__(self, chunk: ChunkId) -> None:
        volume, epoch, number = chunk
        key = (volume, epoch, number >> self._bits)
        page = self.pages[key]
        if key in self._shared:
            del self._shared[key]
            page = self.pages[key] = page.copy()
        del page[number]
        self._length -= 1
        if not page:
            del self.pages[key]

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[ChunkId]:
        for (volume, epoch, _), page in self.pages.items():
            for number in page:
                yield _new_chunk_id(ChunkId, (volume, epoch, number))

    def items(self) -> ItemsView[ChunkId, V]:
        return _Items(self)

    def page_items(self, key: PageKey) -> list[tuple[ChunkId, V]]:
        """Return the entries of one page, or none if the page does not exist."""
        volume, epoch, _ = key
        page = self.pages.get(key, {})
        return [(_new_chunk_id(ChunkId, (volume, epoch, number)), value) for number, value in page.items()]

    def items_after(self, after: ChunkId | None) -> Iterator[tuple[ChunkId, V]]:
        """Yield the entries with an ID above `after`, or all entries if it is None, in ID order."""
        for key in sorted(self.pages):
            if after is None or key >= self.page_key(after):
                items = sorted(self.page_items(key), key=itemgetter(0))
                yield from (item for item in items if after is None or item[0] > after)

    def page_key(self, chunk: ChunkId) -> PageKey:
        """Return the key of the page that holds or would hold the chunk."""
        return chunk.volume, chunk.epoch, chunk.number >> self._bits

    def clear(self) -> None:
        self.pages, self._shared, self._length = {}, {}, 0

    def copy(self) -> ChunkMap[V]:
        """Return a shallow copy, at a cost proportional to the number of pages."""
        other = ChunkMap[V](self._bits)
        other.pages, other._length = self.pages.copy(), self._length
        self._shared, other._shared = self.pages.copy(), self.pages.copy()
        return other


class _Items[V](ItemsView[ChunkId, V]):
    """An items view that avoids a lookup per key."""

    _mapping: ChunkMap[V]

    def __iter__(self) -> Iterator[tuple[ChunkId, V]]:
        for (volume, epoch, _), page in self._mapping.pages.items():
            for number, value in page.items():
                yield _new_chunk_id(ChunkId, (volume, epoch, number)), value
