"""Cluster-wide classification of slow disks, and its effect on volume ownership.

Each node measures its own disks (`node/disk/latency.py`) and reports the slow ones. One node cannot
distinguish a failing disk from general overload or a shared device. A disk therefore counts as slow only
while at least half of the disks are not, since otherwise avoiding it would gain nothing.

A slow disk is avoided if there are enough others: new and rebuilt chunks go elsewhere, its open chunks are
sealed, and its node neither owns volumes nor leads. Its data is readable and counts in full. Placement groups
do not change, because the disk will either recover or be replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from blockstore.control.health.impairments import evicted_nodes
from blockstore.control.state.views import Views
from blockstore.ids import DiskId, NodeId


def slow_disks(views: Views, live: Collection[NodeId], reported: Iterable[DiskId]) -> frozenset[DiskId]:
    """Return the reported disks on live nodes, or none if they are more than half of all live disks."""
    slow = frozenset(reported)
    if not slow:
        return slow
    live_disks = {disk.disk for disk in views.disks() if disk.node in live}
    slow &= live_disks
    return slow if 2 * len(slow) <= len(live_disks) else frozenset()


def eligible_owners(views: Views, live: frozenset[NodeId], slow: Collection[DiskId]) -> frozenset[NodeId]:
    """Return the live nodes that should own volumes.

    An owner constantly waits for its local disks, so nodes with a slow disk are excluded unless no other node
    is eligible. Evicted nodes are the very last resort.
    """
    if evicted := evicted_nodes(views):
        others = live.difference(evicted)
        if any(node.state == "active" and node.node in others for node in views.nodes()):
            live = others
    if not slow:
        return live
    quick = live.difference(views.node_of_disk(disk) for disk in slow)
    may_own = {node.node for node in views.nodes() if node.state == "active"}
    return quick if quick & may_own else live
