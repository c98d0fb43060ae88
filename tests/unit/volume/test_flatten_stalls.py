"""Stall detection and measurement intervals during a flatten."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from blockstore.ids import ChunkId, VolumeId
from blockstore.volume.maintenance.census import ExtentCensus
from blockstore.volume.maintenance.flatten import MEASURE_SECONDS, STUCK_SECONDS, CloneFlattener


def make_flattener() -> Any:
    """Create a flattener with a manual clock and enough free space."""
    flattener: Any = object.__new__(CloneFlattener)
    flattener.time, flattener.n_measured = 100.0, 0
    flattener._services = SimpleNamespace(clock=SimpleNamespace(now=lambda: flattener.time))
    flattener._state = SimpleNamespace(chunks=SimpleNamespace(foreign={ChunkId(VolumeId(2), 1, 1): None}))
    flattener._checkpointer = SimpleNamespace(merging=(0, 0), n_foreign_runs=1, needs_own_head=True)
    flattener._has_space = lambda _n_bytes: True

    async def count(chunks):
        flattener.n_measured += 1
        yield chunks, ExtentCensus(chunks, 2)

    flattener._packer, flattener._census = SimpleNamespace(moved_values=0), SimpleNamespace(count=count)
    flattener._state.n_foreign_restored = 0
    flattener._progress, flattener._progress_at = (), 0.0
    flattener._waits_for, flattener._shared_bytes, flattener._measured_at = "", 0, float("-inf")
    flattener._state.sequence = flattener._measured_sequence = flattener._scan_seconds = 0
    return flattener


def test_stalled_flatten_yields_its_slot() -> None:
    flattener = make_flattener()
    assert flattener._should_continue()
    flattener.time += STUCK_SECONDS
    assert flattener._should_continue()
    flattener._packer.moved_values += 1
    flattener.time += 1
    assert flattener._should_continue()
    flattener.time += STUCK_SECONDS + 1
    assert not flattener._should_continue()


async def test_measurement_is_throttled_while_waiting_for_space() -> None:
    flattener = make_flattener()
    for _ in range(3):
        await flattener._measure()
    assert flattener.n_measured == 3
    flattener._waits_for = "room"
    for seconds, n_measured in ((1, 3), (MEASURE_SECONDS - 2, 3), (2, 4), (1, 4)):
        flattener.time += seconds
        await flattener._measure()
        assert flattener.n_measured == n_measured


async def test_stall_timer_resets_for_each_slot() -> None:
    flattener = make_flattener()
    assert flattener._should_continue()
    flattener.time += STUCK_SECONDS + 1
    assert not flattener._should_continue()
    n_steps = 0

    async def step() -> bool:
        nonlocal n_steps
        n_steps += 1
        return True

    flattener._step, flattener._should_flatten = step, lambda: n_steps < 2
    assert await flattener._take_turn()
    assert n_steps == 2
