"""The memtable: the complete states of the keys that changed since the last run, in key order."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import islice

from blockstore.codec.files.run_file import RunEntry
from blockstore.volume.lsm.sorted_run import KeyState

GONE: KeyState = (None, ())
"""The state of a key that is absent from the current state and from all snapshots."""

KEY_BYTES = 240
"""Memory overhead per key: two bytes objects, a tuple, and slots in a hash table and a list."""

OLDER_VERSION_BYTES = 80
"""Memory overhead per older version."""


PART_KEYS = 512
"""A sublist is split at twice this size. Half or double the value performs the same."""


class SortedKeys:
    """A sorted set of keys. The caller must add only absent keys and remove only present ones.

    The keys are stored in sublists of a few hundred, with the last key of each in a separate list. A search
    is two bisections, and an update shifts one short list, as in `sortedcontainers` by Grant Jenks. That
    package is not used because it sorts presorted input again: for a million keys, this would block the event
    loop for longer than a node's lease.
    """

    def __init__(self) -> None:
        self._parts: list[list[bytes]] = []  # No part is empty.
        self._lasts: list[bytes] = []  # The last key of each part.

    def add(self, key: bytes) -> None:
        """Insert a key that is not yet in the set."""
        parts, lasts = self._parts, self._lasts
        at = bisect_left(lasts, key)
        if at == len(parts):
            if not parts:
                parts.append([key])
                lasts.append(key)
                return
            at -= 1
            part = parts[at]
            part.append(key)
            lasts[at] = key
        else:
            part = parts[at]
            insort(part, key)
        if len(part) > 2 * PART_KEYS:
            parts.insert(at + 1, part[PART_KEYS:])
            del part[PART_KEYS:]
            lasts.insert(at, part[-1])

    def extend(self, keys: Sequence[bytes]) -> None:
        """Add ascending keys, with a fast path if they all sort after the existing ones."""
        if self._lasts and keys and keys[0] <= self._lasts[-1]:
            for key in keys:
                self.add(key)
            return
        for start in range(0, len(keys), PART_KEYS):
            part = list(keys[start : start + PART_KEYS])
            self._parts.append(part)
            self._lasts.append(part[-1])

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be in the set."""
        at = bisect_left(self._lasts, key)
        part = self._parts[at]
        index = bisect_left(part, key)
        assert part[index] == key, "it is there"
        del part[index]
        if not part:
            del self._parts[at], self._lasts[at]
        elif index == len(part):
            self._lasts[at] = part[-1]

    def remove_range(self, start: bytes, end: bytes) -> list[bytes]:
        """Remove and return the keys in [start, end)."""
        parts, lasts, removed = self._parts, self._lasts, list[bytes]()
        at = bisect_left(lasts, start)
        while at < len(parts) and parts[at][0] < end:
            part = parts[at]
            first, last = bisect_left(part, start), bisect_left(part, end)
            removed += part[first:last]
            del part[first:last]
            if part:
                lasts[at] = part[-1]
                at += 1
            else:
                del parts[at], lasts[at]
        return removed

    def parts_from(self, key: bytes) -> Iterator[list[bytes]]:
        """Yield sorted lists of the keys from `key` on. The set must not change during the iteration."""
        at = bisect_left(self._lasts, key)
        if at < len(self._parts):
            part = self._parts[at]
            yield part[bisect_left(part, key) :]
            yield from islice(self._parts, at + 1, None)

    def copy(self) -> list[list[bytes]]:
        """Return a copy of the sublists, in order."""
        return [part.copy() for part in self._parts]


def state_bytes(state: KeyState) -> int:
    """Return the memory that a state needs in addition to `KEY_BYTES`."""
    newest, older = state
    n_bytes = len(newest) if newest else 0
    return n_bytes + sum(map(len, older)) + OLDER_VERSION_BYTES * len(older) if older else n_bytes


class Memtable:
    def __init__(self) -> None:
        self.size = 0  # Estimated bytes of memory.
        self.states: dict[bytes, KeyState] = {}
        self._order = SortedKeys()

    def __len__(self) -> int:
        return len(self.states)

    def set(self, key: bytes, state: KeyState) -> None:
        """Insert or replace the state of a key."""
        previous = self.states.get(key)
        if previous is None:
            self._order.add(key)
            newest, older = state  # Most states have one version and need no call.
            self.size += KEY_BYTES + len(key) + (len(newest) if newest and not older else state_bytes(state))
        else:
            self.size += state_bytes(state) - state_bytes(previous)
        self.states[key] = state

    def drop(self, key: bytes) -> None:
        """Remove a key, if present, without leaving a tombstone."""
        if (previous := self.states.pop(key, None)) is not None:
            self.size -= KEY_BYTES + len(key) + state_bytes(previous)
            self._order.remove(key)

    def drop_range(self, start: bytes, end: bytes) -> int:
        """Remove the keys in [start, end) without leaving tombstones, and return their number."""
        keys = self._order.remove_range(start, end)
        self.size -= sum(KEY_BYTES + len(key) + state_bytes(self.states.pop(key)) for key in keys)
        return len(keys)

    def entries_from(self, start: bytes) -> Iterator[RunEntry]:
        """Yield the entries from `start` in key order. The memtable must not change during the iteration."""
        find = self.states.__getitem__
        for part in self._order.parts_from(start):
            for key, (newest, older) in zip(part, map(find, part), strict=True):
                yield key, newest, older
