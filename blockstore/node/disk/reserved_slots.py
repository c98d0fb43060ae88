"""Reserved slots, which let a store delete data on a disk that other programs have filled.

This module is pure. Another program can take free space at any time, even space that is released only
briefly. But a delete is a journal record, and a journal chunk becomes garbage only after a checkpoint.
`N_RESERVED` slots are therefore fully preallocated. Only small journal and checkpoint chunks get one, and
only when the disk has no other space. They are written in place, are not trimmed when sealed, and return to
the reserve when deleted.

The demand is bounded. Between two checkpoints, the journal of a full store grows by `FULL_JOURNAL_BYTES`,
about 150 bytes per delete, and clients are throttled before it reaches `FULL_JOURNAL_BYTES_MAX`
(`volume/maintenance/tasks.py`). A checkpoint writes a run of the changed keys and the volume's chunk table,
which makes the earlier journal and the previous table garbage. Runs are merged, so they occupy few chunks. A
volume thus uses about three slots, however long it keeps deleting. About 100 bytes per key accumulate until a
data chunk becomes garbage and frees 64 MiB.

No header marks a slot as reserved; only its allocated space does. An earlier release sees an ordinary free
slot and trims it.

    State          On disk                           After a crash
    being created  `….new`, or a blank header        removed, and recreated when there is space
    reserved       free header, fully allocated      reserved
    in use         open or sealed header             ordinary fragment; allocation checked when freed
    just freed     free header, perhaps less space   fully allocated if possible, else an ordinary slot
    surplus        removed, or still present         removed again
"""

from __future__ import annotations

from blockstore.codec.files.fragment_file import DATA_START, LOG_START, FragmentHeader
from blockstore.config import RESERVE_CHUNK_BYTES, RESERVE_JOURNAL_BYTES, RESERVE_RUN_BYTES
from blockstore.ids import KiB, MiB
from blockstore.node.disk.allocation import FragmentAllocation
from blockstore.runtime.interfaces import Range

N_RESERVED = 12
"""Enough for about four volumes that delete concurrently, 14 MiB in total. Further volumes wait."""

RESERVED_ALLOCATION = FragmentAllocation(128 * KiB, 1 * MiB + 64 * KiB)
"""Enough for the largest journal batch, or for 4,000 individual deletes."""

RESERVED_RANGES: tuple[Range, ...] = (
    (0, LOG_START + RESERVED_ALLOCATION.log),
    (DATA_START, DATA_START + RESERVED_ALLOCATION.data),
)
RESERVED_SLOT_BYTES = sum(end - start for start, end in RESERVED_RANGES)

N_FOR_CHECKPOINTS = 4
"""The reserved slots that journals may not use, because only a checkpoint releases space."""


def has_original_reservation(header: FragmentHeader, allocated_bytes: int) -> bool:
    """Return True if a free slot was created with `RESERVED_RANGES` and has never held a fragment.

    Allocating its space again would only dirty the inode. A former fragment may have the same amount of space
    in other ranges.
    """
    return header.tenancy == 0 and allocated_bytes == RESERVED_SLOT_BYTES


class ReservedSlots:
    def __init__(self) -> None:
        self._free: list[FragmentHeader] = []
        self._in_use: set[int] = set()
        self.n_allocating = 0
        """The number of freed slots whose space is being allocated for the reserve."""

    @property
    def n_missing(self) -> int:
        """The number of reserved slots to create once there is space."""
        return max(0, N_RESERVED - len(self._free) - self.n_allocating)

    def should_reserve(self, slot_bytes: int) -> bool:
        """Return True if a free slot of this size should join the reserve."""
        return slot_bytes == RESERVE_CHUNK_BYTES and self.n_missing > 0

    def put(self, header: FragmentHeader) -> None:
        """Add a free, fully allocated slot to the reserve."""
        self._in_use.discard(header.slot)
        self._free.append(header)

    def take(self, capacity: int) -> FragmentHeader | None:
        """Take a slot for a vital fragment of the given capacity, or return None."""
        n_left = {RESERVE_JOURNAL_BYTES: N_FOR_CHECKPOINTS, RESERVE_RUN_BYTES: 0}.get(capacity, N_RESERVED)
        if len(self._free) <= n_left:
            return None
        header = self._free.pop()
        self._in_use.add(header.slot)
        return header

    def is_in_use(self, slot: int) -> bool:
        """Return True if the slot came from the reserve, so it starts with `RESERVED_ALLOCATION`."""
        return slot in self._in_use

    def forget(self, slot: int) -> None:
        """Stop treating the slot as reserved."""
        self._in_use.discard(slot)
