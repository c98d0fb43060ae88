"""The keys that refer to the chunks which packing will empty next, so that one index scan serves many passes.

This module is pure. A list is discarded when a rename or copy adds a key that it lacks. The lists are still
only hints, because a chunk is dropped only when the chunk table counts no live bytes in it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence

from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId

LISTED_KEY_BYTES = 48
"""Memory overhead per key: a bytes object and a slot in a list."""
LIST_BYTES = 256


def _size_of(keys: Collection[bytes]) -> int:
    return LIST_BYTES + LISTED_KEY_BYTES * len(keys) + sum(map(len, keys))


class ChunkKeyCollector:
    """The lists of one scan. Beyond `bytes_max`, it gives up the last of `chunks` first."""

    def __init__(self, chunks: Iterable[ChunkId], bytes_max: int) -> None:
        self.keys: dict[ChunkId, list[bytes]] = {chunk: [] for chunk in chunks}
        self.bytes_max = bytes_max
        self._size = LIST_BYTES * len(self.keys)

    def add(self, key: bytes, extents: Iterable[Extent]) -> None:
        for chunk in {extent.chunk for extent in extents}:
            if (keys := self.keys.get(chunk)) is not None:
                keys.append(key)
                self._size += LISTED_KEY_BYTES + len(key)
        while self._size > self.bytes_max:
            self._size -= _size_of(self.keys.popitem()[1])


class ChunkKeyCache:
    """The lists of all volumes of a node. Those of earlier scans are evicted first."""

    def __init__(self) -> None:
        self.size = 0
        self._keys = OrderedDict[ChunkId, list[bytes]]()

    def keep(self, collector: ChunkKeyCollector) -> None:
        """Add the result of a complete scan."""
        for chunk, keys in reversed(collector.keys.items()):
            self._remove(chunk)
            self._keys[chunk] = sorted(keys)
            self.size += _size_of(keys)
        while self.size > collector.bytes_max:
            self._remove(next(iter(self._keys)))

    def on_copied(self, key: bytes, extents: Sequence[Extent]) -> None:
        for extent in extents if self._keys else ():
            if (keys := self._keys.get(extent.chunk)) is not None:
                at = bisect_left(keys, key)
                if keys[at : at + 1] != [key]:
                    self._remove(extent.chunk)

    def take(self, chunks: Collection[ChunkId]) -> list[bytes] | None:
        """Remove and return the sorted keys of the chunks, or return None if those of one are unknown."""
        if not all(chunk in self._keys for chunk in chunks):
            return None
        return list(dict.fromkeys(sorted(key for chunk in chunks for key in self._remove(chunk))))

    def _remove(self, chunk: ChunkId) -> list[bytes]:
        if chunk in self._keys:
            self.size -= _size_of(self._keys[chunk])
        return self._keys.pop(chunk, [])
