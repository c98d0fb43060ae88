"""The work of an owner's periodic tasks, counted in function calls, does not grow with its chunk table."""

from __future__ import annotations

import gc
import random
import sys
import threading
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from blockstore.codec.files.manifest_slices import decode_manifest_sliced
from blockstore.codec.files.run_file import NO_JOURNAL
from blockstore.codec.messages import Placement
from blockstore.ids import ChunkId, DiskId, KiB, NodeId, SessionId, VolumeId
from blockstore.placement.balance import DiskLoad
from blockstore.placement.policy import Policy
from blockstore.placement.topology import TopologyDisk
from blockstore.runtime.loop.deferred_free import free_gradually
from blockstore.runtime.loop.slices import Sliced, run_unsliced
from blockstore.volume.chunks import rebalance, repair, table
from blockstore.volume.chunks.fault_tolerance import ChunkHealth, FaultToleranceCache
from blockstore.volume.chunks.inventory import DiskInventory
from blockstore.volume.chunks.rebalance import RebalanceRound
from blockstore.volume.chunks.repair import RepairPlanner
from blockstore.volume.chunks.table import PACKED, ChunkEntry, ChunkTable
from blockstore.volume.journal.checkpoint import CheckpointState
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.maintenance import disk_inventory
from blockstore.volume.maintenance.disk_inventory import DiskExaminer
from tests.support.waiting import LIMIT_SECONDS
from tests.unit.volume.test_fault_tolerance import where
from tests.unit.volume.test_repair import VOLUME, chunk, disk_states

SMALL, LARGE = 2_500, 10_000
POLICY = Policy.parse("ec(2,1)")
GROUPS = [Placement(2, 1, tuple(map(DiskId, disks))) for disks in ((1, 2, 3), (2, 3, 4), (4, 1, 9))]
"""Disk 9 is lost."""
SEEN = disk_states(1, 2, 3, 4, silent=(4,))


def build_state(n_chunks: int) -> VolumeState:
    """Build a volume in which some chunks are dead, some mostly dead, and some have a missing fragment."""
    state = VolumeState(VOLUME)
    for number in range(n_chunks):
        live_bytes = (0, 100, 2 * KiB, 2 * KiB)[number % 4]
        entry = ChunkEntry(GROUPS[number % 3], KiB, PACKED, SessionId(1), KiB, live_bytes, KiB, KiB, number)
        state.chunks.open_chunk(chunk(number), entry)
        state.chunks.set_faulty(chunk(number), 0, is_faulty=number % 20 == 0)
    state.chunks.retained_through = 700
    return state


shared_state = cache(build_state)


def count_calls(work: Callable[[], object]) -> int:
    n_calls = 0

    def count(*_: object) -> None:
        nonlocal n_calls
        n_calls += 1

    previous = sys.getprofile()
    gc.disable()  # Finalizers of other tests' objects would be counted.
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(previous)
        gc.enable()
    return n_calls


def scan_and_explain(chunks: ChunkTable) -> object:
    planner = RepairPlanner(VOLUME, chunks)
    planner.scan(SEEN)
    assert planner.n_to_repair > len(chunks) // 4
    return planner.explain((), SEEN)


def plan_rebalance(chunks: ChunkTable) -> object:
    disks = {DiskId(n): TopologyDisk(DiskId(n), NodeId(n), (), 1 << 40) for n in range(1, 6)}
    loads = {disk: DiskLoad(disk_info, 1 << 39 if disk == 1 else 0) for disk, disk_info in disks.items()}
    assert RebalanceRound(chunks, disks, loads, (), random.Random(1)).is_possible
    return None


PERIODIC: dict[str, Callable[[ChunkTable], object]] = {
    "repair": scan_and_explain,
    "rebalance": plan_rebalance,
    "heartbeat": lambda chunks: FaultToleranceCache().group_volumes(
        where(), [(VOLUME, ChunkHealth(chunks, frozenset({DiskId(2)})))]
    ),
    "statistics": lambda chunks: (
        chunks.totals(),
        chunks.retained_for_clones(),
        chunks.bytes_under_other_policy(POLICY),
        chunks.data_opened_to([700]),
    ),
    "dead": lambda chunks: chunks.dead_chunks(frozenset()),
    "packing": lambda chunks: chunks.chunks_to_pack(frozenset(), lambda *_: True, POLICY, journals_too=True),
    "tiny": lambda chunks: chunks.tiny(frozenset(), lambda *_: True),
    "affinity": lambda chunks: list(chunks.small_value_bytes()),
    "parity check": lambda chunks: next(chunks.shuffled(random.Random(1))),
    "snapshot": lambda chunks: chunks.snapshot().close(),
}


