"""Fault tolerance reports as a volume's chunks and disks change."""

from __future__ import annotations

import random

from blockstore.codec.messages import FaultTolerance, Placement
from blockstore.ids import ChunkId, DiskId, NodeId, SessionId, VolumeId
from blockstore.placement.fault_tolerance import DiskLocations
from blockstore.volume.chunks.fault_tolerance import ChunkHealth, FaultToleranceCache
from blockstore.volume.chunks.table import DATA, ChunkEntry
from tests.unit.volume.test_repair import chunk, table

VOLUME, BASE = VolumeId(1), VolumeId(2)


def make_placement(*disks: int) -> Placement:
    return Placement(1, len(disks) - 1, tuple(map(DiskId, disks)))


def where(n_nodes: int = 4) -> DiskLocations:
    """Each node has the disk of its number."""
    numbers = range(1, n_nodes + 1)
    return DiskLocations(
        {DiskId(number): NodeId(number) for number in numbers}, {NodeId(number): () for number in numbers}
    )


def report_tolerance(cache: FaultToleranceCache, holdings: ChunkHealth) -> FaultTolerance:
    [(volumes, tolerance)] = cache.group_volumes(where(), [(VOLUME, holdings)])
    assert volumes == (VOLUME,)
    return tolerance


def test_least_redundant_chunk_determines_tolerance() -> None:
    tolerance = report_tolerance(
        FaultToleranceCache(), ChunkHealth(table(c1=(1, 2, 3), c2=(1, 4), o3=(2,)), frozenset())
    )
    assert (tolerance.nodes, tolerance.needed, tolerance.only_on) == (0, (2,), (2,))
    assert (
        report_tolerance(
            FaultToleranceCache(), ChunkHealth(table(c1=(1, 2, 3), c2=(1, 4)), frozenset())
        ).nodes
        == 1
    )


def test_damaged_fragment_lowers_tolerance_until_rebuilt() -> None:
    cache, chunks = FaultToleranceCache(), table(c1=(1, 2, 3), c2=(1, 2, 3))
    assert report_tolerance(cache, ChunkHealth(chunks, frozenset())).nodes == 2
    chunks.set_faulty(chunk(1), 0, is_faulty=True)
    assert report_tolerance(cache, ChunkHealth(chunks, frozenset())).nodes == 1
    chunks.set_faulty(chunk(1), 0, is_faulty=False)
    assert report_tolerance(cache, ChunkHealth(chunks, frozenset())).nodes == 2


def test_unexamined_damage_may_affect_every_chunk() -> None:
    tolerance = report_tolerance(
        FaultToleranceCache(), ChunkHealth(table(c1=(1, 2), c2=(3, 4)), frozenset({DiskId(1)}))
    )
    assert (tolerance.nodes, tolerance.is_lost) == (0, False)


def test_unverified_disks_are_neither_relied_on_nor_lost() -> None:
    cache, chunks = FaultToleranceCache(), table(c1=(1, 2, 3))
    for disks, margin, needed in [((1, 2, 3), 0, (1, 2, 3)), ((1, 2), 0, (3,)), ((1,), 1, ()), ((4,), 2, ())]:
        health = ChunkHealth(chunks, frozenset(), unverified=frozenset(map(DiskId, disks)))
        tolerance = report_tolerance(cache, health)
        assert (tolerance.nodes, tolerance.needed, tolerance.only_on) == (margin, needed, needed)
        assert not tolerance.is_lost
        assert not tolerance.is_unfinished


def test_new_chunk_table_invalidates_cached_result() -> None:
    cache = FaultToleranceCache()
    assert report_tolerance(cache, ChunkHealth(table(c1=(1, 2, 3)), frozenset())).nodes == 2
    assert report_tolerance(cache, ChunkHealth(table(c1=(1, 2)), frozenset())).nodes == 1


def test_clone_reports_chunks_of_deleted_parent() -> None:
    chunks = table(c1=(1, 2, 3))
    chunks.foreign[ChunkId(BASE, 1, 1)] = make_placement(2, 3)
    assert report_tolerance(FaultToleranceCache(), ChunkHealth(chunks, frozenset())).nodes == 2, (
        "the parent's owner reports it"
    )
    assert (
        report_tolerance(FaultToleranceCache(), ChunkHealth(chunks, frozenset(), frozenset({BASE}))).nodes
        == 1
    )
    runs = frozenset({make_placement(4)})
    tolerance = report_tolerance(
        FaultToleranceCache(), ChunkHealth(chunks, frozenset(), frozenset({BASE}), runs)
    )
    assert (tolerance.nodes, tolerance.only_on) == (0, (4,))


def test_cached_result_matches_fresh_computation() -> None:
    rng, cache, chunks = random.Random(1), FaultToleranceCache(), table(c1=(1, 2, 3))
    foreign = ChunkId(BASE, 1, 1)
    for number in range(2, 400):
        chunk_ids = [chunk_id for chunk_id, _ in chunks.entries()]
        chunk_id = rng.choice(chunk_ids) if chunk_ids else chunk(number)
        match rng.randrange(6):
            case 0 | 1:
                entry = ChunkEntry(
                    make_placement(*rng.sample(range(1, 6), rng.randint(1, 3))), 100, DATA, SessionId(1)
                )
                chunks.open_chunk(chunk(number), entry)
            case 2:
                chunks.seal(chunk_id, rng.choice((0, 10)))
            case 3 if chunk_ids:
                chunks.set_fragment_disk(chunk_id, 0, DiskId(rng.randint(1, 5)))
            case 4:
                chunks.drop(chunk_id)
            case _:
                chunks.foreign[foreign] = make_placement(*rng.sample(range(1, 6), 2))
                chunks.set_fragment_disk(foreign, 0, DiskId(rng.randint(1, 5)))
        chunks.set_faulty(chunk_id, 0, is_faulty=rng.random() < 0.2)
        doubtful = frozenset({DiskId(1)}) if rng.random() < 0.2 else frozenset[DiskId]()
        deleted = frozenset({BASE}) if rng.random() < 0.5 else frozenset[VolumeId]()
        holdings = ChunkHealth(chunks, doubtful, deleted)
        now = where(rng.choice((4, 4, 4, 5)))
        assert cache.group_volumes(now, [(VOLUME, holdings)]) == FaultToleranceCache().group_volumes(
            now, [(VOLUME, holdings)]
        )


def test_volumes_with_equal_tolerance_are_grouped() -> None:
    similar = [(VolumeId(number), ChunkHealth(table(c1=(1, 2)), frozenset())) for number in (5, 3)]
    other = (VolumeId(4), ChunkHealth(table(c1=(1, 2, 3)), frozenset()))
    groups = {
        volumes: tolerance.nodes
        for volumes, tolerance in FaultToleranceCache().group_volumes(where(), [*similar, other])
    }
    assert groups == {(3, 5): 1, (4,): 2}
