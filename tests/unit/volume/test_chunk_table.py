"""The chunk table: reference validation and dead chunk detection."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from blockstore.codec.messages import Extent, Placement
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import ChunkId, DiskId, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.table import (
    DATA,
    EVERY_CHUNK,
    JOURNAL,
    OPEN,
    PACKED,
    RUN,
    ChunkEntry,
    ChunkTable,
)

CHUNK = ChunkId(VolumeId(1), 1, 1)
CLIENT = SessionId(9)
PLACEMENT = Placement(1, 1, (DiskId(1), DiskId(2)))
NOTHING: frozenset[ChunkId] = frozenset()


def extent(offset: int, length: int, chunk: ChunkId = CHUNK) -> Extent:
    return Extent(chunk, offset, length, length, 0)


def table(purpose: str = DATA, placement: Placement = PLACEMENT) -> ChunkTable:
    chunks = ChunkTable()
    chunks.open_chunk(CHUNK, ChunkEntry(placement, 100, purpose, CLIENT))
    return chunks


def dead(chunks: ChunkTable, *, gone: bool = False) -> list[ChunkId]:
    return [chunk for chunk, _ in chunks.dead_chunks(NOTHING, lambda *_: gone)]


def test_extent_must_fit_capacity_and_sealed_length() -> None:
    chunks = table()
    assert chunks.can_reference([extent(90, 10)], 1)
    assert not chunks.can_reference([extent(90, 11)], 1)
    chunks.seal(CHUNK, 50)
    assert chunks.can_reference([extent(40, 10)], 1)
    assert not chunks.can_reference([extent(41, 10)], 1)


def test_unknown_chunk_or_open_chunk_of_old_epoch_is_rejected() -> None:
    chunks = table()
    assert not chunks.can_reference([extent(0, 10, ChunkId(VolumeId(1), 1, 2))], 1)
    assert not chunks.can_reference([extent(0, 10)], 2)
    chunks.seal(CHUNK, 10)
    assert chunks.can_reference([extent(0, 10)], 2)


def test_client_may_refer_only_to_granted_chunks() -> None:
    chunks = table()
    chunks.check_granted([extent(0, 10)], CLIENT)
    with pytest.raises(InvalidRequest):
        chunks.check_granted([extent(0, 10)], SessionId(8))
    with pytest.raises(InvalidRequest):
        table("journal").check_granted([extent(0, 10)], CLIENT)
    with pytest.raises(InvalidRequest):
        chunks.check_granted([Extent(CHUNK, 0, 11, 10, 0)], CLIENT)  # longer than its stripe


def test_a_client_refers_to_one_shard_of_a_stripe() -> None:
    chunks = table(placement=Placement(2, 1, (DiskId(1), DiskId(2), DiskId(3))))
    chunks.check_granted([Extent(CHUNK, 0, 10, 10, 0, shard) for shard in (0, 1)], CLIENT)
    with pytest.raises(InvalidRequest):
        chunks.check_granted([Extent(CHUNK, 0, 10, 10, 0, 2)], CLIENT)  # a parity shard
    with pytest.raises(InvalidRequest):
        chunks.check_granted([Extent(CHUNK, 0, 11, 10, 0, 1)], CLIENT)


def test_a_chunk_is_never_sealed_below_what_was_committed_in_it() -> None:
    chunks = table()
    chunks.add_live([extent(0, 30)])
    chunks.seal(CHUNK, 20)
    entry = chunks.find(CHUNK)
    assert entry is not None
    assert entry.length == 30


def test_chunk_is_never_sealed_below_checkpointed_run() -> None:
    """A member that silently lost a write may report a shorter length."""
    chunks = table(RUN)
    chunks.mark_committed([extent(10, 20), extent(0, 9, ChunkId(VolumeId(2), 1, 1))])
    chunks.seal(CHUNK, 20)
    entry = chunks.find(CHUNK)
    assert entry is not None
    assert entry.length == 30


def test_sealed_length_is_final() -> None:
    chunks = table()
    chunks.seal(CHUNK, 20)
    chunks.seal(CHUNK, 40)
    entry = chunks.find(CHUNK)
    assert entry is not None
    assert entry.length == 20


def test_a_chunk_with_a_live_byte_or_an_open_end_is_not_dead() -> None:
    chunks = table()
    chunks.mark_claimed([extent(0, 30)])
    chunks.add_live([extent(0, 30)])
    chunks.free([extent(0, 29)])
    chunks.seal(CHUNK, 30)
    assert not dead(chunks)
    chunks.free([extent(29, 1)])
    assert dead(chunks) == [CHUNK]
    assert not chunks.dead_chunks(frozenset({CHUNK}))
    assert not dead(table(), gone=True)


def test_client_chunk_lives_until_fully_committed_or_client_is_gone() -> None:
    """A value of many chunks is committed when the last is written."""
    chunks = table()
    chunks.seal(CHUNK, 30)
    assert not dead(chunks)
    chunks.mark_claimed([extent(0, 20)])
    chunks.add_live([extent(0, 20)])
    chunks.free([extent(0, 20)])
    assert not dead(chunks)
    assert dead(chunks, gone=True) == [CHUNK]
    chunks.mark_claimed([extent(20, 10)])
    assert dead(chunks) == [CHUNK]


def test_shared_stripe_lives_until_all_shards_are_referenced() -> None:
    chunks = table(placement=Placement(3, 0, (DiskId(1), DiskId(2), DiskId(3))))
    chunks.seal(CHUNK, 10)
    for shard in range(3):
        assert not dead(chunks)
        chunks.mark_claimed([Extent(CHUNK, 0, 10, 10, 0, shard)])
    assert dead(chunks) == [CHUNK]


def test_journal_chunk_does_not_wait_for_a_client() -> None:
    chunks = table("journal")
    chunks.seal(CHUNK, 30)
    assert dead(chunks) == [CHUNK]


def test_dropped_chunk_is_reported_once_and_removed() -> None:
    chunks = table()
    chunks.drop(CHUNK)
    assert chunks.take_dropped() == [(CHUNK, PLACEMENT)]
    assert chunks.take_dropped() == []
    assert chunks.find(CHUNK) is None
    assert not chunks.open_chunks()
    with pytest.raises(Unavailable):
        chunks.placements_of([extent(0, 10)])
    chunks.free([extent(0, 10)])  # an old version visible only to a deleted snapshot


def test_table_round_trips() -> None:
    chunks = table()
    chunks.mark_claimed([extent(0, 20)])
    chunks.add_live([extent(0, 20)])
    chunks.open_chunk(
        ChunkId(VolumeId(1), 1, 2), ChunkEntry(PLACEMENT, 100, "journal", CLIENT, 40, 7, 40, 40)
    )
    again = ChunkTable()
    again.load(chunks.to_stored())
    assert again.to_stored() == chunks.to_stored()
    assert (
        again.totals()
        == chunks.totals()
        == {
            "chunks": 2,
            "chunks_open": 1,
            "live_bytes": 27,
            "stored_bytes": 40,
            "disk_bytes": 80,
        }
    )
    assert again.n_open(CLIENT) == 1
    assert [chunk for chunk, _ in again.open_chunks(DATA)] == [CHUNK]
    entry = again.find(CHUNK)
    assert entry is not None
    assert entry.length == OPEN


def test_a_fragment_is_where_it_was_placed_last() -> None:
    chunks = table(placement=Placement(1, 2, (DiskId(1), DiskId(0), DiskId(3))))
    chunks.set_fragment_disk(CHUNK, 1, DiskId(7))
    assert chunks.find_placement(CHUNK) == Placement(1, 2, (DiskId(1), DiskId(7), DiskId(3)))
    chunks.set_fragment_disk(ChunkId(VolumeId(1), 1, 999), 1, DiskId(7))  # it was dropped meanwhile


def test_anchored_chunks_are_neither_dropped_nor_evacuated() -> None:
    chunks = ChunkTable()
    for number, opened in ((1, 5), (2, 9)):
        for purpose, live in ((JOURNAL, 0), (PACKED, 10)):
            chunk = ChunkId(VolumeId(1), number, live)
            chunks.open_chunk(chunk, ChunkEntry(PLACEMENT, 100, purpose, CLIENT, 100, live, 100, 100, opened))

    def emptied() -> list[ChunkId]:
        return [
            chunk
            for chunk, _ in chunks.chunks_to_pack(NOTHING, lambda *_: True, Policy(1, 1), journals_too=True)
        ]

    of_1, of_2 = ChunkId(VolumeId(1), 1, 0), ChunkId(VolumeId(1), 2, 0)
    full_1, full_2 = ChunkId(VolumeId(1), 1, 10), ChunkId(VolumeId(1), 2, 10)
    assert (dead(chunks, gone=True), emptied()) == ([of_1, of_2], [full_1, full_2])
    chunks.retained_through = 5
    assert (dead(chunks, gone=True), emptied()) == ([of_2], [full_2])
    assert chunks.retained_for_clones() == (2, 190)
    chunks.retained_through = EVERY_CHUNK
    assert (dead(chunks, gone=True), emptied()) == ([], [])
    again = ChunkTable()
    again.load(chunks.to_stored())
    again.retained_through = 5
    assert dead(again, gone=True) == [of_2]


def test_foreign_chunk_is_found_but_not_counted_or_dropped() -> None:
    chunks, foreign = table(), ChunkId(VolumeId(2), 1, 1)
    with pytest.raises(Unavailable):
        chunks.placements_of([extent(0, 10, foreign)])
    chunks.foreign[foreign] = PLACEMENT
    assert chunks.placements_of([extent(0, 10, foreign)]) == {foreign: PLACEMENT}
    chunks.add_live([extent(0, 10, foreign)])
    chunks.free([extent(0, 10, foreign), extent(0, 10, foreign)])
    assert dead(chunks, gone=True) == []
    assert chunks.totals()["live_bytes"] == 0
    assert not chunks.can_reference([extent(0, 10, foreign)], 1)
    again = ChunkTable()
    again.load_foreign(chunks.foreign_to_stored())
    assert again.foreign == chunks.foreign


@pytest.mark.parametrize(
    ("purpose", "is_moved"), [(DATA, True), (PACKED, True), (JOURNAL, False), (RUN, False)]
)
def test_chunk_of_previous_policy_is_evacuated(purpose: str, is_moved: bool) -> None:
    """Chunks that are always replicated stay in place if the new policy has the same parity."""
    chunks = ChunkTable()
    chunks.open_chunk(CHUNK, ChunkEntry(PLACEMENT, 100, purpose, CLIENT, 100, 100, 100, 100))

    def moved_under(policy: Policy) -> list[ChunkId]:
        return [
            chunk for chunk, _ in chunks.chunks_to_pack(NOTHING, lambda *_: True, policy, journals_too=False)
        ]

    assert moved_under(Policy(1, 1)) == []
    assert moved_under(Policy(2, 1)) == ([CHUNK] if is_moved else [])
    assert moved_under(Policy(1, 2)) == ([] if purpose == RUN else [CHUNK]), "a run is merged into another"
    assert chunks.bytes_under_other_policy(Policy(1, 2)) == 100


def test_placement_counts_track_all_chunk_changes() -> None:
    """Fault tolerance is recomputed from these counts only when `groups_version` changes."""
    rng, chunks = random.Random(1), ChunkTable()
    version, before = chunks.groups_version, set[Placement]()
    for number in range(1, 400):
        chunk_ids = [chunk for chunk, _ in chunks.entries()]
        target = rng.choice(chunk_ids) if chunk_ids else ChunkId(VolumeId(1), 1, number)
        match rng.randrange(5):
            case 0 | 1:
                disks = tuple(DiskId(disk) for disk in rng.sample(range(1, 4), 2))
                entry = ChunkEntry(Placement(1, 1, disks), 100, "data", SessionId(1))
                chunks.open_chunk(ChunkId(VolumeId(1), 1, number), entry)
            case 2:
                chunks.seal(target, rng.choice((0, 10)))
            case 3:
                chunks.set_fragment_disk(target, rng.randrange(2), DiskId(rng.randrange(4, 6)))
            case _:
                chunks.drop(target)
        expected = Counter(entry.placement for _, entry in chunks.entries() if entry.length)
        assert chunks.in_use == expected
        assert before == expected.keys() or chunks.groups_version != version
        version, before = chunks.groups_version, set(expected)


def test_foreign_chunk_placement_can_be_updated() -> None:
    chunks, foreign = ChunkTable(), ChunkId(VolumeId(9), 1, 1)
    chunks.foreign[foreign] = Placement(1, 1, (DiskId(1), DiskId(2)))
    version = chunks.groups_version
    chunks.set_fragment_disk(foreign, 1, DiskId(3))
    assert chunks.find_placement(foreign) == Placement(1, 1, (DiskId(1), DiskId(3)))
    assert chunks.groups_version != version
    assert len(chunks) == 0
