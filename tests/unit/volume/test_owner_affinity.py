"""Owner affinity: prefer a node that stores clearly more of the volume's small values."""

from __future__ import annotations

from copy import copy

from blockstore.codec.messages import Placement
from blockstore.ids import ChunkId, DiskId, GiB, NodeId, SessionId, VolumeId
from blockstore.volume.chunks.table import DATA, JOURNAL, PACKED, ChunkEntry, ChunkTable
from blockstore.volume.maintenance.owner_affinity import find_preferred_owner

ALL = frozenset(map(DiskId, range(1, 7)))


def entry(*disks: int, gigabytes: float = 1, k: int = 1, purpose: str = JOURNAL) -> ChunkEntry:
    placement = Placement(k, len(disks) - k, tuple(map(DiskId, disks)))
    return ChunkEntry(placement, GiB, purpose, SessionId(1), live_bytes=round(gigabytes * GiB))


def preferred_owner(*entries: ChunkEntry, me: int, keeping: frozenset[DiskId] = ALL) -> int | None:
    table = ChunkTable()
    for number, chunk_entry in enumerate(map(copy, entries)):
        table.open_chunk(ChunkId(VolumeId(1), 1, number), chunk_entry)
        if number % 2:
            table.seal(ChunkId(VolumeId(1), 1, number), GiB)
    return find_preferred_owner(table.small_value_bytes(), keeping, lambda disk: NodeId(disk), NodeId(me))


def test_node_with_all_replicas_is_preferred() -> None:
    written_by_one = [entry(1, 2, 3), entry(1, 4, 5), entry(1, 2, 4)]
    assert preferred_owner(*written_by_one, me=2) == 1
    assert preferred_owner(*written_by_one, me=1) is None
    assert preferred_owner(me=1) is None


def test_small_advantage_does_not_move_ownership() -> None:
    assert preferred_owner(entry(1, 2, 3, gigabytes=9), entry(1, 4, 5), me=2) is None
    assert preferred_owner(entry(1, 3, gigabytes=0.1), me=2) is None


def test_offline_or_full_node_is_not_preferred() -> None:
    assert preferred_owner(entry(1, 3), entry(1, 4), entry(2, 5), me=2, keeping=ALL - {1}) is None
    assert preferred_owner(entry(1, 3), entry(1, 4), me=1, keeping=ALL - {1}) is None, "its own copies count"


def test_values_not_served_by_owner_are_ignored() -> None:
    assert preferred_owner(entry(1, 3, purpose=DATA), entry(1, 2, 3, 4, 5, 6, k=4), me=2) is None


def test_only_live_replicated_packed_data_counts() -> None:
    assert preferred_owner(entry(1, 3, purpose=PACKED), entry(2, 4, gigabytes=0.1), me=2) == 1
    assert preferred_owner(entry(1, 3, 5, purpose=PACKED, k=2), entry(2, 4, gigabytes=0.1), me=2) is None
    assert (
        preferred_owner(entry(1, 3, gigabytes=-5), entry(1, 3, gigabytes=1), entry(2, 4, gigabytes=0.1), me=2)
        == 1
    )
