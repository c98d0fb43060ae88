"""The pool of free slots on a disk: preallocation, reuse and removal.

This module is pure. A slot's file is longer than its data, because appending to a growing file and syncing it
costs four to six times more. Its space is allocated as the fragment grows (`allocation.py`). Slot sizes are
multiples of 1 MiB and follow the policies in use. For each size used so far, `SPARES` free slots are created
in the background, so opening a chunk does not wait for a file. The slots of deleted fragments are reused, and
those beyond `FREE_MAX` per size are removed.
"""

from __future__ import annotations

from collections.abc import Callable

from blockstore.codec.files.fragment_file import FragmentHeader
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError
from blockstore.ids import MiB
from blockstore.node.disk.allocation import FIRST_BYTES

OnDone = Callable[[BlockStoreError | None], None]

SPARES = 2
FREE_MAX = 4
"""Garbage collection frees chunks in bursts, and two slots more than `SPARES` absorb the churn."""


def slot_bytes_for(capacity: int) -> int:
    """Return the slot size for a capacity, rounded up to whole MiB."""
    return max(1, -(-capacity // MiB)) * MiB


class SlotPool:
    def __init__(self) -> None:
        self._free: dict[int, list[FragmentHeader]] = {CHUNK_BYTES_MAX: []}
        self._n_creating: dict[int, int] = {}
        self._next = 1

    def mark_used(self, slot: int) -> None:
        """Record that the slot number is in use on the disk."""
        self._next = max(self._next, slot + 1)

    @property
    def last_number(self) -> int:
        """The highest slot number that has been used."""
        return self._next - 1

    def number(self) -> int:
        """Return a new, unique slot number."""
        self._next += 1
        return self._next - 1

    def put(self, header: FragmentHeader) -> FragmentHeader | None:
        """Add a free slot to the pool, or return it for removal if the pool is full."""
        self.mark_used(header.slot)
        free = self._free.setdefault(header.slot_bytes, [])
        if len(free) >= FREE_MAX:
            return header
        free.append(header)
        return None

    def take(self, size: int) -> FragmentHeader | None:
        """Take a free slot, if there is one, and maintain spares of this size from now on."""
        free = self._free.setdefault(size, [])
        return free.pop() if free else None

    def take_any(self) -> FragmentHeader | None:
        """Take a free slot of any size, to be removed for its space."""
        for free in self._free.values():
            if free:
                return free.pop()
        return None

    def begin_creating(self, size: int, n_waiting: int, n_spares: int = SPARES) -> int:
        """Return how many slots of `size` to create now, and count them as in progress."""
        n_missing = (
            n_waiting + n_spares - len(self._free.setdefault(size, [])) - self._n_creating.get(size, 0)
        )
        n = max(0, n_missing)
        self._n_creating[size] = self._n_creating.get(size, 0) + n
        return n

    def end_creating(self, size: int) -> None:
        """Record that the creation of a slot has succeeded or failed."""
        self._n_creating[size] -= 1

    @property
    def creating_bytes(self) -> int:
        """The space that the slots being created will occupy."""
        return FIRST_BYTES * sum(self._n_creating.values())


class UnwipedSlots:
    """The slots between the deletion of their fragment and their wipe or removal."""

    def __init__(self) -> None:
        self._slots = set[int]()
        self._failures: dict[int, BlockStoreError] = {}
        self._waiters: list[tuple[set[int], OnDone]] = []

    def add(self, slot: int) -> None:
        self._slots.add(slot)

    def settle(self, slot: int, error: BlockStoreError | None) -> None:
        """Record that the slot is clean, or that it keeps its bytes because of `error`."""
        self._slots.discard(slot)
        self._failures.pop(slot, None)
        if error is not None:
            self._failures[slot] = error
        waiters, self._waiters = self._waiters, []
        for slots, on_done in waiters:
            self._wait_for(slots - {slot}, on_done)

    def wait(self, on_done: OnDone) -> None:
        """Call `on_done` when the current slots are settled, with an error if any slot keeps its bytes."""
        self._wait_for(set(self._slots), on_done)

    def fail_waiters(self, error: BlockStoreError) -> None:
        waiters, self._waiters = self._waiters, []
        for _, on_done in waiters:
            on_done(error)

    def _wait_for(self, slots: set[int], on_done: OnDone) -> None:
        if slots:
            self._waiters.append((slots, on_done))
        else:
            on_done(next(iter(self._failures.values()), None))
