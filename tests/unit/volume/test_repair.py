"""Repair planning: which fragments to rebuild in which order, and disk inventories."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

from blockstore.codec.messages import Extent, FragmentState, Placement
from blockstore.ids import ChunkId, DiskId, KiB, MiB, SessionId, VolumeId
from blockstore.runtime.loop.slices import run_unsliced
from blockstore.volume.chunks.inventory import DiskInventory, find_moved_fragments, is_stray
from blockstore.volume.chunks.repair import DiskStates, Fragment, RepairPlanner
from blockstore.volume.chunks.table import DATA, JOURNAL, OPEN, ChunkEntry, ChunkTable

VOLUME = VolumeId(1)


def chunk(number: int, epoch: int = 1) -> ChunkId:
    return ChunkId(VOLUME, epoch, number)


def table(**disks_by_chunk: tuple[int, ...]) -> ChunkTable:
    """Build a table from disk tuples: `c1` is sealed, `o1` is open and `j1` is an open journal."""
    chunks = ChunkTable()
    for name, disks in disks_by_chunk.items():
        entry = ChunkEntry(
            Placement(1, len(disks) - 1, tuple(map(DiskId, disks))),
            64 * KiB,
            JOURNAL if name[0] == "j" else DATA,
            SessionId(1),
            length=KiB if name[0] == "c" else OPEN,
        )
        chunks.open_chunk(chunk(int(name[1:])), entry)
    return chunks


def disk_states(
    *active: int,
    leaving: tuple[int, ...] = (),
    silent: tuple[int, ...] = (),
    whole: bool = True,
    slow: tuple[int, ...] = (),
) -> DiskStates:
    both = frozenset(map(DiskId, (*active, *leaving)))
    return DiskStates(
        frozenset(map(DiskId, active)),
        frozenset(map(DiskId, leaving)),
        both - set(silent),
        whole,
        slow=frozenset(map(DiskId, slow)),
    )


def repair_tasks(repairs: RepairPlanner) -> list[tuple[int, int, int]]:
    return [(task.chunk.number, task.shard_index, task.margin) for task in repairs.tasks]


def faulty_fragments(chunks: ChunkTable) -> set[Fragment]:
    return {
        (chunk_id, shard)
        for chunk_id, entry in chunks.entries()
        for shard in range(len(entry.placement.disks))
        if entry.faulty >> shard & 1
    }


def begin_inventory(
    chunks: ChunkTable, repairs: RepairPlanner | None = None, disk: int = 3, epoch: int = 1
) -> DiskInventory:
    inventory = DiskInventory(chunks, DiskId(disk), repairs or RepairPlanner(VOLUME, chunks), epoch)
    run_unsliced(inventory.prepare())
    return inventory


def test_repair_is_urgent_only_without_redundancy() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 8, 9), c2=(1, 2, 8), c3=(4,)))
    repairs.scan(disk_states(1, 2, leaving=(4,)))
    assert [(task.chunk.number, task.is_urgent) for task in repairs.tasks] == [
        (1, True), (1, True), (2, False), (3, False),
    ]  # fmt: skip


def test_the_most_endangered_comes_first_and_moves_come_last() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 3), c2=(1, 8, 9), c3=(1, 2, 8), c4=(1, 2, 4)))
    repairs.scan(disk_states(1, 2, 3, leaving=(4,)))
    assert repair_tasks(repairs) == [(2, 1, 0), (2, 2, 0), (3, 2, 1), (4, 2, 2)]
    assert repairs.under_protected == (2, 0)
    facts = repairs.stats()
    assert facts is not None
    assert (facts.fragments, facts.n_bytes, facts.leaving) == (4, 4 * KiB, ((4, 1),))


def test_a_silent_disk_is_waited_for() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 3)))
    repairs.scan(disk_states(1, 2, 3, silent=(3,)))
    assert repairs.tasks == ()
    assert repairs.stats() is None
    assert repairs.sources(chunk(1), disk_states(1, 2, 3, silent=(3,))) == (1, 2, 0)


def test_chunk_with_a_hole_is_sealed_after_its_first_commit_or_a_minute() -> None:
    chunks = table(o1=(1, 2, 0), o2=(1, 2, 0), o3=(1, 9, 0))
    repairs = RepairPlanner(VOLUME, chunks)

    def due(now):
        repairs.scan(disk_states(1, 2, 3))
        return repairs.select_due_seals(now)

    assert due(100) == (chunk(3),)
    chunks.add_live([Extent(chunk(1), 0, 10, 10, 0)])
    assert due(101) == due(159) == (chunk(1), chunk(3))
    assert due(160) == (chunk(1), chunk(2), chunk(3))


def test_open_data_chunks_are_sealed_when_a_member_is_lost() -> None:
    repairs = RepairPlanner(VOLUME, table(o1=(1, 2, 3), o2=(1, 2, 9), j3=(1, 2, 9), o4=(1, 2, 0)))
    repairs.scan(disk_states(1, 2, 3, whole=False))
    assert (repairs.tasks, repairs.chunks_to_seal) == ((), (chunk(2),))
    repairs.scan(disk_states(1, 2, 3))
    assert repairs.chunks_to_seal == (chunk(2), chunk(4)), "enough disks are there again for one with a hole"


def test_repair_in_progress_is_not_restarted() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 9)))
    disks = disk_states(1, 2, 3)
    repairs.scan(disks)
    [task] = repairs.tasks
    repairs.on_started(task, DiskId(3))
    repairs.scan(disks)
    assert (repairs.tasks, repairs.n_to_repair) == ((), 1)
    repairs.on_ended(task, is_repaired=False)
    repairs.scan(disks)
    assert repairs.tasks == (task,)


def test_fragments_of_a_chunk_never_share_a_disk() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 8, 9)))
    repairs.scan(disk_states(1, 2, 3))
    first, second = repairs.tasks
    assert repairs.occupied_disks(first) == {1, 9}
    repairs.on_started(first, DiskId(3))
    assert repairs.occupied_disks(second) == {1, 3, 8}


def test_a_damaged_fragment_is_no_source() -> None:
    chunks = table(c1=(1, 2, 3))
    repairs = RepairPlanner(VOLUME, chunks)
    inventory = begin_inventory(chunks, repairs)
    inventory.on_listed([state(1, damaged=True)])
    run_unsliced(inventory.finish())
    assert repairs.sources(chunk(1), disk_states(1, 2, 3)) == (1, 2, 0)


def state(
    number: int, length: int = KiB, *, sealed: bool = True, damaged: bool = False, shard: int = 2
) -> FragmentState:
    return FragmentState(DiskId(3), chunk(number), length, sealed, False, damaged, shard)


def test_inventory_finds_missing_damaged_short_and_stray_fragments() -> None:
    chunks = table(
        c1=(1, 2, 3), c2=(1, 2, 3), c3=(1, 2, 3), c4=(1, 2, 3), c5=(1, 2, 3), c6=(1, 2, 4), o7=(1, 2, 3)
    )
    repairs = RepairPlanner(VOLUME, chunks)
    inventory = begin_inventory(chunks)
    inventory.on_listed([state(1), state(2, damaged=True), state(3, 10), state(4, 2 * KiB, sealed=False)])
    inventory.on_listed([state(6), state(7, 5, sealed=False), state(99)])
    findings = run_unsliced(inventory.finish())
    assert list(findings.unexpected) == [chunk(6), chunk(99)]
    assert findings.to_seal == ((chunk(4), KiB),)
    repairs.scan(disk_states(1, 2, 3, 4))
    assert repair_tasks(repairs) == [(2, 2, 1), (3, 2, 1), (5, 2, 1)], "damaged, short, not there"
    again = begin_inventory(chunks)
    again.on_listed([state(number) for number in range(1, 6)])
    run_unsliced(again.finish())
    repairs.scan(disk_states(1, 2, 3, 4))
    assert repairs.tasks == ()


def test_inventory_finds_missing_fragment_of_open_client_chunk() -> None:
    """Such a chunk is sealed unless the fragment appears soon. The owner handles its own chunks."""
    chunks = table(o1=(1, 2, 3), o2=(1, 2, 3), j3=(1, 2, 3), o4=(1, 2, 4))
    inventory = begin_inventory(chunks)
    chunks.open_chunk(chunk(5), copy(dict(chunks.entries())[chunk(1)]))  # meanwhile
    inventory.on_listed([state(1, 5, sealed=False)])
    assert run_unsliced(inventory.finish()).missing_open == {chunk(2)}


def test_only_unreferenced_fragments_are_stray() -> None:
    chunks = table(c1=(1, 2, 4), o2=(1, 2, 4), c3=(1, 2, 3))
    disk = DiskId(3)
    assert is_stray(chunk(1), disk, 5, chunks, ())
    assert not is_stray(chunk(1), disk, 5, chunks, (chunk(1),)), "a checkpoint says that it is there"
    assert not is_stray(chunk(2), disk, 5, chunks, ())
    assert not is_stray(chunk(3), disk, 5, chunks, ())
    assert is_stray(chunk(9), disk, 5, chunks, ()), "dropped while the disk was offline"
    assert is_stray(chunk(9, epoch=5), disk, 5, chunks, ()), "dropped by this owner, or never used"
    assert not is_stray(chunk(9, epoch=6), disk, 5, chunks, ()), "a later owner has it"


def test_clone_learns_new_locations_of_foreign_fragments() -> None:
    placements = {chunk(number): Placement(1, 2, (DiskId(1), DiskId(2), DiskId(3))) for number in (1, 2)}

    def at(disk: int, number: int, shard: int, *, damaged: bool = False) -> FragmentState:
        return FragmentState(DiskId(disk), chunk(number), KiB, True, False, damaged, shard)

    states = [
        at(1, 1, 0), at(4, 1, 0),  # at the recorded location, plus an extra copy
        at(5, 1, 1),  # moved
        at(6, 1, 2, damaged=True),
        at(6, 2, 2),  # the other members of this chunk are silent
    ]  # fmt: skip
    assert find_moved_fragments(placements, states) == ((chunk(1), 1, 5), (chunk(2), 2, 6))


def test_explain_reports_fragment_states() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 3), c2=(1, 8, 4), c3=(5, 2, 0)))
    now = disk_states(1, 2, 3, leaving=(4,), silent=(3,))
    repairs.scan(now)
    repairs.on_started(repairs.tasks[0], DiskId(7))
    repairs.stuck.add((chunk(3), 2))
    reports = repairs.explain([chunk(1), chunk(2), chunk(3), chunk(9)], now).reports
    assert [[fragment.state for fragment in report.fragments] for report in reports] == [
        ["sound", "sound", "silent"],
        ["sound", "lost", "leaving"],
        ["making", "sound", "stuck"],
    ]
    assert [(report.spare, report.seconds) for report in reports] == [(1, 0.0), (1, -1.0), (0, -1.0)]
    assert reports[2].fragments[0].made_on == 7
    repairs.on_repaired(MiB, 1.0)
    assert repairs.explain([chunk(2)], now).reports[0].seconds > 0
    assert [report.chunk for report in repairs.explain([], now).reports] == [chunk(3), chunk(2), chunk(1)], (
        "the worst, and then what a silent disk has"
    )


def test_fragments_in_one_failure_domain_are_moved_apart() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 3), c2=(1, 2, 4), o3=(1, 2, 3)))
    zones = {DiskId(disk): zone for disk, zone in {1: "a", 2: "b", 3: "b", 4: "c"}.items()}
    now = replace(disk_states(1, 2, 3, 4), domains=zones)
    repairs.scan(now)
    [task] = repairs.tasks
    assert (task.chunk, task.shard_index, task.disk, task.is_move) == (chunk(1), 2, 3, True)
    assert repairs.chunks_to_seal == (chunk(3),), "so that it can move too"
    assert repairs.under_protected == (0, 0)
    assert [fragment.state for fragment in repairs.explain([chunk(1)], now).reports[0].fragments][
        2
    ] == "crowded"
    repairs.scan(disk_states(1, 2, 3, 4))
    assert repairs.tasks == ()


def test_paused_disk_keeps_its_fragments() -> None:
    repairs = RepairPlanner(VOLUME, table(c1=(1, 2, 3)))
    repairs.scan(replace(disk_states(1, 2), paused=frozenset({DiskId(3)})))
    assert repairs.tasks == ()
    assert repairs.under_protected == (0, 0)


def test_inventory_detects_lost_journal_fragment() -> None:
    """An idle volume appends nothing, and would not notice."""
    chunks = table(j1=(1, 2, 3), j2=(1, 2, 4))
    inventory = begin_inventory(chunks)
    findings = run_unsliced(inventory.finish())
    assert findings.broken == (chunk(1),)
    assert not findings.is_complete


def test_recovered_open_fragment_without_its_referenced_data_leaves_the_disk_unverified() -> None:
    for length, lacks_data in ((KiB, False), (KiB - 1, True)):
        chunks = table(o1=(1, 2, 3))
        chunks.find(chunk(1)).committed = KiB
        inventory = begin_inventory(chunks)
        inventory.on_listed(
            [FragmentState(DiskId(3), chunk(1), length, False, shard_index=2, is_known=False)]
        )
        assert run_unsliced(inventory.finish()).lacks_open_data == lacks_data


def test_chunks_sealed_during_a_listing_need_another_unless_their_fragments_were_being_written() -> None:
    chunks = table(o1=(1, 2, 3), o2=(1, 2, 3), o3=(1, 2, 3), o4=(1, 2, 3), o5=(1, 2, 4), c6=(1, 2, 3))
    inventory = begin_inventory(chunks)
    for number in range(1, 6):
        chunks.seal(chunk(number), KiB)
    inventory.on_listed(
        [
            FragmentState(DiskId(3), chunk(1), 1, False, shard_index=2, is_known=True),
            FragmentState(DiskId(3), chunk(2), 1, False, shard_index=2, is_known=False),
            FragmentState(DiskId(3), chunk(3), 1, False, doubtful=True, shard_index=2),
        ]
    )
    assert run_unsliced(inventory.finish()).awaiting_seal == {chunk(2): 0, chunk(3): 1, chunk(4): 0}


def test_complete_fragment_of_a_restarted_node_needs_a_listing_until_it_is_sealed() -> None:
    for is_sealed, checked_length in ((False, 0), (True, KiB)):
        inventory = begin_inventory(table(o1=(1, 2, 3)), epoch=2)
        inventory.on_listed(
            [FragmentState(DiskId(3), chunk(1), KiB, is_sealed, shard_index=2, is_known=False)]
        )
        assert run_unsliced(inventory.finish()).awaiting_seal == {chunk(1): checked_length}


def test_open_chunk_of_an_earlier_epoch_needs_a_listing_after_its_seal() -> None:
    inventory = begin_inventory(table(o1=(1, 2, 3)), epoch=2)
    inventory.on_listed([FragmentState(DiskId(3), chunk(1), 1, False, shard_index=2, is_known=True)])
    assert run_unsliced(inventory.finish()).awaiting_seal == {chunk(1): 1}