@pytest.mark.parametrize("name", PERIODIC)
def test_periodic_work_does_not_visit_every_chunk(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "TASKS_LISTED_MAX", 50)
    monkeypatch.setattr(rebalance, "REBALANCE_TASKS_MAX", 50)
    monkeypatch.setattr(table, "CANDIDATES_MAX", 50)
    small, large = shared_state(SMALL).chunks, shared_state(LARGE).chunks
    n_more = count_calls(lambda: PERIODIC[name](large)) - count_calls(lambda: PERIODIC[name](small))
    assert n_more < (LARGE - SMALL) // 2


def test_task_list_holds_the_most_urgent_tasks_of_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "TASKS_LISTED_MAX", 10)
    planner = RepairPlanner(VOLUME, shared_state(SMALL).chunks)
    planner.scan(disk_states(2, 3, 4, leaving=(1,)))
    assert len(planner.tasks) == 10
    assert all(task.is_urgent for task in planner.tasks)
    assert {task.disk for task in planner.tasks} == {1, 2, 9}


def checkpoint_and_load(state: VolumeState) -> Sliced[VolumeState]:
    checkpoints, loaded = CheckpointState(None, ()), VolumeState(VOLUME)
    parts = yield from checkpoints.encode_head(checkpoints.begin(state, NO_JOURNAL, 0), ())
    checkpoints.on_failed(state)
    data = memoryview(b"".join(parts))
    yield from decode_manifest_sliced(VOLUME, data, loaded.load_chunks, loaded.chunks.load_foreign)
    return loaded


def list_empty_disk(state: VolumeState) -> Sliced[object]:
    inventory = DiskInventory(state.chunks, DiskId(2), RepairPlanner(VOLUME, state.chunks), 1)
    yield from inventory.prepare()
    return (yield from inventory.finish())


@pytest.mark.parametrize(
    "start", [checkpoint_and_load, list_empty_disk, lambda state: state.chunks.free_all_sliced()]
)
def test_work_on_every_chunk_is_sliced(start: Callable[[VolumeState], Sliced[object]]) -> None:
    work, is_done, slices = start(build_state(LARGE)), False, list[int]()

    def step() -> None:
        nonlocal is_done
        is_done = next(work, True)

    while not is_done:
        slices.append(count_calls(step))
    assert max(slices) < sum(slices) / 4


def test_checkpoint_holds_the_table_as_of_its_start() -> None:
    state = build_state(SMALL)
    expected, checkpoints = state.chunks.to_stored(), CheckpointState(None, ())
    draft = checkpoints.begin(state, NO_JOURNAL, 0)
    state.chunks.drop(chunk(1))
    state.chunks.set_fragment_disk(chunk(2), 0, DiskId(5))
    state.chunks.free_all()
    data, stored = b"".join(run_unsliced(checkpoints.encode_head(draft, ()))), list[object]()
    run_unsliced(decode_manifest_sliced(VOLUME, memoryview(data), stored.extend, len))
    assert tuple(stored) == expected


def test_garbage_collector_tracks_no_object_per_chunk() -> None:
    n_before = len(gc.get_objects())
    state = build_state(LARGE)
    assert len(gc.get_objects()) - n_before < len(state.chunks) // 10


def test_parts_of_a_large_structure_are_freed_by_another_thread() -> None:
    threads, is_freed = set[int](), threading.Event()

    class Part:
        def __del__(self) -> None:
            threads.add(threading.get_ident())
            is_freed.set()

    free_gradually([Part()])
    assert is_freed.wait(LIMIT_SECONDS)
    assert threading.get_ident() not in threads


async def test_search_for_foreign_chunks_reaches_every_doubtful_one(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(disk_inventory, "FOREIGN_SEARCHED_MAX", 400)
    chunks, searched = ChunkTable(), list[ChunkId]()
    for number in range(2_000):
        chunks.foreign[ChunkId(VolumeId(2), 1, number)] = GROUPS[2 if number % 700 == 699 else 0]
    run_chunks = {ChunkId(VolumeId(2), 1, 5_000): GROUPS[2]}

    async def find_fragments(_: object, page: list[ChunkId]) -> object:
        searched.extend(page)
        return [], set()

    monkeypatch.setattr(disk_inventory, "find_fragments", find_fragments)
    context: Any = SimpleNamespace(
        services=SimpleNamespace(clock=SimpleNamespace(now=trio.current_time), control=None),
        state=SimpleNamespace(volume=VOLUME, chunks=chunks),
        control_record=None, core=None, garbage=None,
    )  # fmt: skip
    checkpointer: Any = SimpleNamespace(foreign_placements=lambda: run_chunks)
    examiner = DiskExaminer(context, RepairPlanner(VOLUME, chunks), checkpointer, print, print)
    for _ in range(6):
        await examiner.locate_foreign(SEEN.trusted)
    assert [chunk_id.number for chunk_id in searched] == [699, 1_399, 5_000]
