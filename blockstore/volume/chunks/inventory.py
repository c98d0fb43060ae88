"""Comparison of the fragments that disks report with the chunk table.

The module performs no I/O; `maintenance/disk_inventory.py` lists the disks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import msgspec

from blockstore.codec.messages import FragmentState, Placement
from blockstore.ids import ChunkId, DiskId
from blockstore.runtime.loop.slices import Sliced, for_each_slice
from blockstore.volume.chunks.chunk_map import ChunkMap
from blockstore.volume.chunks.entry import JOURNAL, OPEN
from blockstore.volume.chunks.repair import Fragment, RepairPlanner
from blockstore.volume.chunks.table import ChunkTable


class InventoryResult(msgspec.Struct, frozen=True):
    """The result of comparing a disk's fragment list with the chunk table."""

    unexpected: ChunkMap[None]
    """Fragments that the table does not place on the disk. `is_stray` decides whether they can be deleted."""
    to_seal: tuple[tuple[ChunkId, int], ...]
    """Complete fragments that missed their seal, with the sealed length."""
    broken: tuple[ChunkId, ...]
    """Open chunks to seal because the fragment is damaged or, for a journal chunk, missing."""
    missing_open: frozenset[ChunkId]
    """Open chunks without a fragment on the disk.

    The first append failed or has not happened yet, or the disk lost the fragment.
    """
    n_faults: int
    is_complete: bool
    """Whether all expected fragments are present and intact, including those of open chunks."""
    lacks_open_data: bool
    """Whether the disk lacks acknowledged data of an open chunk, which the table cannot record as a fault."""
    recovered: tuple[ChunkId, ...] = ()
    """Open chunks whose fragment the disk's node has recovered at a restart, so it may be too short."""
    awaiting_seal: Mapping[ChunkId, int] = msgspec.field(default_factory=dict[ChunkId, int])
    """The intact length of each fragment that may fall short when its chunk, which was open, is sealed.

    The disk must be listed again once one is sealed at a greater length, which may already have happened.
    The length is 0 for an unsealed fragment whose node has restarted, because it may miss the seal itself.
    """


