"""Rebuilding fragments on a disk: visibility, resumption and crashes."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from blockstore.codec.files.fragment_file import DATA_START, FragmentHeader, SlotState
from blockstore.codec.messages import FragmentSpec
from blockstore.errors import Busy, DiskFailed, FragmentSealed, StaleEpoch
from blockstore.ids import ChunkId
from blockstore.node.disk import rebuild
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.recovery import is_better
from tests.unit.node.disks import DISK, SPEC, VOLUME, DiskHarness, bytes_for, chunk, file_of

A, B = chunk(1), chunk(2)
DATA = bytes_for(1, 50_000)
HALF = len(DATA) // 2


class RebuildHarness:
    """Makes fragments step by step, as `FragmentRepairer` does."""

    def __init__(self, harness: DiskHarness) -> None:
        self.harness = harness

    def begin(self, where: ChunkId = A, spec: FragmentSpec = SPEC, epoch: int = 1) -> object:
        results = list[object]()
        self.harness.store.begin_rebuild(where, epoch, spec, len(DATA), results.append)
        self.harness.disk.settle()
        (outcome,) = results
        return outcome

    def begun(self, where: ChunkId = A, spec: FragmentSpec = SPEC) -> Fragment:
        fragment = self.begin(where, spec)
        assert isinstance(fragment, Fragment)
        return fragment

    def append(self, fragment: Fragment, data: bytes) -> object:
        results = list[object]()
        self.harness.store.rebuilds.append(fragment, memoryview(data), results.append)
        self.harness.disk.settle()
        (outcome,) = results
        return outcome

    def end(self, fragment: Fragment, epoch: int = 1) -> object:
        results = list[object]()
        self.harness.store.end_rebuild(fragment, epoch, len(DATA), results.append)
        self.harness.disk.settle()
        (outcome,) = results
        return outcome

    def make(self, where: ChunkId = A) -> None:
        fragment = self.begun(where)
        assert self.append(fragment, DATA[fragment.length :]) == len(DATA)
        assert self.end(fragment) is None


@pytest.fixture
def maker(harness: DiskHarness) -> RebuildHarness:
    return RebuildHarness(harness)


def test_fragment_is_visible_only_when_sealed(harness: DiskHarness, maker: RebuildHarness) -> None:
    fragment = maker.begun()
    assert maker.append(fragment, DATA) == len(DATA)
    assert harness.state(A) is None
    assert maker.end(fragment) is None
    state = harness.state(A)
    assert state is not None
    assert (state.length, state.sealed) == (len(DATA), True)
    harness.crash(Random(1))
    assert harness.read(A, 0, len(DATA)) == DATA
    assert maker.begin() is None, "it is whole already"


def test_rebuild_replaces_damaged_fragment(harness: DiskHarness, maker: RebuildHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.sealed(A, len(DATA))
    harness.disk.flip(file_of(harness, A), DATA_START + 17)
    assert isinstance(harness.read(A, 0, 100), Exception)
    used = harness.store.stats().used_bytes
    fragment = maker.begun()
    assert maker.append(fragment, DATA) == len(DATA)
    assert isinstance(harness.read(A, 0, 100), Exception), "the damaged one, until then"
    assert maker.end(fragment) is None
    assert harness.read(A, 0, len(DATA)) == DATA
    facts = harness.store.stats()
    assert (facts.used_bytes, facts.n_damaged) == (used, 0)
    harness.restart()
    assert harness.read(A, 0, len(DATA)) == DATA


def test_rebuild_resumes(harness: DiskHarness, maker: RebuildHarness) -> None:
    maker.append(maker.begun(), DATA[:HALF])
    fragment = maker.begun()
    assert fragment.length == HALF
    harness.restart()
    assert maker.begun().length == HALF, "also after a restart"
    maker.make()
    assert harness.read(A, 0, len(DATA)) == DATA


def test_other_shard_restarts_the_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    maker.append(maker.begun(), DATA[:HALF])
    second = maker.begun(spec=FragmentSpec(2, 1, 2, SPEC.capacity))
    assert (second.length, second.header.shard_index) == (0, 2)
    assert harness.store.stats().used_bytes == 0


def test_delete_stops_the_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    """Its slot may have the bytes of another chunk by then."""
    fragment = maker.begun()
    assert maker.append(fragment, DATA[:HALF]) == HALF
    harness.deleted(A)
    while chunk_in_slot(harness, fragment.slot) is None:
        harness.appended(chunk(10 + len(harness.store.inventory.chunks_of(VOLUME))), 0, DATA)
    assert isinstance(maker.append(fragment, DATA[HALF:]), Busy)
    assert isinstance(maker.end(fragment), Exception)
    for where in harness.store.inventory.chunks_of(VOLUME):
        assert harness.read(where, 0, len(DATA)) == DATA
    assert isinstance(maker.begin(), FragmentSealed), "nor does it begin again"


def chunk_in_slot(harness: DiskHarness, slot: int) -> ChunkId | None:
    """Return the visible chunk in the slot, if any."""
    fragments = harness.store._fragments
    return next((where for where, fragment in fragments.items() if fragment.slot == slot), None)


def test_delete_during_seal_removes_fragment(harness: DiskHarness, maker: RebuildHarness) -> None:
    fragment = maker.begun()
    maker.append(fragment, DATA)
    harness.store.end_rebuild(fragment, 1, len(DATA), harness.value_callback("end"))
    harness.store.delete(A, 1, harness.value_callback("delete"))
    harness.disk.settle()
    assert harness.state(A) is None
    harness.fenced(9)  # no tombstone says it any more
    harness.restart()
    assert harness.state(A) is None
    assert harness.store.stats().used_bytes == 0


def test_moved_fragment_can_return_but_deleted_cannot(harness: DiskHarness, maker: RebuildHarness) -> None:
    for where, has_moved in ((A, True), (B, False)):
        maker.make(where)
        harness.store.delete(where, 1, harness.value_callback(where), has_moved=has_moved)
        harness.disk.settle()
        assert (harness.outcomes[where], harness.state(where)) == (None, None)
    maker.make(A)
    assert isinstance(maker.begin(B), FragmentSealed)
    harness.restart()
    assert harness.read(A, 0, len(DATA)) == DATA


def test_deleted_partial_rebuild_frees_its_space(harness: DiskHarness, maker: RebuildHarness) -> None:
    """A node that retires is removed when its disks say that they are empty."""
    harness.appended(B, 0, DATA)
    used = harness.store.stats().used_bytes
    maker.append(maker.begun(), DATA[:HALF])
    harness.deleted(A)
    assert harness.store.stats().used_bytes == used


def test_late_append_does_not_disturb_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    harness.appended(A, 0, DATA[:1_000])
    fragment = maker.begun()
    assert fragment.length == 1_000, "the one that was there, and is too short"
    assert isinstance(harness.appended(A, 1_000, DATA[1_000:2_000]), FragmentSealed)
    assert maker.append(fragment, DATA[1_000:]) == len(DATA)
    assert maker.end(fragment) is None
    assert harness.read(A, 0, len(DATA)) == DATA


def test_stopped_fragment_can_be_completed(harness: DiskHarness, maker: RebuildHarness) -> None:
    harness.appended(A, 0, DATA[:1_000])
    harness.store.stop((A,), 1, harness.value_callback("stop"))
    assert isinstance(harness.appended(A, 1_000, DATA[1_000:2_000]), FragmentSealed)
    maker.make()
    assert harness.read(A, 0, len(DATA)) == DATA


def test_stale_owner_cannot_finish_rebuild(harness: DiskHarness, maker: RebuildHarness) -> None:
    fragment = maker.begun()
    maker.append(fragment, DATA)
    harness.fenced(2)
    assert isinstance(maker.end(fragment), StaleEpoch)
    assert harness.state(A) is None


def test_a_write_that_failed_is_final(harness: DiskHarness, maker: RebuildHarness) -> None:
    fragment = maker.begun()
    maker.append(fragment, DATA)
    harness.disk.inject("sync", DiskFailed("disk", "Input/output error"))
    assert isinstance(maker.end(fragment), DiskFailed)
    assert harness.store.suspect
    assert maker.begun() is not fragment


def test_abandoned_rebuild_releases_its_slot(
    harness: DiskHarness, maker: RebuildHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild, "UNFINISHED_MAX", 2)
    first, second = maker.begun(chunk(1)), maker.begun(chunk(2))
    assert maker.begun(chunk(1)) is first
    maker.begun(chunk(3))
    assert maker.append(first, DATA) == len(DATA)
    assert isinstance(maker.append(second, DATA), Busy)


def test_recovery_prefers_sealed_then_newer_duplicate() -> None:
    begun = FragmentHeader(
        SlotState.OPEN, 1, DISK, 1, 1, SPEC.capacity, chunk=A, shard_index=0, k=1, m=2, capacity=SPEC.capacity
    )
    intact = replace(begun, state=SlotState.SEALED, slot=2)
    for first, generation, second, other_generation in (
        (intact, 1, begun, 5),
        (intact, 5, begun, 1),
        (intact, 5, intact, 1),  # the elder was damaged
        (begun, 1, begun, 5),  # the elder may have what no other member has
    ):
        better, worse = replace(first, generation=generation), replace(second, generation=other_generation)
        assert is_better(better, worse)
        assert not is_better(worse, better)


def test_power_may_fail_at_any_step_of_a_replacement() -> None:
    """The old or the new fragment survives, and no slot leaks."""
    n_steps = 0
    while True:
        harness = DiskHarness(n_steps)
        maker = RebuildHarness(harness)
        harness.appended(A, 0, DATA)
        harness.sealed(A, len(DATA))
        harness.disk.flip(file_of(harness, A), DATA_START + 17)
        harness.read(A, 0, 100)
        fragment = maker.begun()
        harness.store.rebuilds.append(fragment, memoryview(DATA), harness.value_callback("append"))
        harness.disk.settle()
        harness.store.end_rebuild(fragment, 1, len(DATA), harness.value_callback("end"))
        for _ in range(n_steps):
            harness.disk.step()
        was_acknowledged = "end" in harness.outcomes
        harness.crash(Random(n_steps))
        assert len(harness.store.inventory.chunks_of(VOLUME)) == 1
        assert harness.store.stats().used_bytes < SPEC.capacity, "one copy is counted"
        if was_acknowledged:
            assert harness.read(A, 0, len(DATA)) == DATA
        maker.begin()
        harness.restart()
        if was_acknowledged and n_steps > 12:
            return
        n_steps += 1
