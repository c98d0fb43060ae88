"""The stored and cached contents of a simulated file, with torn writes on power failure.

Writes stay dirty until a sync. On power failure, each 512-byte sector independently keeps a random prefix of
its dirty writes.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random

SECTOR_BYTES = 512
PAGE_BYTES = 4096
ALLOCATION_BYTES = 16 * PAGE_BYTES
"""Allocation unit. It is coarser than a real file system's, which makes counting cheap."""


@dataclass(slots=True)
class SimFileContent:
    """A file's stored pages, cached pages and dirty writes. Missing pages read as zeros."""

    size: int
    stored: dict[int, bytearray] = field(default_factory=dict[int, bytearray])
    cached: dict[int, bytearray] = field(default_factory=dict[int, bytearray])
    dirty: list[tuple[int, bytes]] = field(default_factory=list[tuple[int, bytes]])
    named: bool = False  # True once the directory entry is durable.
    replaces: SimFileContent | None = None  # The previous file, which a crash may restore until `named`.
    unreadable: set[int] = field(default_factory=set[int])  # Bad sectors.
    allocated_units: set[int] = field(default_factory=set[int])  # Allocated units.
    # Trims that a crash may undo.
    trims: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])

    @property
    def allocated_bytes(self) -> int:
        return len(self.allocated_units) * ALLOCATION_BYTES

    def room_for(self, offset: int, length: int) -> int:
        """Return the additional space that writing this range would allocate."""
        return (
            len(_pieces(offset, offset + length) - self.allocated_units) * ALLOCATION_BYTES if length else 0
        )

    def allocate(self, ranges: Iterable[tuple[int, int]]) -> None:
        for start, end in ranges:
            if start < end:
                self.allocated_units |= _pieces(start, end)
            self.size = max(self.size, end)

    def trim(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Zero the ranges in the cache. The stored data changes at the next sync."""
        for start, end in ranges:
            aligned = (
                -(-start // ALLOCATION_BYTES) * ALLOCATION_BYTES,
                end // ALLOCATION_BYTES * ALLOCATION_BYTES,
            )
            self.allocated_units -= set(range(aligned[0] // ALLOCATION_BYTES, aligned[1] // ALLOCATION_BYTES))
            self.trims.append(aligned)
            _clear(self.cached, *aligned)

    def truncate(self, size: int) -> None:
        """Discard the stored and cached bytes from `size` on."""
        padding = bytes(-size % PAGE_BYTES)
        for pages in (self.stored, self.cached):
            put(pages, size, padding)
            _clear(pages, size + len(padding), self.size + PAGE_BYTES)
        self.allocated_units &= _pieces(0, size)
        self.size = size

    def write(self, offset: int, data: bytes) -> None:
        if data:
            self.allocated_units |= _pieces(offset, offset + len(data))
        self.dirty.append((offset, data))
        put(self.cached, offset, data)
        if self.unreadable:
            self.unreadable.difference_update(sectors(offset, len(data)))

    def write_elsewhere(self, offset: int, data: bytes) -> None:
        """Update only the cache, as a lost write does."""
        put(self.cached, offset, data)

    def is_readable(self, offset: int, length: int) -> bool:
        return not self.unreadable or self.unreadable.isdisjoint(sectors(offset, length))

    def sync(self) -> None:
        self._trim_stored(len(self.trims))
        for offset, data in self.dirty:
            put(self.stored, offset, data)
        self.dirty.clear()

    def lose_unsynced(self, rng: Random) -> None:
        """Persist a random prefix of each sector's dirty writes and discard the rest."""
        self._trim_stored(rng.randint(0, len(self.trims)) if self.trims else 0)
        severity = rng.choice(("none", "some", "some", "all"))
        history = dict[int, list[tuple[int, bytes]]]()
        for offset, data in self.dirty:
            for sector in sectors(offset, len(data)):
                start = max(offset, sector * SECTOR_BYTES)
                end = min(offset + len(data), (sector + 1) * SECTOR_BYTES)
                history.setdefault(sector, []).append((start, data[start - offset : end - offset]))
        for writes in history.values():
            n = {"none": 0, "some": rng.randint(0, len(writes)), "all": len(writes)}[severity]
            for start, data in writes[:n]:
                put(self.stored, start, data)
        self.dirty.clear()

    def _trim_stored(self, n: int) -> None:
        """Persist the first `n` pending trims and discard the rest."""
        for start, end in self.trims[:n]:
            _clear(self.stored, start, end)
        self.trims.clear()

    def forget_cache(self) -> None:
        self.dirty.clear()
        self.cached = {page: bytearray(content) for page, content in self.stored.items()}


def sectors(offset: int, length: int) -> range:
    """Return the sectors that a byte range touches."""
    return range(offset // SECTOR_BYTES, -(-(offset + length) // SECTOR_BYTES))


def _pieces(start: int, end: int) -> set[int]:
    return set(range(start // ALLOCATION_BYTES, -(-end // ALLOCATION_BYTES)))


def _clear(pages: dict[int, bytearray], start: int, end: int) -> None:
    """Zero the pages in a page-aligned range."""
    first, last = start // PAGE_BYTES, end // PAGE_BYTES
    for page in [page for page in pages if first <= page < last]:
        del pages[page]


def put(pages: dict[int, bytearray], offset: int, data: bytes) -> None:
    at = 0
    while at < len(data):
        page, inside = divmod(offset + at, PAGE_BYTES)
        n = min(PAGE_BYTES - inside, len(data) - at)
        content = pages.get(page)
        if content is None:
            content = pages[page] = bytearray(PAGE_BYTES)
        content[inside : inside + n] = data[at : at + n]
        at += n


def get(pages: dict[int, bytearray], offset: int, into: memoryview) -> None:
    if len(into) > len(pages) * PAGE_BYTES:
        into[:] = bytes(len(into))
        for page, present in pages.items():  # Sparse file: visit only existing pages.
            start, end = max(page * PAGE_BYTES, offset), min((page + 1) * PAGE_BYTES, offset + len(into))
            if start < end:
                into[start - offset : end - offset] = present[start % PAGE_BYTES :][: end - start]
        return
    at = 0
    while at < len(into):
        page, inside = divmod(offset + at, PAGE_BYTES)
        n = min(PAGE_BYTES - inside, len(into) - at)
        content = pages.get(page)
        into[at : at + n] = bytes(n) if content is None else content[inside : inside + n]
        at += n
