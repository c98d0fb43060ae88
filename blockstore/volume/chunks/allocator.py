"""Allocation of chunk IDs and placements for one owner in one epoch.

The state is held in memory only.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from blockstore.codec.messages import Placement
from blockstore.errors import QuorumLost
from blockstore.ids import ChunkId, DiskId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.disk_selection import choose_placement, find_strides

AVOID_SECONDS = 5.0
"""How long a disk is avoided after a failed write, provided that there are enough other disks."""


class ChunkAllocator:
    def __init__(
        self,
        volume: VolumeId,
        epoch: int,
        rng: random.Random,
        find_free_bytes: Callable[[], Mapping[DiskId, int]] = dict,
    ) -> None:
        self._find_free_bytes = find_free_bytes
        self._volume = volume
        self._epoch = epoch
        self._rng = rng
        self._n_chunks = 0
        self._used: Counter[DiskId] = Counter()
        self._avoided: dict[DiskId, float] = {}

    def next_chunk(self) -> ChunkId:
        """Return a new chunk ID, which is unique because the epoch belongs to this owner alone."""
        self._n_chunks += 1
        return ChunkId(self._volume, self._epoch, self._n_chunks)

    def avoid(self, disk: DiskId, now: float) -> None:
        """Avoid the disk in new placements for `AVOID_SECONDS`."""
        self._avoided[disk] = now + AVOID_SECONDS

    def avoided(self, now: float) -> frozenset[DiskId]:
        """Return the disks that `choose` skips while there are enough others."""
        return frozenset(disk for disk, until in self._avoided.items() if until > now)

    def choose(
        self,
        policy: Policy,
        groups: Sequence[tuple[DiskId, ...]],
        live: Collection[DiskId],
        preferred: Collection[DiskId],
        now: float,
        avoid: Collection[DiskId] = (),
    ) -> Placement:
        """Return the placement of a new chunk, without avoided disks if possible.

        `avoid` lists unreliable disks and those that a client could not reach. It applies to this call only,
        because one client's report must not keep other clients from healthy disks.
        """
        healthy = frozenset(live).difference(avoid, self.avoided(now))
        members = frozenset[DiskId]().union(*groups)
        strides = find_strides({disk: n for disk, n in self._find_free_bytes().items() if disk in members})
        try:
            return choose_placement(policy, groups, healthy, preferred, self._used, self._rng, strides)
        except QuorumLost:
            return choose_placement(policy, groups, live, preferred, self._used, self._rng, strides)
