"""Counting each extent of some chunks once, however many versions refer to it. This module is pure.

Two extents are either equal or disjoint, so a set of the extents seen so far is enough. It holds a 32-bit
fingerprint of each in a table of fixed size. A collision, about one in a billion, understates a size. It
never hides that a chunk has a reference, which is all that decisions about data depend on.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Collection, Iterable

from blockstore.codec.files.run_file import decode_version
from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId
from blockstore.volume.lsm.sorted_run import KeyState

SLOT_BYTES = 4
LOAD_MAX = 3 / 4
COUNTED_CHUNK_BYTES = 400
"""The memory that a census and its caller need for each chunk."""


class ExtentCensus:
    def __init__(self, chunks: Collection[ChunkId], n_slots: int) -> None:
        self.referenced_bytes = Counter[ChunkId]()
        """The size of all references, for exactly those chunks that have one."""
        self.repeated_bytes = Counter[ChunkId]()
        self.n_references = 0
        self.is_overfull = False
        """Whether the table lacked room for an extent, whose further references then count as distinct."""
        self._chunks = frozenset(chunks)
        self._slots = array("I", (0,)) * n_slots
        self._n_free = int(LOAD_MAX * n_slots)

    def find_distinct_bytes(self, chunk: ChunkId) -> int:
        return self.referenced_bytes[chunk] - self.repeated_bytes[chunk]

    def add_states(self, states: Iterable[tuple[bytes, KeyState]]) -> None:
        """Count all versions of the keys."""
        for key, (newest, older) in states:
            if newest is not None:
                for packed in (newest, *older):
                    self.add(key, decode_version(packed).extents)

    def add(self, key: bytes, extents: Iterable[Extent]) -> None:
        """Count the references of one version."""
        for extent in extents:
            if extent.chunk in self._chunks:
                self.n_references += 1
                self.referenced_bytes[extent.chunk] += extent.length
                if not self._try_insert(hash(extent)):
                    self.repeated_bytes[extent.chunk] += extent.length

    def _try_insert(self, number: int) -> bool:
        """Return False if the table has the hash already."""
        slots = self._slots
        at, fingerprint = number % len(slots), number >> 32 & 0xFFFF_FFFF or 1
        while slots[at]:
            if slots[at] == fingerprint:
                return False
            at = (at + 1) % len(slots)
        if self._n_free:
            slots[at] = fingerprint
            self._n_free -= 1
        else:
            self.is_overfull = True
        return True
