"""The owner's LRU cache of small values, which saves disk reads."""

from __future__ import annotations

from collections import OrderedDict

from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId
from blockstore.volume.memory.cache_pool import CachePool

ENTRY_BYTES = 320
"""Memory overhead per entry, which also bounds the number of empty values."""

VALUES_MAX = 500_000
"""Entries per volume. Resizing a larger hash table would stall the event loop."""


class _Entries:
    """Values by location, least recently used first."""

    def __init__(self) -> None:
        self.size = 0
        self.values: OrderedDict[tuple[ChunkId, int, int], bytes] = OrderedDict()

    def evict(self, n_bytes: int) -> int:
        """Drop the oldest values until `n_bytes` are freed or none remain, and return the bytes freed."""
        values, freed = self.values, 0
        while freed < n_bytes and values:
            freed += len(values.popitem(last=False)[1]) + ENTRY_BYTES
        self.size -= freed
        return freed


class ValueCache:
    """A size-bounded LRU cache. Chunk contents are immutable, so entries need no invalidation."""

    def __init__(self, bytes_max: int = 0) -> None:
        """Create a cache with a capacity of its own, which applies until `attach`."""
        self.hits = 0
        self.misses = 0
        self._start(CachePool(bytes_max))

    def _start(self, pool: CachePool) -> None:
        self._pool, self._entries = pool, _Entries()
        self._values = self._entries.values
        pool.add(self._entries)

    @property
    def size(self) -> int:
        return self._entries.size

    @property
    def bytes_max(self) -> int:
        """The capacity, which other volumes may share."""
        return self._pool.bytes_max

    def attach(self, pool: CachePool) -> None:
        """Continue empty, within the capacity of `pool`. The previous pool frees the current values."""
        self._pool.discard(self._entries)
        self._start(pool)

    def detach(self) -> None:
        """Give up all values, and cache nothing until the next `attach`."""
        self.attach(CachePool(0))

    def find(self, chunk: ChunkId, offset: int, shard: int = -1) -> bytes | None:
        """Return the cached value or None. `shard` identifies a value in a shared stripe."""
        location = (chunk, offset, shard)
        value = self._values.get(location)
        if value is None:
            self.misses += 1
        else:
            self.hits += 1
            self._values.move_to_end(location)
        return value

    def find_concurrently(self, extent: Extent) -> bytes | None:
        """Like `find`, but safe while another thread changes the cache. A miss is not counted."""
        values, location = self._values, (extent.chunk, extent.offset, extent.shard)
        value = values.get(location)
        if value is not None:
            self.hits += 1
            try:
                values.move_to_end(location)
            except KeyError as error:  # The value was just evicted, unless a signal handler raised this.
                if error.args != (location,):
                    raise
        return value

    def put(self, chunk: ChunkId, offset: int, value: bytes, shard: int = -1) -> None:
        """Cache a value, and evict if the pool is full."""
        values, pool, location = self._values, self._pool, (chunk, offset, shard)
        previous = values.pop(location, None)  # An empty value has the same offset as the next one.
        values[location] = value
        n_bytes = len(value) + (ENTRY_BYTES if previous is None else -len(previous))
        self._entries.size += n_bytes
        pool.size += n_bytes
        if len(values) > VALUES_MAX:
            pool.size -= self._entries.evict(1)
        if pool.size > pool.bytes_max:
            pool.make_room(n_bytes)

    def move(self, old_extent: Extent, new_extent: Extent) -> None:
        """Update the cache key of a value that has moved to another extent."""
        value = self._values.pop((old_extent.chunk, old_extent.offset, old_extent.shard), None)
        if value is not None:
            self._entries.size -= len(value) + ENTRY_BYTES
            self._pool.size -= len(value) + ENTRY_BYTES
            self.put(new_extent.chunk, new_extent.offset, value, new_extent.shard)
