"""Growing and trimming fragment files according to `allocation.py`.

An append without space waits here, and later appends queue behind it in order. The next step is allocated in
advance, so waiting is rare. Sealed fragments release their unused space. Files that an earlier release
allocated at full length are trimmed one at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.ids import KiB
from blockstore.node.disk.allocation import LARGE_APPEND_BYTES, LARGE_STEP_BYTES
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.inventory import FragmentInventory
from blockstore.node.disk.slots_driver import SlotFiles
from blockstore.node.disk.workspace_driver import DiskWorkspace

OnRetry = Callable[[], None]
OnRejected = Callable[[BlockStoreError], None]

WORTH_TRIMMING_BYTES = 256 * KiB
"""Files found at startup are trimmed only if that releases more than this."""
UNUSED_SHARE = 8
"""Open fragments grow in small steps while their large ones exceed 1/UNUSED_SHARE of the free space."""


class SpaceAllocator:
    def __init__(
        self, slots: SlotFiles, held: FragmentInventory, fail: Callable[[Fragment, BlockStoreError], None]
    ) -> None:
        """Initialize the allocator, which calls `fail` when a file has become unreliable."""
        self._slots, self._inventory, self._fail = slots, held, fail
        self.workspace = DiskWorkspace(slots, held)
        self._growing: dict[Fragment, deque[tuple[OnRetry, OnRejected]]] = {}
        """The fragments that are growing, with the appends that wait for each."""
        self._ahead = set[Fragment]()  # those that have grown by a large step and may still be open
        self._to_shrink: deque[Fragment] = deque()

    def must_wait(self, fragment: Fragment, offset: int, n: int) -> bool:
        """Return True if an append must wait for space or queue behind other waiting appends."""
        return (offset >= fragment.length and bool(self._growing.get(fragment))) or fragment.needs_allocation(
            offset, n
        )

    def is_growing(self, fragment: Fragment) -> bool:
        return fragment in self._growing

    def wait(self, fragment: Fragment, n: int, retry: OnRetry, reject: OnRejected) -> None:
        """Call `retry` once there may be space for `n` more bytes, or `reject` if the disk is full."""
        waiting = self._growing.get(fragment)
        if waiting is None:
            self._grow(fragment, n, [(retry, reject)])
        else:
            waiting.append((retry, reject))

    def preallocate(self, fragment: Fragment, n: int) -> None:
        """Allocate the next step in advance, if one is due after an append of `n` bytes."""
        if (
            fragment not in self._growing
            and fragment.next_allocation(n, is_appended=True) != fragment.allocation
            and not self.workspace.is_short
            and not self._is_overcommitted(n)
        ):
            self._grow(fragment, n, [])

    def _is_overcommitted(self, n_appended: int) -> bool:
        """Return True if the large steps of many concurrent writers could fill the disk."""
        if n_appended < LARGE_APPEND_BYTES:
            return False
        by_chunk = self._inventory.by_chunk
        self._ahead = {
            other for other in self._ahead if not other.sealed and by_chunk.get(other.chunk) is other
        }
        return (len(self._ahead) - 1) * LARGE_STEP_BYTES * UNUSED_SHARE > self._slots.free_bytes()

    def _grow(self, fragment: Fragment, n: int, waiting: list[tuple[OnRetry, OnRejected]]) -> None:
        """Start allocating more file space for a fragment while its appends wait."""
        is_tight = bool(waiting) and (
            self.workspace.is_short or self._slots.is_almost_full(n) or self._is_overcommitted(n)
        )
        if n >= LARGE_APPEND_BYTES and not is_tight:
            self._ahead.add(fragment)
        larger = fragment.next_allocation(n, is_appended=not waiting, is_tight=is_tight)
        ranges = larger.ranges_beyond(fragment.allocation)
        n_bytes = sum(end - start for start, end in ranges)
        self._growing[fragment] = deque(waiting)
        if (refusal := self.workspace.find_refusal(fragment, n_bytes)) is not None:
            self._end(fragment, refusal)
            return
        if not self._slots.begin_growing(n_bytes, fragment.vital):
            self._end(fragment, NoSpace(self._slots.path(fragment.slot)))
            return

        def grown(error: BlockStoreError | None) -> None:
            """Record the larger allocation or handle the failure, then release the waiting appends."""
            self._slots.end_growing(n_bytes)
            if error is None:
                fragment.allocation = larger
                promised_bytes = self._slots.count_promised_bytes(fragment)
                self._inventory.take(fragment, file.allocated_bytes() + promised_bytes)
            elif isinstance(error, NoSpace):
                # The allocation may have partly succeeded, and the ranges hold no data yet.
                file.submit_trim(ranges, partial(self._end, fragment, error))
                return
            else:
                self._fail(fragment, error)
            self._end(fragment, error)

        try:
            file = self._slots.file(fragment.slot)
        except BlockStoreError as error:
            self._slots.end_growing(n_bytes)
            self._end(fragment, error)
        else:
            is_sparse = not self._slots.is_preallocated(fragment.slot)
            file.submit_allocate([(end, end) for _, end in ranges] if is_sparse else ranges, grown)

    def _end(self, fragment: Fragment, error: BlockStoreError | None) -> None:
        """Retry or reject the waiting appends.

        If the first must wait again, the others queue behind it.
        """
        for retry, reject in self._growing.pop(fragment):
            if error is None:
                retry()
            else:
                reject(error)

    # --- releasing space

    def trim(self, fragment: Fragment, on_done: Callable[[], None] = lambda: None) -> None:
        """Release the unused space of a durably sealed fragment."""
        if self._slots.retains_allocation(fragment.header):
            on_done()
            return
        try:
            file = self._slots.file(fragment.slot)
        except BlockStoreError:  # out of file descriptors; the next start trims it
            on_done()
            return

        def trimmed() -> None:
            self._inventory.take(fragment, file.allocated_bytes())
            on_done()

        file.submit_trim(fragment.unneeded(), trimmed)

    @property
    def has_room_to_rebuild(self) -> bool:
        """True if a fragment of any size fits without making the disk full."""
        return self._slots.has_room_to_rebuild and self.workspace.has_headroom(CHUNK_BYTES_MAX)

    def release_if_deleted(self, fragment: Fragment) -> bool:
        """Release the space of a sealed fragment whose open file was unlinked, and return True if so."""
        if not fragment.sealed or fragment.is_busy or not self._slots.close_if_deleted(fragment.slot):
            return False
        self._inventory.take(fragment, 0)
        return True

    def shrink(self, fragments: Iterable[Fragment]) -> None:
        """Trim the sealed fragments that occupy much more space than their content needs."""
        self._to_shrink.extend(
            fragment
            for fragment in fragments
            if fragment.sealed
            and fragment.allocated_bytes > fragment.length + fragment.records_bytes + WORTH_TRIMMING_BYTES
        )
        self._shrink_next()

    def _shrink_next(self) -> None:
        """Trim the next queued fragment that still exists, then continue with the queue."""
        while self._to_shrink:
            fragment = self._to_shrink.popleft()
            if self._inventory.by_chunk.get(fragment.chunk) is fragment:
                self.trim(fragment, self._shrink_next)
                return
