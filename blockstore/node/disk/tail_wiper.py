"""Wiping the bytes that follow the end of sealed fragments.

They are appends that the seal cut off, or what a release before 0.7.0 left of the slot's earlier fragment.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.fragment_reads import FragmentReader
from blockstore.node.disk.slots import OnDone
from blockstore.node.disk.slots_driver import SlotFiles


class TailWiper:
    """Wipes one tail at a time, so that allocations for appends wait for at most one."""

    def __init__(
        self,
        fragments: Mapping[ChunkId, Fragment],
        slots: SlotFiles,
        reads: FragmentReader,
        fail: Callable[[Fragment, BlockStoreError], None],
    ) -> None:
        self._fragments, self._slots, self._reads, self._fail = fragments, slots, reads, fail

    def wipe_all(self, on_done: OnDone) -> None:
        """Wipe the tails that are not known to be clean, and stop at the first error."""
        self._wipe_next([each for each in self._fragments.values() if each.sealed], on_done)

    def _wipe_next(self, remaining: list[Fragment], on_done: OnDone) -> None:
        while remaining:
            fragment = remaining[-1]
            # A file that is damaged may not be the fragment's, and is replaced anyway.
            if self._is_present(fragment) and not fragment.damaged and not fragment.has_clean_tail:
                self._wipe(fragment, partial(self._continue, fragment, remaining, on_done))
                return
            remaining.pop()
        on_done(None)

    def _is_present(self, fragment: Fragment) -> bool:
        return self._fragments.get(fragment.chunk) is fragment

    def _wipe(self, fragment: Fragment, on_step: OnDone) -> None:
        """Load the piece index, which says where the tail begins, or else wipe the tail."""

        def on_wiped(error: BlockStoreError | None) -> None:
            fragment.has_clean_tail = error is None
            if error is not None:  # The cache may now show zeros that the disk lacks (invariant 6).
                self._fail(fragment, error)
            on_step(error)

        if fragment.failed is not None:
            on_step(fragment.failed)
        elif fragment.index is None:
            self._reads.load_index(fragment, partial(on_step, None), on_step)
        else:
            try:
                file = self._slots.file(fragment.slot)
            except BlockStoreError as error:
                on_step(error)
                return
            file.submit_wipe(DATA_START + fragment.find_needed_end(), on_wiped)

    def _continue(
        self, fragment: Fragment, remaining: list[Fragment], on_done: OnDone, error: BlockStoreError | None
    ) -> None:
        if error is None or not self._is_present(fragment):
            self._wipe_next(remaining, on_done)
        else:
            on_done(error)
