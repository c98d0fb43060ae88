"""The policy for prefetching a directory's entries when lookups in it keep missing the inode cache.

This module performs no I/O. A scan starts at a missed name, which suits lookups in name order, and wraps
around to cover the directory once, which suits any other order. Misses pay for its first entries. After
that, it continues only in proportion to the prefetched entries that are used.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

ENTRIES_PER_MISS = 16
PAYING_MISSES_MAX = 64
ENTRIES_PER_USE = 64
"""In random order, few entries are used at first. A small factor would delay the scan until it is useless."""
PAGE_ENTRIES_MIN = 3 * ENTRIES_PER_MISS
PAGE_ENTRIES_MAX = 1_000
UNUSED_ENTRIES_MAX = 100_000
"""No page is started beyond this total, which is half of the inode cache."""
SCANS_MAX = 4_096
SCAN_SECONDS = 60.0
"""A scan is forgotten this long after its last page, so that new misses can start another."""


@dataclass(slots=True)
class DirectoryScan:
    expires_at: float
    first_key: bytes = b""
    next_key: bytes | None = None  # None before the first page
    n_misses: int = 0
    credit_entries: int = 0
    unused: set[bytes] = field(default_factory=set)
    has_wrapped: bool = False
    may_continue: bool = True  # false during a fetch, after a failed one, and at the end


class StatAhead:
    def __init__(self) -> None:
        self._scans: OrderedDict[int, DirectoryScan] = OrderedDict()  # by directory, in order of expiry
        self._n_unused = 0

    def note_miss(self, directory: int, key: bytes, now: float) -> None:
        """Record that an existing entry had to be fetched."""
        scans = self._scans
        while scans and (len(scans) > SCANS_MAX or next(iter(scans.values())).expires_at <= now):
            self._n_unused -= len(scans.popitem(last=False)[1].unused)
        if (scan := scans.get(directory)) is None:
            scan = scans[directory] = DirectoryScan(now + SCAN_SECONDS)
        self._remove_unused(scan, key)
        if key == scan.first_key:  # polling one changing file says nothing about its neighbors
            return
        if scan.next_key is None:
            scan.first_key = key
        scan.n_misses += 1
        if scan.n_misses <= PAYING_MISSES_MAX:
            scan.credit_entries += ENTRIES_PER_MISS

    def note_hit(self, directory: int, key: bytes) -> None:
        """Record that an entry was found in the cache."""
        if (scan := self._scans.get(directory)) is not None and self._remove_unused(scan, key):
            scan.credit_entries += ENTRIES_PER_USE

    def _remove_unused(self, scan: DirectoryScan, key: bytes) -> bool:
        if key not in scan.unused:
            return False
        scan.unused.remove(key)
        self._n_unused -= 1
        return True

    def begin_page(self, directory: int) -> tuple[bytes, int] | None:
        """Return the first key and the length of the page to prefetch now, or None."""
        if (scan := self._scans.get(directory)) is None or not scan.may_continue:
            return None
        limit = min(scan.credit_entries, PAGE_ENTRIES_MAX, UNUSED_ENTRIES_MAX - self._n_unused)
        if limit < PAGE_ENTRIES_MIN:
            return None
        if scan.next_key is None:
            scan.next_key = scan.first_key
        scan.credit_entries -= limit
        scan.may_continue = False
        return scan.next_key, limit

    def end_page(self, directory: int, added: Iterable[bytes], next_key: bytes, now: float) -> None:
        """Record the keys that a page added to the cache. `next_key` is empty at the directory's end."""
        if (scan := self._scans.get(directory)) is None or scan.may_continue:  # it was forgotten meanwhile
            return
        keys = set(added) - scan.unused
        scan.unused |= keys
        self._n_unused += len(keys)
        scan.may_continue = not scan.has_wrapped or b"" < next_key < scan.first_key
        scan.has_wrapped |= not next_key
        scan.next_key, scan.expires_at = next_key, now + SCAN_SECONDS
        self._scans.move_to_end(directory)
