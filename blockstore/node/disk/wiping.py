"""Tracking the slots that still hold a deleted fragment's bytes.

This module is pure.
"""

from __future__ import annotations

from collections.abc import Callable

from blockstore.errors import BlockStoreError

OnDone = Callable[[BlockStoreError | None], None]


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

    def _wait_for(self, slots: set[int], on_done: OnDone) -> None:
        if slots:
            self._waiters.append((slots, on_done))
        else:
            on_done(next(iter(self._failures.values()), None))
