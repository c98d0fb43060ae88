"""The placement groups from which an owner chooses the disks of a new chunk.

These are normally the policy's table. A table of groups that are even over few machines can fail entirely
with one machine: on three machines, every group of `ec(4,2)` is left with four members, and a write set needs
five (invariant 1). The policy only asks for distinct nodes, so the owner then uses groups that are even over
the remaining nodes. Repair spreads those chunks again when the machine is back (`placement/spread.py`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache

from blockstore.codec.files.control_record import PolicyRecord
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId
from blockstore.placement.groups import Group, groups
from blockstore.placement.policy import Policy
from blockstore.placement.spread import spreads_over_machines
from blockstore.placement.topology import Topology
from blockstore.volume.chunks.disk_selection import NO_DISK, can_place_chunk

INTERIM_GROUPS_PER_DISK = 2
"""Enough to use every disk. Each owner node computes these groups on its event loop."""


def groups_for_new_chunk(views: Views, policy: Policy, usable: Collection[DiskId]) -> Sequence[Group]:
    """Return the policy's table, or interim groups if only those have a write set on `usable` disks."""
    table = views.policy(policy.text)
    if table is None:
        return ()
    topology = topology_of(views).of_class(policy.disk_class)
    if topology is not topology_of(views):
        table = _without_other_classes(table, topology)
    if can_place_chunk(policy, table.groups, usable) or not spreads_over_machines(policy, topology):
        return table.groups
    remaining = Topology(disk for disk in topology.disks if disk.disk in usable)
    return _interim_groups(remaining, policy) or table.groups


def _without_other_classes(table: PolicyRecord, topology: Topology) -> PolicyRecord:
    """Leave holes for the disks outside `topology`. A table lists a relabeled disk until it is rebuilt."""
    members = {disk.disk for disk in topology.disks}
    if all(map(members.issuperset, table.groups)):
        return table
    masked = tuple(tuple(disk if disk in members else NO_DISK for disk in group) for group in table.groups)
    return PolicyRecord(table.text, masked, table.topology)


def can_open_chunk(views: Views, policy: Policy, usable: Collection[DiskId]) -> bool:
    """Return True if the `usable` disks contain a write set for the policy."""
    return can_place_chunk(policy, groups_for_new_chunk(views, policy, usable), usable)


@lru_cache(maxsize=16)
def _interim_groups(remaining: Topology, policy: Policy) -> tuple[Group, ...]:
    """Return even groups, with holes if there are too few nodes, or none if no write set is possible."""
    n_members = min(policy.n, len(remaining.domains("node")))
    if n_members < policy.min_write:
        return ()
    narrowed = Policy(policy.k, n_members - policy.k, disk_class=policy.disk_class)
    holes = (NO_DISK,) * (policy.n - n_members)
    n_groups = INTERIM_GROUPS_PER_DISK * len(remaining.disks)
    return tuple(group + holes for group in groups(remaining, narrowed, n_groups))