class DiskInventory:
    """A page-by-page comparison of one disk's fragments with the chunk table.

    Run `prepare` before the first page is requested, and `finish` after the last one has arrived.
    """

    def __init__(self, table: ChunkTable, disk: DiskId, repairs: RepairPlanner, epoch: int) -> None:
        self._table, self._disk, self._repairs, self._epoch = table, disk, repairs, epoch
        self._expected: ChunkMap[int] = ChunkMap()
        """The shard of each sealed chunk that has not been listed yet."""
        self._open: set[ChunkId] = set()
        self._awaiting_seal: dict[ChunkId, int] = {}
        self._n_faults = 0
        self._unexpected: ChunkMap[None] = ChunkMap()
        self._to_seal: list[tuple[ChunkId, int]] = []
        self._broken: list[ChunkId] = []
        self._recovered: list[ChunkId] = []

    def prepare(self) -> Sliced[None]:
        """Note the fragments that the disk must have as of this call."""
        disk = self._disk
        self._open = {chunk for chunk, entry in self._table.open_chunks() if disk in entry.placement.disks}
        self._awaiting_seal = dict.fromkeys(self._open, 0)
        groups = [
            (group.chunks.copy(), group.placement.disks.index(disk))
            for group in self._table.groups.values()
            if disk in group.placement.disks
        ]
        fragments = ((chunk, shard) for chunks, shard in groups for chunk in chunks)
        return for_each_slice(fragments, self._expected.update)

    def on_listed(self, states: Iterable[FragmentState]) -> None:
        """Compare listed fragments with the table, noting strays, faults and missing seals."""
        for state in states:
            chunk = state.chunk
            entry = self._table.find(chunk)
            shard = self._expected.pop(chunk, None)
            # A recovered fragment no longer grows, so the listing cannot be older than a reference.
            is_short = entry is not None and state.is_known is False and state.length < entry.committed
            if not state.damaged and not is_short:
                self._open.discard(chunk)
            # A takeover may have chosen an earlier epoch's length without this member.
            if chunk.epoch == self._epoch and _is_receiving_appends(state):
                self._awaiting_seal.pop(chunk, None)
            elif chunk in self._awaiting_seal and not state.damaged:
                may_miss_seal = state.is_known is False and not state.sealed
                self._awaiting_seal[chunk] = 0 if may_miss_seal else state.length
            if entry is None or self._disk not in entry.placement.disks:
                self._unexpected[chunk] = None
            elif entry.length == OPEN and state.damaged:
                self._broken.append(chunk)
            elif entry.length == OPEN and state.is_known is False and not state.sealed:
                self._recovered.append(chunk)
            elif shard is None or entry.placement.disks[shard] != self._disk:
                continue  # The chunk was open when the listing began, or the fragment arrived since.
            elif state.damaged or state.shard_index != shard or state.length < entry.length:
                # A longer fragment is intact, even if an interrupted takeover has sealed it at that length.
                self._report_fault((chunk, shard))
            else:
                if entry.faulty:
                    self._repairs.on_intact((chunk, shard))
                if not state.sealed:
                    self._to_seal.append((chunk, entry.length))

    def _report_fault(self, fragment: Fragment) -> None:
        self._n_faults += 1
        self._repairs.on_fault(fragment)

    def _report_missing(self, fragments: list[Fragment]) -> None:
        """Report the fragments that still belong on the disk."""
        for chunk, shard in fragments:
            entry = self._table.find(chunk)
            if entry is not None and entry.placement.disks[shard] == self._disk:
                self._report_fault((chunk, shard))

    def finish(self) -> Sliced[InventoryResult]:
        """Report the expected fragments that were not listed as missing, and return the findings."""
        yield from for_each_slice(self._expected.items(), self._report_missing)
        unconfirmed = ((chunk, self._table.find(chunk)) for chunk in self._open)
        still_open = [
            (chunk, entry) for chunk, entry in unconfirmed if entry is not None and entry.length == OPEN
        ]
        lacking = (chunk for chunk, entry in still_open if entry.purpose != JOURNAL)
        # A journal chunk enters the table only after all members have its first batch.
        lost = (chunk for chunk, entry in still_open if entry.purpose == JOURNAL)
        return InventoryResult(
            self._unexpected,
            tuple(self._to_seal),
            tuple(dict.fromkeys((*self._broken, *lost))),
            frozenset(lacking),
            self._n_faults,
            not self._n_faults and not self._open,
            any(entry.purpose == JOURNAL or entry.committed > 0 for _, entry in still_open),
            tuple(self._recovered),
            self._awaiting_seal,
        )


def _is_receiving_appends(state: FragmentState) -> bool:
    """Return True if neither a restart nor damage is known to have cut the fragment off from its writer."""
    return state.is_known is not False and not state.doubtful and not state.damaged


def is_stray(
    chunk: ChunkId, disk: DiskId, epoch: int, table: ChunkTable, needed: Collection[ChunkId]
) -> bool:
    """Return True if an unexpected fragment on the disk can be deleted.

    Such a fragment was moved, or its chunk was dropped while the disk was offline or was sealed empty. Chunks
    of later epochs are left to their owner. `needed` lists the chunks that the control plane, a checkpoint or
    the journal may still refer to.
    """
    if chunk in needed:
        return False
    entry = table.find(chunk)
    if entry is None:
        return chunk.epoch <= epoch  # A chunk enters the table before it has fragments.
    return entry.length != OPEN and disk not in entry.placement.disks


def find_moved_fragments(
    placements: Mapping[ChunkId, Placement], states: Iterable[FragmentState]
) -> tuple[tuple[ChunkId, int, DiskId], ...]:
    """Return chunk, shard and new disk for each fragment that is not at its recorded location.

    A fragment that was found nowhere is omitted, because its node may only be unresponsive.
    """
    disks_by_fragment: dict[Fragment, set[DiskId]] = {}
    for state in states:
        if state.sealed and not state.damaged:
            disks_by_fragment.setdefault((state.chunk, state.shard_index), set()).add(state.disk)
    return tuple(
        (chunk, shard, min(disks_by_fragment[chunk, shard]))
        for chunk, placement in placements.items()
        for shard, disk in enumerate(placement.disks)
        if disk not in disks_by_fragment.get((chunk, shard), {disk})
    )
