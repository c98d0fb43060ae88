"""Wiping the bytes that follow the end of sealed fragments.

They are appends that the seal cut off, or what a release before 0.7.0 left of the slot's earlier fragment.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.slots import OnDone
from blockstore.node.disk.slots_driver import SlotFiles


class TailWiper:
    """Wipes one tail at a time, so that allocations for appends wait for at most one."""

    def __init__(self, fragments: Mapping[ChunkId, Fragment], slots: SlotFiles) -> None:
        self._fragments, self._slots = fragments, slots

    def wipe_all(self, on_done: OnDone) -> None:
        """Wipe the tails that are not known to be clean, and stop at the first error."""
        self._wipe_next([each for each in self._fragments.values() if each.sealed], on_done)

    def _wipe_next(self, remaining: list[Fragment], on_done: OnDone) -> None:
        while remaining:
            fragment = remaining.pop()
            # A file that is damaged may not be the fragment's, and is replaced anyway.
            is_intact = self._fragments.get(fragment.chunk) is fragment and not fragment.damaged
            if is_intact and not fragment.has_clean_tail:
                on_wiped = partial(self._on_wiped, fragment, remaining, on_done)
                try:
                    if fragment.failed is not None:  # invariant 6
                        raise fragment.failed
                    self._slots.file(fragment.slot).submit_wipe(DATA_START + fragment.length, on_wiped)
                except BlockStoreError as error:
                    on_done(error)
                return
        on_done(None)

    def _on_wiped(
        self, fragment: Fragment, remaining: list[Fragment], on_done: OnDone, error: BlockStoreError | None
    ) -> None:
        if error is None:
            fragment.has_clean_tail = True
            self._wipe_next(remaining, on_done)
        else:
            self._slots.drop(fragment.slot)  # The handle refuses further writes, including the free header.
            on_done(error)
