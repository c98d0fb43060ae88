"""Owner affinity: finding the node with the most local replicas of a volume's values.

An owner stores one replica of everything that it writes on a local disk. Reading a local value takes one
round trip, and any other value takes two. After a failover, the new owner has only about two fifths of the
values locally. The volume therefore fails back when the original node returns, without moving any data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable

from blockstore.codec.messages import Placement
from blockstore.ids import DiskId, MiB, NodeId

LEAD_BYTES_MIN = 256 * MiB
"""Minimum lead over the current owner's node. A smaller amount soon fits in the owner's cache."""

LEAD_RATIO_MIN = 1.25


def find_preferred_owner(
    small_values: Iterable[tuple[Placement, int]],
    eligible_disks: Collection[DiskId],
    node_of_disk: Callable[[DiskId], NodeId],
    me: NodeId,
) -> NodeId | None:
    """Return another node that has clearly more small values than this one, or None.

    `small_values` is the result of `ChunkTable.small_value_bytes`. `eligible_disks` lists the disks that are
    responsive and have space for an owner's local replicas.
    """
    disk_bytes: Counter[DiskId] = Counter()
    for placement, n_bytes in small_values:
        for disk in placement.disks:
            disk_bytes[disk] += n_bytes
    local_bytes: Counter[NodeId] = Counter()
    for disk, n_bytes in disk_bytes.items():
        node = node_of_disk(disk)
        if node == me or disk in eligible_disks:
            local_bytes[node] += n_bytes
    if not local_bytes:
        return None
    preferred = max(local_bytes, key=lambda node: (local_bytes[node], node == me, -node))
    if preferred == me or local_bytes[preferred] < max(
        LEAD_RATIO_MIN * local_bytes[me], local_bytes[me] + LEAD_BYTES_MIN
    ):
        return None
    return preferred
