"""The keys that refer to the chunks which packing will empty next, so that one index scan serves many passes.

This module is pure. The lists are hints: a later rename or copy adds a key that they lack. A chunk is dropped
only when the chunk table counts no live bytes in it, so such a key merely costs another scan.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable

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

    def add(self, key: bytes, chunks: Iterable[ChunkId]) -> None:
        for chunk in chunks:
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
            self._keys[chunk] = keys
            self.size += _size_of(keys)
        while self.size > collector.bytes_max:
            self._remove(next(iter(self._keys)))

    def take(self, chunks: Collection[ChunkId]) -> list[bytes] | None:
        """Remove and return the sorted keys of the chunks, or return None if those of one are unknown."""
        if not all(chunk in self._keys for chunk in chunks):
            return None
        return list(dict.fromkeys(sorted(key for chunk in chunks for key in self._remove(chunk))))

    def _remove(self, chunk: ChunkId) -> list[bytes]:
        if chunk in self._keys:
            self.size -= _size_of(self._keys[chunk])
        return self._keys.pop(chunk, [])
