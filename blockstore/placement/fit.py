"""Whether data fits on disks. Every check before a drain, move, rebuild or copy counts with these functions.

Garbage is no obstacle, because a disk that runs short has it reclaimed (docs/design/space.md). Bytes that no
owner has reported as garbage count as live, so a missing report can only cause a refusal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from blockstore.codec.messages import DiskUsage, OwnedSpace, Status
from blockstore.ids import DiskId
from blockstore.placement.reserves import unusable_bytes


def count_live_bytes(
    used: Iterable[tuple[DiskId, int]], estimates: Iterable[OwnedSpace | DiskUsage]
) -> dict[DiskId, int]:
    """Return the used bytes of each disk that reclaiming cannot free, including snapshots and indexes."""
    garbage = Counter[DiskId]()
    for estimate in estimates:
        garbage[estimate.disk] += estimate.reclaimable_bytes
    return {disk: max(0, n_bytes - garbage[disk]) for disk, n_bytes in used}


def find_live_bytes(status: Status) -> dict[DiskId, int]:
    """Return `count_live_bytes` for all disks of a status."""
    used = ((disk, n_bytes) for node in status.nodes for disk, _, n_bytes, _ in node.disks)
    return count_live_bytes(used, status.space)


def count_fitting_bytes(capacity: int, live_bytes: int, share_max: float = 1.0) -> int:
    """Return how much more data a disk takes without exceeding `share_max` or using its reserves."""
    return max(0, min(int(share_max * capacity), capacity - unusable_bytes(capacity)) - live_bytes)
