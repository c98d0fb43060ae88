"""The keys that refer to each extent of the chunks that a pass empties. This module is pure.

The index has no map from an extent to its keys, so a scan collects them. Keys that share an extent then move
in the same batch, which writes the extent once. A crash or an interruption can thus separate only the
references to the data in flight.

Memory is bounded. A scan that exceeds the bound gives up the extents that it met last, and the next scan
resumes there. An extent with more keys than fit is written once per scan.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId
from blockstore.volume.memory.chunk_keys import LISTED_KEY_BYTES

GROUP_BYTES = 160
"""Memory overhead per extent: its hash, a slot in a dict, and a list."""


class KeyBatch(NamedTuple):
    """Sorted keys, and the hashes of the extents for which they were chosen."""

    keys: list[bytes]
    hashes: set[int]

    def covers(self, extents: Iterable[Extent]) -> bool:
        """Return False for a version whose extents belong to other batches, which have all their keys."""
        return not self.hashes.isdisjoint(map(hash, extents))


class ReferenceGroups:
    """The groups of one pass. They are keyed by hash, and a collision merely joins two of them."""

    def __init__(self, chunks: Collection[ChunkId], bytes_max: int, *, may_share: bool) -> None:
        self.may_share = may_share
        """Unless this is set, each extent has one key, and a scan may stop anywhere."""
        self.resume_at: bytes | None = None
        """The first key whose extents did not fit."""
        self._chunks, self._bytes_max = chunks, bytes_max
        self._scanned: dict[int, list[bytes]] = {}  # In the order of the first keys.
        self._copied: dict[int, list[bytes]] = {}  # References that records have added during the pass.
        self._scanned_bytes = self._copied_bytes = 0

    def __len__(self) -> int:
        return len(self._scanned)

    def begin_scan(self) -> None:
        self.resume_at, self._scanned_bytes = None, 0
        self._scanned.clear()

    def add(self, key: bytes, extents: Iterable[Extent]) -> None:
        """Add a key of the scan, with its extents in the chunks."""
        groups = self._scanned
        for number in dict.fromkeys(map(hash, extents)):
            if number not in groups and self.resume_at is None:
                groups[number] = []
                self._scanned_bytes += GROUP_BYTES
            if (keys := groups.get(number)) is not None:
                keys.append(key)
                self._scanned_bytes += LISTED_KEY_BYTES + len(key)
        while self._scanned_bytes > self._bytes_max and self._give_up_last():
            pass

    def _give_up_last(self) -> bool:
        """Drop the last group, or the last key of the only one. Return False if a single key remains."""
        if len(self._scanned) > 1:
            keys = self._scanned.popitem()[1]
            self._scanned_bytes -= GROUP_BYTES
        elif len(only := next(iter(self._scanned.values()))) > 1:
            keys = [only.pop()]
        else:
            return False
        self._scanned_bytes -= LISTED_KEY_BYTES * len(keys) + sum(map(len, keys))
        self.resume_at = keys[0] if self.resume_at is None else min(self.resume_at, keys[0])
        return True

    def on_copied(self, key: bytes, extents: Sequence[Extent]) -> None:
        """Note a reference that the scan may have passed. Beyond the bound, it gets a copy of its own."""
        for extent in extents:
            if extent.chunk in self._chunks:
                self.may_share = True
                if self._copied_bytes < self._bytes_max // 4:
                    self._copied.setdefault(hash(extent), []).append(key)
                    self._copied_bytes += GROUP_BYTES + LISTED_KEY_BYTES + len(key)

    def take_next(self, n_keys: int) -> KeyBatch:
        """Remove about that many keys of the first groups."""
        return self._take(list(islice(self._scanned, n_keys)), n_keys)

    def take_remaining(self, moved: Iterable[Extent], n_keys: int) -> KeyBatch:
        """Remove about that many keys that may still refer to the old location of `moved` extents."""
        return self._take(self._find_waiting(moved), n_keys)

    def _find_waiting(self, extents: Iterable[Extent]) -> Iterator[int]:
        numbers = map(hash, extents) if self.may_share else ()
        return (number for number in numbers if number in self._scanned or number in self._copied)

    def _take(self, numbers: Iterable[int], n_keys: int) -> KeyBatch:
        keys, hashes = set[bytes](), set[int]()
        for number in numbers:
            if len(keys) >= n_keys:
                break
            hashes.add(number)
            for groups in (self._scanned, self._copied):
                if len(group := groups.get(number, [])) > n_keys:
                    groups[number] = group[n_keys:]
                else:
                    groups.pop(number, None)
                keys.update(group[:n_keys])
        return KeyBatch(sorted(keys), hashes)
