"""The chunk table's indexes and the repair scan agree with a pass over all chunks after any history."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from blockstore.codec.messages import Extent, Placement
from blockstore.ids import ChunkId, DiskId, SessionId
from blockstore.placement.policy import Policy
from blockstore.runtime.loop import slices
from blockstore.volume.chunks.chunk_map import ChunkMap
from blockstore.volume.chunks.indexes import TINY_SHARE
from blockstore.volume.chunks.repair import DiskStates, RepairPlanner, RepairTask
from blockstore.volume.chunks.table import DATA, JOURNAL, OPEN, PACKED, RUN, ChunkEntry, ChunkTable
from tests.unit.volume.test_repair import VOLUME, disk_states

POLICY = Policy.parse("ec(2,1)")
CAPACITY = 1_000
N_STEPS = 60
seeds = st.integers(0, 2**32)


def draw_chunk(rng: random.Random) -> ChunkId:
    """Draw from a few IDs that share some pages and not others."""
    return ChunkId(VOLUME, rng.choice((1, 2)), rng.choice((1, 2, 3, 511, 512, 513, 40_000)))


def change(table: ChunkTable, rng: random.Random, sequence: int) -> None:
    """Apply a random change to the table."""
    chunk = draw_chunk(rng)
    entry = table.find(chunk)
    if entry is None:
        k, m = rng.choice(((1, 1), (1, 2), (2, 1)))
        placement = Placement(
            k, m, tuple(map(DiskId, rng.choice(((1, 2, 3), (4, 0, 2), (5, 3, 1)))[: k + m]))
        )
        purpose = rng.choice((DATA, PACKED, JOURNAL, RUN))
        table.open_chunk(chunk, ChunkEntry(placement, CAPACITY, purpose, SessionId(1), opened=sequence))
        return
    extents = [Extent(chunk, rng.choice((0, 5)), length, length, 0) for length in rng.sample((3, 5, 200), 2)]
    shard = rng.randrange(len(entry.placement.disks))
    match rng.randrange(12):
        case 0 | 1 | 2:
            table.seal(chunk, rng.choice((0, 10, 400)))
        case 3 | 4:
            table.add_live(extents[: rng.randint(1, 2)])
        case 5:
            table.free(extents[:1])
        case 6:
            table.mark_claimed(extents)
        case 7:
            table.mark_committed(extents)
        case 8:
            table.set_fragment_disk(chunk, shard, DiskId(rng.randint(1, 6)))
        case 9:
            table.set_faulty(chunk, shard, is_faulty=rng.random() < 0.7)
        case 10:
            table.drop(chunk)
        case _:
            table.retained_through = rng.choice((-1, rng.randint(0, sequence)))
    if rng.random() < 0.02:
        table.free_all()


def draw_disk_states(rng: random.Random) -> DiskStates:
    disks = rng.sample(range(1, 7), 6)
    domains = {DiskId(disk): str(disk // 2) for disk in disks} if rng.random() < 0.3 else {}
    return replace(disk_states(*disks[: rng.randint(3, 5)], leaving=(disks[5],)), domains=domains)


def full_scan(
    table: ChunkTable, seen: DiskStates
) -> tuple[list[RepairTask], int, list[int], Counter[DiskId]]:
    """Return the tasks, their bytes, the margins of under-protected chunks and the leaving fragments."""
    tasks, n_bytes, margins, n_leaving = list[RepairTask](), 0, list[int](), Counter[DiskId]()
    for chunk, entry in table.entries():
        disks = entry.placement.disks if entry.length else ()
        lost = [
            shard for shard, disk in enumerate(disks) if entry.faulty >> shard & 1 or disk not in seen.trusted
        ]
        moving = [
            shard
            for shard, disk in enumerate(disks)
            if shard not in lost and (disk in seen.leaving or shard in seen.crowded(disks))
        ]
        margin = entry.placement.m - len(lost)
        margins += [margin] if lost else []
        n_leaving.update(disks[shard] for shard in moving)
        if entry.length > 0 and margin >= 0:
            tasks += [
                RepairTask(chunk, shard, disks[shard], margin, shard in moving) for shard in lost + moving
            ]
            n_bytes += entry.length * len(lost + moving)
    tasks.sort(key=lambda task: (task.is_move, task.margin, task.chunk, task.shard_index))
    return tasks, n_bytes, margins, n_leaving


@settings(max_examples=40)
@given(seeds)
def test_incremental_scan_equals_full_scan(seed: int) -> None:
    rng, table = random.Random(seed), ChunkTable()
    planner, seen = RepairPlanner(VOLUME, table), draw_disk_states(rng)
    for sequence in range(N_STEPS):
        change(table, rng, sequence)
        change(table, rng, sequence)
        seen = draw_disk_states(rng) if rng.random() < 0.2 else replace(seen)
        planner.scan(seen)
        tasks, n_bytes, margins, n_leaving = full_scan(table, seen)
        assert list(planner.tasks) == tasks
        assert (planner.n_to_repair, planner.bytes_to_repair) == (len(tasks), n_bytes)
        assert planner.under_protected == (len(margins), max(0, min(margins, default=0)))
        facts = planner.stats()
        assert dict(facts.leaving if facts else ()) == n_leaving


@settings(max_examples=40)
@given(seeds)
def test_space_queries_equal_a_pass_over_all_chunks(seed: int) -> None:
    rng, table = random.Random(seed), ChunkTable()
    for sequence in range(N_STEPS):
        change(table, rng, sequence)
        change(table, rng, sequence)
        check_candidates(table)
        check_sums(table, [rng.randint(0, N_STEPS) for _ in range(2)])


def check_candidates(table: ChunkTable) -> None:
    settled = {
        chunk: entry
        for chunk, entry in table.entries()
        if entry.length != OPEN
        and entry.opened > table.retained_through
        and (entry.purpose != DATA or entry.named >= entry.length)
    }
    movable = {
        chunk: entry for chunk, entry in settled.items() if entry.live_bytes > 0 and entry.purpose != RUN
    }
    nothing = frozenset[ChunkId]()
    assert dict(table.dead_chunks(nothing)).keys() == {
        chunk for chunk, entry in settled.items() if entry.live_bytes <= 0
    }
    assert dict(table.tiny(nothing, lambda *_: False)).keys() == {
        chunk for chunk, entry in movable.items() if entry.length * TINY_SHARE < CAPACITY
    }
    if all(entry.length for entry in movable.values()):  # Real chunks have no live bytes beyond their end.
        assert dict(table.chunks_to_pack(nothing, lambda *_: False, POLICY, journals_too=False)).keys() == {
            chunk
            for chunk, entry in movable.items()
            if 2 * entry.live_bytes < entry.stored_bytes or not entry.matches_policy(POLICY)
        }


def check_sums(table: ChunkTable, ends: list[int]) -> None:
    entries = [entry for _, entry in table.entries()]
    retained = [entry for entry in entries if entry.opened <= table.retained_through]
    totals = table.totals()
    assert totals["live_bytes"] == sum(max(entry.live_bytes, 0) for entry in entries)
    assert totals["stored_bytes"] == sum(entry.stored_bytes for entry in entries)
    assert table.retained_for_clones() == (len(retained), sum(entry.unused_bytes for entry in retained))
    assert table.bytes_under_other_policy(POLICY) == sum(
        max(entry.live_bytes, 0)
        for entry in entries
        if entry.opened > table.retained_through and not entry.matches_policy(POLICY)
    )
    assert table.data_opened_to(ends) == sum(
        entry.data_bytes for end in ends for entry in entries if entry.opened <= end
    )
    small_values = Counter[Placement]()
    for placement, n_bytes in table.small_value_bytes():
        small_values[placement] += n_bytes
    for entry in entries:
        small_values[entry.placement] -= entry.small_value_bytes if entry.length else 0
    assert not any(small_values.values())


@settings(max_examples=40)
@given(seeds)
def test_snapshot_is_unaffected_by_changes_while_it_is_read(seed: int) -> None:
    rng, table = random.Random(seed), ChunkTable()
    foreign = [ChunkId(VOLUME + 1, 1, number) for number in (1, 2, 900)]
    table.foreign.update(dict.fromkeys(foreign, Placement(1, 0, (DiskId(1),))))
    for sequence in range(N_STEPS):
        change(table, rng, sequence)
    expected = [*table.to_stored(), *table.foreign_to_stored()]
    snapshot, rows = table.snapshot(), list[object]()
    with patch.object(slices, "SLICE_ITEMS", 1):
        for source in (snapshot.stored_chunks(), snapshot.foreign_chunks()):
            for _ in slices.for_each_slice(source, rows.extend):
                for _ in range(5):
                    change(table, rng, N_STEPS)
                table.set_fragment_disk(rng.choice(foreign), 0, DiskId(rng.randint(2, 5)))
                if rng.random() < 0.1:
                    table.foreign.clear()
    assert rows == expected


@settings(max_examples=20)
@given(seeds)
def test_chunk_maps_and_their_copies_behave_like_dicts(seed: int) -> None:
    rng = random.Random(seed)
    pairs = [(ChunkMap[int](), dict[ChunkId, int]())]
    for step in range(N_STEPS):
        (chunks, model), chunk = rng.choice(pairs), draw_chunk(rng)
        match rng.randrange(8):
            case 0:
                pairs.append((chunks.copy(), model.copy()))
            case 1 | 2:
                assert chunks.pop(chunk, None) == model.pop(chunk, None)
            case _:
                chunks[chunk] = model[chunk] = step
        for chunks, model in pairs:
            assert (dict(chunks.items()), len(chunks), chunks.find(chunk)) == (
                model,
                len(model),
                model.get(chunk),
            )
            assert list(chunks.items_after(chunk)) == sorted(
                item for item in model.items() if item[0] > chunk
            )
