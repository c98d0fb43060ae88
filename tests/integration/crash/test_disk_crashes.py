"""Everything that a disk acknowledged survives a power failure at any step.

Each scenario runs repeatedly, failing one step later each time, with several patterns of losing unsynced
writes. The content of a chunk is derived from its ID, so every byte read can be checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from random import Random

import pytest

from blockstore.errors import BlockStoreError, FragmentSealed, StaleEpoch
from blockstore.ids import ChunkId, KiB
from tests.support.simulator.disk import PowerLost
from tests.unit.node.disks import VOLUME, DiskHarness, chunk

LOSSES = 3
_streams = dict[ChunkId, bytes]()


def stream(chunk_id: ChunkId) -> bytes:
    if chunk_id not in _streams:
        _streams[chunk_id] = Random(str(chunk_id)).randbytes(256 * KiB)
    return _streams[chunk_id]


class DiskHistory:
    """A record of the operations that were requested and acknowledged."""

    def __init__(self, seed: int) -> None:
        self.harness = DiskHarness(seed)
        self.rng = Random(seed)
        self.requested_length = dict[ChunkId, int]()
        self.acked_length = dict[ChunkId, int]()
        self.seals_asked = dict[ChunkId, int]()
        self.seals_acked = dict[ChunkId, int]()
        self.deletes_requested = set[ChunkId]()
        self.deletes_acked = set[ChunkId]()
        self.fence_acked = 0

    def append(self, chunk_id: ChunkId, length: int) -> None:
        offset = self.requested_length.get(chunk_id, 0)
        self.requested_length[chunk_id] = offset + length

        def on_ack(outcome: object) -> None:
            assert outcome == offset + length, outcome
            self.acked_length[chunk_id] = max(self.acked_length.get(chunk_id, 0), offset + length)

        self.harness.outcomes.clear()
        self.harness.append(
            object(), chunk_id, offset, stream(chunk_id)[offset : offset + length], take=on_ack
        )

    def seal(self, chunk_id: ChunkId, epoch: int) -> None:
        length = self.acked_length.get(chunk_id, 0)
        self.seals_asked[chunk_id] = length

        def on_ack(error: BlockStoreError | None) -> None:
            assert error is None, error
            self.seals_acked[chunk_id] = length

        self.harness.store.seal(chunk_id, epoch, length, on_ack)

    def delete(self, chunk_id: ChunkId, epoch: int) -> None:
        self.deletes_requested.add(chunk_id)

        def on_ack(error: BlockStoreError | None) -> None:
            assert error is None, error
            self.deletes_acked.add(chunk_id)

        self.harness.store.delete(chunk_id, epoch, on_ack)

    def fence(self, epoch: int, *chunks: ChunkId) -> None:
        def on_ack(states: object) -> None:
            assert isinstance(states, tuple), states
            self.fence_acked = max(self.fence_acked, epoch)

        self.harness.store.fence(VOLUME, epoch, chunks, on_ack)

    # --- after the crash

    def killed_before_the_power_fails(self) -> None:
        """Kill only the process. The lengths that its successor reports count as acknowledged."""
        self.harness.kill()
        states, complete = self.harness.store.inventory.page(None, 100)
        assert complete
        for state in states:
            if not state.sealed:
                self.acked_length[state.chunk] = max(state.length, self.acked_length.get(state.chunk, 0))

    def check(self) -> None:
        harness = self.harness
        bad = [event for event in harness.events if event[0] != "fragment-doubtful"]
        assert not bad, bad
        for chunk_id, requested in self.requested_length.items():
            state = harness.state(chunk_id)
            acked = self.acked_length.get(chunk_id, 0)
            if chunk_id in self.deletes_acked:
                assert state is None
                continue
            if state is None:
                assert acked == 0 or chunk_id in self.deletes_requested
                continue
            if chunk_id in self.seals_acked:
                assert state.sealed
            if state.sealed:
                assert state.length == self.seals_asked[chunk_id]
            else:
                assert acked <= state.length <= requested
            if state.length:
                assert harness.read(chunk_id, 0, state.length) == stream(chunk_id)[: state.length]
        for epoch in range(1, self.fence_acked):
            assert isinstance(harness.appended(chunk(99, epoch), 0, b"late"), StaleEpoch)
        for chunk_id in self.deletes_acked:
            late = harness.appended(chunk_id, 0, stream(chunk_id)[:10])
            assert isinstance(late, FragmentSealed | StaleEpoch), late

    def go_on(self) -> None:
        """Check that every unsealed fragment accepts an append that survives another crash."""
        harness = self.harness
        states, complete = harness.store.inventory.page(None, 100)
        assert complete
        longer = dict[ChunkId, int]()
        for state in states:
            if not state.sealed:
                end = state.length + 20 * KiB
                more = stream(state.chunk)[state.length : end]
                epoch = harness.store.highest_epoch(VOLUME)
                assert harness.appended(state.chunk, state.length, more, epoch=epoch) == end
                longer[state.chunk] = end
        harness.disk.crash(Random(1))
        harness.open()
        for chunk_id, end in longer.items():
            recovered = harness.state(chunk_id)
            assert recovered is not None
            assert recovered.length == end
            assert harness.read(chunk_id, 0, end) == stream(chunk_id)[:end]


A, B, C, D = chunk(1), chunk(2), chunk(3), chunk(4, epoch=3)


def appends_in_flight(story: DiskHistory) -> Iterator[None]:
    """Append batches to one fragment: small ones, one across a piece boundary, and one of many pieces."""
    for length in (100, 4096, 20 * KiB):
        story.append(A, length)
    yield
    for length in (7, 500, 70 * KiB, 1, 4096):
        story.append(A, length)
    story.append(B, 3000)
    yield
    for _ in range(4):
        story.append(A, 1000)


def a_takeover(story: DiskHistory) -> Iterator[None]:
    """Fence while appends are in flight, seal, and continue in the new epoch."""
    story.append(A, 5000)
    story.append(B, 20 * KiB)
    yield
    story.append(A, 5000)
    story.fence(3, A, B)
    yield
    story.seal(A, 3)
    story.append(D, 9000)
    yield
    story.seal(B, 3)
    story.append(D, 9000)


def a_slot_used_again(story: DiskHistory) -> Iterator[None]:
    """Reuse the slot of a deleted chunk whose records are still in the log."""
    for _ in range(3):
        story.append(A, 6000)
    yield
    story.seal(A, 1)
    yield
    story.delete(A, 1)
    story.append(B, 100)
    yield
    for number in range(10, 13):  # more chunks than spare slots: one of them gets the freed one
        for _ in range(2):
            story.append(chunk(number), 6000)
    story.delete(B, 1)


SCENARIOS = (appends_in_flight, a_takeover, a_slot_used_again)


def run(story: DiskHistory, scenario: Callable[[DiskHistory], Iterator[None]]) -> None:
    for _ in scenario(story):
        story.harness.disk.settle()
    story.harness.disk.settle()


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_acknowledged_operations_survive_a_crash_at_any_step(
    scenario: Callable[[DiskHistory], Iterator[None]],
) -> None:
    whole = DiskHistory(0)
    whole.harness.disk.settle()
    before = whole.harness.disk.n_steps
    run(whole, scenario)
    n_steps = whole.harness.disk.n_steps - before
    for cut in range(n_steps + 1):
        for loss in range(LOSSES):
            story = DiskHistory(loss)
            story.harness.disk.settle()
            story.harness.disk.cut_after(cut)
            if cut < n_steps:
                with pytest.raises(PowerLost):
                    run(story, scenario)
            else:
                run(story, scenario)
            try:
                if loss == 0:
                    story.killed_before_the_power_fails()
                story.harness.crash(Random(cut * LOSSES + loss))
                story.check()
                story.go_on()
            except BaseException:
                print(f"{scenario.__name__}: cut {cut}, loss {loss}")
                raise


def test_crash_during_recovery_is_recovered() -> None:
    """Recovery blanks truncated data and rewrites the fences, so it is interrupted at each step too."""
    for seed in range(6):
        for cut in range(12):
            story = DiskHistory(seed)
            story.harness.disk.settle()
            story.harness.disk.cut_after(14 + seed)
            with pytest.raises(PowerLost):
                run(story, appends_in_flight)
            story.harness.disk.crash(Random(seed))
            story.harness.disk.cut_after(cut)
            try:
                story.harness.open()
                story.harness.disk.settle()
            except PowerLost:
                pass
            story.harness.crash(Random(cut))
            story.check()
            story.go_on()


def test_state_reported_after_a_process_kill_is_durable() -> None:
    """An unsynced seal or delete that is visible after a kill must survive a later power failure."""
    for n_steps, loss in product(range(6), range(8)):
        harness = DiskHarness(loss)
        harness.disk.settle()
        harness.appended(A, 0, stream(A)[:100])
        harness.appended(B, 0, stream(B)[:100])
        harness.store.seal(A, 1, 100, harness.value_callback("seal"))
        harness.store.delete(B, 1, harness.value_callback("delete"))
        for _ in range(n_steps):
            harness.disk.step()
        harness.kill()
        before = harness.store.inventory.page(None, 10)
        harness.crash(Random(loss))
        assert harness.store.inventory.page(None, 10) == before


def test_surplus_slot_left_by_a_crash_is_reclaimed() -> None:
    harness = DiskHarness()
    harness.disk.settle()
    chunks = [chunk(number) for number in range(1, 9)]
    for chunk_id in chunks:
        harness.appended(chunk_id, 0, b"x")
    n_free = len(harness.disk.names("fragments")) - len(chunks)
    for chunk_id in chunks:
        harness.store.delete(chunk_id, 1, harness.value_callback(chunk_id))
    while len(harness.outcomes) < len(chunks):
        harness.disk.step()
    n_left = len(harness.disk.names("fragments"))
    harness.crash(Random(0))
    harness.disk.settle()
    n_slots = len(harness.disk.names("fragments"))
    assert n_slots < n_left
    assert n_slots < n_free + len(chunks)
    harness.restart()
    assert len(harness.disk.names("fragments")) == n_slots
