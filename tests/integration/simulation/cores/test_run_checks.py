"""A core simulation run fails if it violates an invariant or has too little activity."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from blockstore.errors import Corrupt
from blockstore.ids import ChunkId, VolumeId
from blockstore.volume.lsm.memtable import GONE
from blockstore.volume.memory.cache_pool import CachePool
from tests.support.simulation.cores import timed
from tests.support.simulation.cores.history import InvariantViolation
from tests.support.simulation.cores.node import CoreNode
from tests.support.simulation.cores.pool import format_failures, run_here
from tests.support.simulation.cores.settings import draw_settings
from tests.support.simulation.cores.timed import recover, run_timed
from tests.support.simulation.cores.world import CoreWorld
from tests.support.simulation.schedules import TimedSchedule


def serving_world(n_clients: int = 2) -> tuple[CoreWorld, TimedSchedule]:
    """Run three nodes without faults until 30 operations are acknowledged."""
    rng = random.Random(1)
    settings = draw_settings(rng)
    settings.n_nodes, settings.policies = 3, ("replicated(3)",)
    settings.n_clients = n_clients
    settings.network_conditions = replace(settings.network_conditions, wild=0.0)
    heap = TimedSchedule()
    world = CoreWorld(settings, heap, rng, register=False, trace=[])
    while world.n_acknowledged < 30:
        heap.run_until(heap.now + 0.05)
    return world, heap


def owner_of(world: CoreWorld) -> CoreNode:
    return next(node for node in world.owners() if node.runs[VolumeId(1)].is_serving)


def test_a_world_without_faults_recovers() -> None:
    world, heap = serving_world()
    recover(world, heap)
    world.check_disks()
    world.check_bounds()
    world.check_history()
    assert not [line for line in world.trace or () if "damaged" in line or "failed" in line]


def test_recovery_fails_without_a_quorum() -> None:
    world, heap = serving_world()
    for node in list(world.nodes.values())[:2]:
        node.crash()
    with pytest.raises(InvariantViolation, match="30 s after all faults ended, 1 clients still wait"):
        recover(world, heap)


def test_recovery_fails_if_a_node_stays_down() -> None:
    world, heap = serving_world()
    owner = owner_of(world)
    next(node for node in world.nodes.values() if node is not owner).crash()
    with pytest.raises(InvariantViolation, match="not every volume has its one owner"):
        recover(world, heap)


def test_final_reads_detect_lost_values() -> None:
    world, heap = serving_world(n_clients=1)  # One client can rewrite at most one key meanwhile.
    state = owner_of(world).runs[VolumeId(1)].state
    assert len(world.settings.keys) > 1
    for key in world.settings.keys:
        assert state.map.find(key, 0) is not None
        state.map._set(key, GONE)  # Only in memory; the journal keeps it.
    recover(world, heap)
    with pytest.raises(InvariantViolation):
        world.check_history()


def test_unbounded_queues_and_caches_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    world, heap = serving_world()
    world.check_bounds()
    owner = owner_of(world)
    run = owner.runs[VolumeId(1)]
    chunk, too_large = ChunkId(VolumeId(1), run.record.epoch, 1_000_000), bytes(run.cache.bytes_max + 1)
    with monkeypatch.context() as patch:
        patch.setattr(CachePool, "make_room", lambda *_: None)
        run.cache.put(chunk, 0, too_large)
    with pytest.raises(InvariantViolation, match="bytes of a value cache"):
        world.check_bounds()
    run.cache.detach()
    run.cache.put(chunk, 0, too_large)
    world.check_bounds()  # With eviction, the same value stays within the bound.
    store = next(iter(owner.fragment_stores.values()))
    store.load.n_queued += 5_000
    with pytest.raises(InvariantViolation, match="calls queued at a disk"):
        world.check_bounds()
    store.load.n_queued -= 5_000
    for _ in range(50_001):
        heap.after(1.0, lambda: None)
    with pytest.raises(InvariantViolation, match="something piles up"):
        world.check_bounds()


def test_corrupt_read_is_allowed_only_after_injected_rot() -> None:
    world, _ = serving_world()
    client = world.clients[0]
    world.has_rot = True
    world.on_read_failed(client, b"k", Corrupt("a chunk", "bad checksum"))
    world.has_rot = False
    with pytest.raises(AssertionError, match="client 1 read"):
        world.on_read_failed(client, b"k", Corrupt("a chunk", "bad checksum"))


def test_seed_with_too_little_activity_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timed, "SECONDS_MAX", 2.0)
    with pytest.raises(AssertionError, match=r"only \d+ faults and \d+ acknowledged operations in 2 s"):
        run_timed(4)


def broken(seed: int) -> int:
    if seed == 3:
        raise InvariantViolation("a value was lost")
    return seed


def test_failure_report_includes_the_replay_command() -> None:
    outcome = run_here(broken, range(5))
    assert outcome.reports == [0, 1, 2, 4]
    report = format_failures(outcome, " --walk")
    assert "seed 3: InvariantViolation at test_run_checks.py" in report
    assert "a value was lost" in report
    assert "replay: python -m tests.search.cores 3 --walk" in report


def test_trace_records_time_source_and_event() -> None:
    trace: list[str] = []
    run_timed(4, trace)
    assert trace[0].startswith("seed 4: ")
    assert all(line[10:14] == " s  " for line in trace[2:])
    for phrase in ("starts", "claims volume 1 under epoch", "taken over at sequence", "all faults end"):
        assert any(phrase in line for line in trace), phrase
