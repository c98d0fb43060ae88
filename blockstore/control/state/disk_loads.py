"""The usage of the disks that take part in rebalancing, as owners and the status both see it."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId
from blockstore.placement.balance import DiskLoad, pool_file_systems


def build_disk_loads(
    views: Views, used: Mapping[DiskId, int], full: Collection[DiskId], unhealthy: Collection[DiskId]
) -> dict[DiskId, DiskLoad]:
    """Return the loads of the active, healthy disks, including the full ones.

    `used` is the usage that the live nodes report. A disk without a report is left out, because it would
    appear to be empty.
    """
    loads = {
        disk.disk: DiskLoad(disk, used[disk.disk], disk.disk in full)
        for disk in topology_of(views).disks
        if disk.takes_data and disk.disk in used and disk.disk not in unhealthy
    }
    return pool_file_systems(loads, {disk.disk: disk.file_system for disk in views.disks()})
