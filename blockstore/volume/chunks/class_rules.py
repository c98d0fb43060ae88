"""The disk class on which each chunk of a volume belongs.

The module performs no I/O. The journal and the index belong on the disks without a class, and all other
chunks on the class of the volume's policy. A fragment elsewhere is *misplaced*, and repair moves it like a
fragment on a draining disk. A chunk whose layout differs from the policy's is never misplaced: packing
rewrites it, so moving it first would copy it twice.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from blockstore.codec.messages import Placement
from blockstore.ids import ChunkId, DiskId
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology
from blockstore.volume.chunks.entry import JOURNAL, ChunkEntry, layouts_of
from blockstore.volume.chunks.table import ChunkTable


class ClassRules(msgspec.Struct, frozen=True):
    """A volume's policy and the class of every disk."""

    policy: Policy
    classes: Mapping[DiskId, str]

    @classmethod
    def of(cls, policy: Policy, topology: Topology) -> ClassRules | None:
        """Return the rules, or None if neither the policy nor any disk has a class."""
        if not policy.disk_class and not any(disk.disk_class for disk in topology.disks):
            return None
        return cls(policy, {disk.disk: disk.disk_class for disk in topology.disks})

    def misplaced(self, placement: Placement, is_metadata: bool) -> tuple[int, ...]:
        """Return the shards that must move to another class."""
        if not self._has_current_layout(placement, is_metadata):
            return ()
        preferred = self._preferred_class(is_metadata)
        return tuple(
            shard
            for shard, disk in enumerate(placement.disks)
            if self.classes.get(disk, preferred) != preferred
        )

    def target_classes(self, entry: ChunkEntry, *, is_optional: bool) -> tuple[str, ...]:
        """Return the classes that may receive a fragment of the chunk, the preferred one first.

        A fragment that is lost or draining may also join the chunk's other fragments, so that an unfinished
        conversion does not block repair. It never goes to a class that the chunk neither uses nor belongs on.
        `is_optional` means that the fragment is safe where it is.
        """
        preferred = self._preferred_class(entry.is_metadata)
        current = sorted({self.classes[disk] for disk in entry.placement.disks if disk in self.classes})
        if not self._has_current_layout(entry.placement, entry.is_metadata):
            return tuple(dict.fromkeys((*current, preferred)))
        return (preferred,) if is_optional else tuple(dict.fromkeys((preferred, *current)))

    def misplaced_bytes(self, table: ChunkTable) -> int:
        """Return the bytes, without redundancy, that still have to move to another class."""
        sealed = ((group.placement, group.is_metadata, group.length_bytes) for group in table.groups.values())
        opened = ((entry.placement, entry.is_metadata, entry.committed) for _, entry in table.open_chunks())
        n_bytes = 0
        for placement, is_metadata, length in (*sealed, *opened):
            moving_bytes = length * len(self.misplaced(placement, is_metadata))
            n_bytes += -(-moving_bytes * placement.k // len(placement.disks))
        return n_bytes

    def _preferred_class(self, is_metadata: bool) -> str:
        return "" if is_metadata else self.policy.disk_class

    def _has_current_layout(self, placement: Placement, is_metadata: bool) -> bool:
        return (placement.k, placement.m, is_metadata) in layouts_of(self.policy)


def holds_inherited_values(policy: Policy, epoch: int, chunk: ChunkId, entry: ChunkEntry) -> bool:
    """Return True for a journal chunk of an earlier epoch with values that belong on the policy's class.

    A change of policy starts an epoch. Packing empties these chunks however few values they hold.
    """
    return (
        bool(policy.disk_class) and entry.purpose == JOURNAL and chunk.epoch < epoch and entry.live_bytes > 0
    )


def count_unconverted_bytes(table: ChunkTable, policy: Policy, epoch: int, topology: Topology) -> int:
    """Return the bytes that are not yet stored as the policy says. `set-policy` waits until none are left."""
    n_bytes = table.bytes_under_other_policy(policy)
    if (rules := ClassRules.of(policy, topology)) is not None:
        n_bytes += rules.misplaced_bytes(table)
    if policy.disk_class:
        n_bytes += sum(
            entry.distinct_bytes
            for chunk, entry in table.journals_with_values()
            if entry.matches_policy(policy) and holds_inherited_values(policy, epoch, chunk, entry)
        )
    return n_bytes
