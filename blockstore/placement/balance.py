"""The rules of rebalancing: when disk usage is uneven, and which moves are allowed.

Usage becomes uneven when disks are added, volumes are deleted, or a large volume fills its owner's disk.

Every allowed move lowers the sum of used² / capacity over all disks, so rebalancing ends and never reverses a
move unless the usage changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from blockstore import config
from blockstore.ids import DiskId
from blockstore.placement.policy import Domain
from blockstore.placement.topology import TopologyDisk

SPREAD_MAX = 0.04
"""The tolerated difference in utilization between the fullest and the emptiest disk."""

LOCAL_REPLICA_UTILIZATION_MAX = 0.3
"""The utilization up to which an owner's disk keeps a local replica of all owned data.

This applies even if other nodes are emptier, because a read without a local replica costs another round trip.
"""

_DOMAINS: tuple[Domain, ...] = ("node", "machine", "zone")


@dataclass(frozen=True, slots=True)
class DiskLoad:
    """The usage of a disk that takes part in rebalancing."""

    disk_info: TopologyDisk
    used: int
    is_full: bool = False
    """A full disk gives fragments away, but receives none."""

    @property
    def utilization(self) -> float:
        return self.used / self.disk_info.capacity

    def excess(self, utilization: float) -> float:
        """Return the bytes by which the disk is above `utilization`. They are negative if it is below."""
        return self.used - utilization * self.disk_info.capacity


def pool_file_systems(
    loads: Mapping[DiskId, DiskLoad], file_systems: Mapping[DiskId, str]
) -> dict[DiskId, DiskLoad]:
    """Give each disk the utilization of its file system, because a move within one frees no space."""
    used, capacity = Counter[str](), Counter[str]()
    for disk, load in loads.items():
        used[file_systems[disk]] += load.used
        capacity[file_systems[disk]] += load.disk_info.capacity
    return {
        disk: replace(load, used=used[name] * load.disk_info.capacity // capacity[name])
        if (name := file_systems[disk])
        else load
        for disk, load in loads.items()
    }


def mean_utilization(loads: Collection[DiskLoad]) -> float:
    """Return the utilization that the disks would have if they were equally full."""
    return sum(load.used for load in loads) / sum(load.disk_info.capacity for load in loads)


def is_uneven(loads: Iterable[DiskLoad]) -> bool:
    """Return True if the utilization of the disks differs enough for rebalancing."""
    shares = [load.utilization for load in loads]
    return bool(shares) and max(shares) - min(shares) > SPREAD_MAX


def evens_out(source: DiskLoad, target: DiskLoad, n_bytes: int) -> bool:
    """Return True if the target has space for a fragment, and the move brings the two disks clearly closer.

    The margin allows for a fragment that occupies more than its length, and for outdated usage.
    """
    if target.is_full or target.disk_info.capacity - target.used - n_bytes < config.DISK_RESERVE_BYTES_MIN:
        return False
    step = n_bytes / source.disk_info.capacity + n_bytes / target.disk_info.capacity
    return source.utilization - target.utilization > (step + SPREAD_MAX) / 2


def keeps_spread(source: TopologyDisk, target: TopologyDisk, others: Collection[TopologyDisk]) -> bool:
    """Return True if a move leaves a chunk spread as widely over nodes, machines and zones as before.

    `others` hold the chunk's other fragments. The rule covers every kind of domain, whatever the policy.
    """
    for domain in _DOMAINS:
        units = [disk.unit(domain) for disk in others]
        if units.count(target.unit(domain)) > units.count(source.unit(domain)):
            return False
    return True


def local_replica_disks(own_disks: Iterable[DiskId], loads: Mapping[DiskId, DiskLoad]) -> frozenset[DiskId]:
    """Return the owner's disks whose replicas stay on their node, however empty other nodes are."""
    return frozenset(
        disk
        for disk in own_disks
        if (load := loads.get(disk))
        and not load.is_full
        and load.utilization <= LOCAL_REPLICA_UTILIZATION_MAX
    )
