"""Reading a volume's index in slices for an erasure."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Self

import trio

from blockstore.volume.journal.block_fetcher import with_blocks
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.lsm.sorted_run import KeyState
from blockstore.volume.lsm.versioned_map import successor

KEYS_PER_STEP = 500
"""Keys between two yields to the event loop. One journal record can delete this many."""


class IndexReader:
    def __init__(self, context: OwnerContext) -> None:
        self.keys = context.state.map
        self.read_at = context.services.clock.now()
        """When a query last succeeded."""
        self._services = context.services

    async def read[T](self, query: Callable[[], T]) -> T:
        """Let other tasks run, and then answer a query, fetching the index blocks that it needs."""
        await trio.lowlevel.checkpoint()
        result = await with_blocks(self._services.reader, self._services.clock, self.keys.cache, query)
        self.read_at = self._services.clock.now()
        return result

    def walk(self, prefix: bytes) -> IndexScan:
        """Return an iterator over slices of the keys with the prefix, each with its state."""
        return IndexScan(self, prefix)


class IndexScan:
    """A scan during which records are applied. Unlike an async generator, it needs no closing."""

    def __init__(self, reader: IndexReader, prefix: bytes) -> None:
        self._reader, self._end = reader, successor(prefix) or b""
        self._start: bytes | None = prefix

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[tuple[bytes, KeyState]]:
        if self._start is None:
            raise StopAsyncIteration
        query = partial(self._reader.keys.states_from, self._start, KEYS_PER_STEP, self._end)
        states, rest = await self._reader.read(query)
        self._start = rest or None
        return states
