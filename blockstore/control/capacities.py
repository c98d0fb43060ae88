"""Reporting of disk capacities and of restored disks to the control plane.

The capacity of a disk is the space that its fragments use plus its free space. It therefore shrinks and grows
with the usage of other programs, and placement follows it. Each change costs a commit and a rebuild of every
placement group table, so small changes are not reported, not even at startup. This module performs no I/O.

Disks on one file system divide its free space equally, also across nodes, so any sum of capacities counts the
file system once. A node that changes their number adjusts the other nodes' disks in the same transaction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from blockstore.codec.files.control_record import DiskRecord, Transaction
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, disk_key
from blockstore.ids import DiskId, MiB, NodeId, RequestId

CAPACITY_CHECK_SECONDS = 60.0

CHANGED_SHARE = 0.05
"""The fraction of the recorded capacity by which it must change to be reported.

Placement groups barely reflect smaller differences (`weight_of` in `placement/groups.py`).
"""

CHANGED_BYTES_MIN = 16 * MiB
"""The smallest reported change. The capacity of a full disk fluctuates by amounts too small for a chunk."""

CAPACITY_MIN = 1 * MiB
"""The smallest recorded capacity. A disk with none would be in no group, even if it is the only disk."""


class DiskSpace(NamedTuple):
    """The space of a disk, as its node measures it."""

    used: int
    free: int
    """The free bytes of the whole file system."""
    file_system: str = ""
    """Equal for the disks on one file system. Empty if unknown."""


def count_sharing(views: Views, file_systems: Mapping[DiskId, str]) -> dict[DiskId, int]:
    """Return how many disks are on the file system of each of these disks, including the disk itself."""
    counts = Counter(({disk.disk: disk.file_system for disk in views.disks()} | dict(file_systems)).values())
    return {disk: counts[name] if name else 1 for disk, name in file_systems.items()}


def changed_disks(
    views: Views,
    node: NodeId,
    capacities: Mapping[DiskId, DiskSpace],
    put_back: Collection[DiskId] | None = None,
) -> Iterator[DiskRecord]:
    """Yield updated records for the disks whose capacity, file system or restored flag has changed.

    `put_back` lists the disks that were restored from older copies. If it is None, the flags stay unchanged.
    """
    own = views.disks_of(node)
    spaces = {disk.disk: capacities[disk.disk] for disk in own if disk.disk in capacities}
    n_sharing = count_sharing(views, {disk: space.file_system for disk, space in spaces.items()})
    joined = {
        space.file_system: (space.free, n_sharing[disk.disk])
        for disk in own
        if (space := spaces.get(disk.disk)) and space.file_system not in ("", disk.file_system)
    }
    for disk in own:
        capacity, file_system = disk.capacity, disk.file_system
        if (space := spaces.get(disk.disk)) is not None:
            capacity = space.used + space.free // n_sharing[disk.disk]
            file_system = space.file_system
        capacity = max(CAPACITY_MIN, capacity)
        is_large = abs(capacity - disk.capacity) > max(CHANGED_BYTES_MIN, CHANGED_SHARE * disk.capacity)
        is_regrouped = file_system in joined or file_system != disk.file_system
        is_copy = disk.is_copy if put_back is None or disk.missing else disk.disk in put_back
        if disk.capacity <= 0 or is_large or is_regrouped or is_copy != disk.is_copy:
            yield replace(disk, capacity=capacity, is_copy=is_copy, file_system=file_system)
    for file_system, (free, n_now) in joined.items():
        members = [disk for disk in views.disks() if disk.file_system == file_system]
        for disk in members:
            if disk.node != node:
                lost_bytes = free // len(members) - free // n_now
                yield replace(disk, capacity=max(CAPACITY_MIN, disk.capacity - lost_bytes))


def update_capacities(
    views: Views,
    *,
    node: NodeId,
    capacities: Mapping[DiskId, DiskSpace],
    request: RequestId,
    put_back: Collection[DiskId] | None = None,
) -> Transaction | None:
    """Build a transaction that updates the node's disk records. Return None if none needs an update."""
    changed = tuple(changed_disks(views, node, capacities, put_back))
    if not changed:
        return None
    draft = TransactionBuilder(views)
    for record in changed:
        draft.put(disk_key(record.disk), record)
    return draft.finish(request)
