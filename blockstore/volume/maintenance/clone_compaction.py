"""Reclaiming a volume's garbage before a clone's anchor retains it.

The work consists of ordinary seals, moves and drops. If it fails, the clone is created anyway, because it may
be a rescue. See docs/design/volume.md.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping

from blockstore.codec.messages import Placement
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError, Busy
from blockstore.ids import ChunkId, DiskId
from blockstore.placement.reserves import BUCKET_USABLE_SHARE, DEVICE_USABLE_SHARE
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.chunks.flatten_admission import DiskHeadroom
from blockstore.volume.chunks.victims import ReclaimStep, Victim
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.packing import ROUND_BYTES_MAX
from blockstore.volume.maintenance.packing_driver import ValuePacker
from blockstore.volume.maintenance.reclaiming import SHORTLIST_CHUNKS, VolumeReclaimer
from blockstore.volume.maintenance.tasks import VolumeMaintenance

log = logging.getLogger("blockstore.volume")

FROZEN_SHARE_MIN = 1 / 128
"""The fraction of a disk that a clone may always freeze."""
ROUNDS_MAX = 3
"""A later round empties the chunks that an earlier one has sealed, or that writers have overwritten since."""


def find_frozen_limit(disk: DiskHeadroom, usable_share: float) -> float:
    """Return the garbage that a clone may freeze on a disk: half of what remains of the usable share."""
    remaining = usable_share * disk.capacity - (disk.capacity - disk.free)
    return max(FROZEN_SHARE_MIN * disk.capacity, remaining / 2)


class CloneCompactor:
    def __init__(
        self,
        context: OwnerContext,
        maintenance: VolumeMaintenance,
        reclaimer: VolumeReclaimer,
        new_packer: Callable[[], ValuePacker],
    ) -> None:
        """Create the compactor. The packer of `new_packer` must wait for space like a client."""
        self._context, self._maintenance, self._reclaimer = context, maintenance, reclaimer
        self._state, self._table = context.state, context.state.chunks
        self._new_packer = new_packer
        self._packer: ValuePacker | None = None

    @property
    def moved_at(self) -> float:
        """When a scan, a read or a write last advanced."""
        return max(self._maintenance.advanced_at, self._packer.moved_at if self._packer else 0.0)

    def _find_limits(self) -> dict[DiskId, float]:
        share = BUCKET_USABLE_SHARE if self._context.record.kind == "bucket" else DEVICE_USABLE_SHARE
        own = {disk for placement in self._table.in_use for disk in placement.disks}
        headroom = self._context.services.headroom_by_disk().items()
        return {
            disk: find_frozen_limit(space, share)
            for disk, space in headroom
            if disk in own and space.capacity
        }

    def _find_least_limits(self) -> dict[DiskId, float]:
        headroom = self._context.services.headroom_by_disk().items()
        return {disk: FROZEN_SHARE_MIN * space.capacity for disk, space in headroom if space.capacity}

    async def compact(self) -> None:
        """Empty the chunks with garbage, if a clone would otherwise freeze too much of it."""
        limits, state = self._find_limits(), self._state
        stored_bytes = self._table.totals()["stored_bytes"]
        stored_bytes += sum(entry.data_bytes for _, entry in self._table.open_chunks())
        if state.map.usage.is_known and not self._table.foreign:
            stored_bytes -= min(
                state.map.usage.n_bytes, self._table.count_live_bytes() - self._table.count_doubtful_bytes()
            )
        if all(stored_bytes <= limit for limit in limits.values()):
            return
        try:
            await self._maintenance.clean_up_once()
            await self._maintenance.repeats.survey()
            for _ in range(ROUNDS_MAX):
                victims = await self._find_victims()
                if not _exceeds(_sum_gains(victims), limits):
                    return
                await self._empty(sorted(victim for each in victims.values() for victim in each))
                limits = self._find_least_limits()
        except BlockStoreError as error:
            log.warning("clone_compaction_failed volume=%d why=%s", state.volume, error)

    async def seal_retained(self) -> None:
        """Seal the open chunks after an anchor, unless they have little room for later writes."""
        chunks, unwritten = self._table.open_chunks(), Counter[Placement]()
        for _, entry in chunks:
            unwritten[entry.placement] += entry.capacity - entry.committed
        if _exceeds(unwritten, self._find_least_limits()):
            try:
                await self._reclaimer.unpin(tuple(chunk for chunk, _ in chunks))
            except BlockStoreError as error:
                log.warning("clone_compaction_failed volume=%d why=%s", self._state.volume, error)

    async def _find_victims(self) -> dict[Placement, list[Victim]]:
        victims: dict[Placement, list[Victim]] = {}

        def add(chunks: list[ChunkId]) -> None:
            for source, more in self._reclaimer.find_victims(chunks, with_anchored=False).items():
                victims.setdefault(source, []).extend(more)

        await run_sliced(for_each_slice(self._table.walk(), add))
        return victims

    async def _empty(self, victims: list[Victim]) -> None:
        """Empty the victims in order, and delete them in batches."""
        if pinned := tuple(victim.chunk for victim in victims if victim.step is ReclaimStep.UNPIN):
            await self._reclaimer.unpin(pinned)
        await self._maintenance.release_dead_chunks()
        packer = self._packer = self._packer or self._new_packer()
        remaining = [victim for victim in reversed(victims) if victim.step is ReclaimStep.MOVE]
        while remaining:
            batch = list[ChunkId]()
            n_bytes = CHUNK_BYTES_MAX // 4 if self._context.is_space_short() else ROUND_BYTES_MAX
            while remaining and n_bytes > 0:
                n_bytes -= remaining[-1].written_bytes * self._context.policy.k
                batch.append(remaining.pop().chunk)
            await self._move(packer, batch, [victim.chunk for victim in remaining[-SHORTLIST_CHUNKS:][::-1]])
            await self._maintenance.release_dead_chunks()

    async def _move(self, packer: ValuePacker, batch: list[ChunkId], upcoming: list[ChunkId]) -> None:
        """Empty the chunks. `Busy` means that other passes are making space."""
        while packer.has_live_bytes(batch):
            try:
                await packer.empty(frozenset(batch), upcoming)
            except Busy:
                if self._context.is_space_short():
                    continue
                raise
            return


def _sum_gains(victims: Mapping[Placement, list[Victim]]) -> dict[Placement, int]:
    return {
        source: sum(max(0, victim.freed_bytes - victim.written_bytes) for victim in each)
        for source, each in victims.items()
    }


def _exceeds(bytes_per_fragment: Mapping[Placement, int], limits: Mapping[DiskId, float]) -> bool:
    by_disk = Counter[DiskId]()
    for placement, n_bytes in bytes_per_fragment.items():
        by_disk.update(dict.fromkeys(placement.disks, n_bytes))
    return any(by_disk[disk] > limit for disk, limit in limits.items())
