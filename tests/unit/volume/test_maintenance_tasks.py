"""Maintenance: checkpoint triggers, retained chunks and failed deletes."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from blockstore.codec.messages import DeleteFragment, Ok
from blockstore.config import CHECKPOINT_JOURNAL_BYTES, CHECKPOINT_JOURNAL_CHUNKS, CHECKPOINT_JOURNAL_RECORDS
from blockstore.errors import Busy, DeadlineExceeded, DiskFailed, NotFound, StaleEpoch
from blockstore.ids import ChunkId, DiskId, MiB, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.runtime.interfaces import Payload, RpcResponse
from blockstore.volume.chunks.deletion_queue import FragmentDeletionQueue
from blockstore.volume.chunks.entry import PACKED
from blockstore.volume.chunks.table import JOURNAL, ChunkEntry, ChunkTable
from blockstore.volume.journal.checkpoint_driver import CHANGED_KEYS_MAX
from blockstore.volume.maintenance.tasks import (
    CHECKPOINT_FULL_SECONDS,
    CHECKPOINT_IDLE_RECORDS,
    CHECKPOINT_IDLE_SECONDS,
    RETIRE_IDLE_SECONDS,
    VolumeMaintenance,
)
from tests.unit.volume.test_state import PLACEMENT, VOLUME


def chunk(number: int) -> ChunkId:
    return ChunkId(VOLUME, 1, number)


def needs(*numbers: int) -> Callable[[], frozenset[ChunkId]]:
    return lambda: frozenset(map(chunk, numbers))


class MaintenanceHarness:
    """An owner with nothing to do; the tests change one thing at a time."""

    def __init__(self) -> None:
        self.table = ChunkTable()
        self.journal: Any = SimpleNamespace(
            core=SimpleNamespace(written_bytes=1_000, written_records=10), is_full=False,
            has_begun=trio.Event(),
        )  # fmt: skip
        self.journal.has_begun.set()
        self.last: Any = SimpleNamespace(
            covered_bytes=500, covered_records=5, has_merged=False, needs_own_head=False, is_obsolete=False,
            is_stale=False, needed_chunks=needs(2),
        )  # fmt: skip
        self.record: Any = SimpleNamespace(
            n_journal_chunks=1, journal_chunks=needs(1), retains=lambda *_: False
        )
        self.state: Any = SimpleNamespace(
            volume=1,
            map=SimpleNamespace(n_changed=5, usage=SimpleNamespace(needs_checkpoint=False)),
            chunks=self.table,
            segments=None,
        )
        self.posted: list[tuple[DeleteFragment, Callable[[object], None]]] = []
        lane = SimpleNamespace(post=lambda message, _, deadline, then: self.posted.append((message, then)))
        world: Any = SimpleNamespace(
            clock=SimpleNamespace(now=trio.current_time),
            nodes=SimpleNamespace(address_of_disk=lambda disk: None if disk == 9 else disk),
            network=SimpleNamespace(channel=lambda address: lane),
        )
        self.garbage = FragmentDeletionQueue()
        record: Any = SimpleNamespace(volume=VolumeId(7), epoch=3)
        owner: Any = SimpleNamespace(state=self.state, applied_to=None)
        packer: Any = SimpleNamespace(needed_chunks=needs(3))
        flattening: Any = SimpleNamespace(needed_chunks=needs(4))
        context: Any = SimpleNamespace(
            services=world, record=record, control_record=self.record, policy=Policy.parse("replicated(2)"),
            core=owner, state=self.state, garbage=self.garbage,
        )  # fmt: skip
        spans = SimpleNamespace(has_work=False, has_due_spans=False)
        self.maintenance = VolumeMaintenance(
            context, self.journal, self.last, packer, flattening, spans, None, None
        )

    def is_due(self, seconds_since: float = 0.0) -> bool:
        return self.maintenance._is_checkpoint_due(trio.current_time() - seconds_since)


async def test_each_trigger_makes_a_checkpoint_due(autojump_clock: trio.testing.MockClock) -> None:
    def change(mutate: Callable[[MaintenanceHarness], None]) -> MaintenanceHarness:
        harness = MaintenanceHarness()
        assert not harness.is_due(99), "nothing has happened"
        mutate(harness)
        return harness

    def set_to(part: str, name: str, value: object) -> Callable[[MaintenanceHarness], None]:
        return lambda harness: setattr(getattr(harness, part), name, value)

    for name, most, covered in (
        ("written_bytes", CHECKPOINT_JOURNAL_BYTES, 500),
        ("written_records", CHECKPOINT_JOURNAL_RECORDS, 5),
    ):
        for value, is_due in ((most + covered, True), (most + covered - 1, False)):
            harness = MaintenanceHarness()
            setattr(harness.journal.core, name, value)
            assert harness.is_due() == is_due
    for value, is_due in ((CHECKPOINT_JOURNAL_CHUNKS, False), (CHECKPOINT_JOURNAL_CHUNKS + 1, True)):
        assert change(set_to("record", "n_journal_chunks", value)).is_due() == is_due
    for name in ("has_merged", "needs_own_head", "is_obsolete"):
        assert change(set_to("last", name, True)).is_due()
    harness = MaintenanceHarness()
    harness.state.map.n_changed = CHANGED_KEYS_MAX
    assert harness.is_due()
    for mutate in (set_to("last", "is_stale", True), set_to("journal", "is_full", True)):
        harness = change(mutate)
        assert not harness.is_due(CHECKPOINT_FULL_SECONDS / 2), "not again and again"
        assert harness.is_due(CHECKPOINT_FULL_SECONDS)


async def test_idle_volume_is_checkpointed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = MaintenanceHarness()
    harness.journal.core.written_records = 5 + CHECKPOINT_IDLE_RECORDS
    assert not harness.is_due()
    await trio.sleep(CHECKPOINT_IDLE_SECONDS - 1)
    harness.journal.core.written_records += 1
    assert not harness.is_due()
    await trio.sleep(CHECKPOINT_IDLE_SECONDS - 1)
    assert not harness.is_due()
    await trio.sleep(1.1)
    assert harness.is_due()
    harness.last.covered_records = harness.journal.core.written_records - 1
    assert not harness.is_due()


async def test_journal_of_previous_policy_triggers_checkpoint(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = MaintenanceHarness()
    harness.table.open_chunk(chunk(1), ChunkEntry(PLACEMENT, 100, JOURNAL, SessionId(1)))
    assert not harness.is_due(99)
    harness.maintenance._policy = Policy.parse("replicated(3)")
    assert harness.is_due(99)


@pytest.mark.parametrize(
    ("written_mib", "live_mib", "is_sealed"), [(10, 2, True), (10, 3, False), (64, 32, False)]
)
async def test_idle_owner_seals_a_mostly_dead_packing_chunk(
    written_mib: int, live_mib: int, is_sealed: bool, autojump_clock: trio.testing.MockClock
) -> None:
    harness, sealed = MaintenanceHarness(), list[tuple[ChunkId, int]]()
    entry = ChunkEntry(PLACEMENT, 64 * MiB, PACKED, SessionId(1))
    entry.live_bytes = live_mib * MiB
    harness.table.open_chunk(chunk(3), entry)
    harness.journal.core.chunk, harness.journal.core.session, harness.journal.wake = None, 1, lambda: None
    maintenance: Any = harness.maintenance
    maintenance._owner.finish_granted = lambda _, finished: sealed.extend(finished)
    maintenance._packer = SimpleNamespace(needed_chunks=needs(), finish_chunks=lambda: [(chunk(3), 1)])
    maintenance._packer.open_bytes = {chunk(3): written_mib * MiB}
    maintenance._retire_open_chunks()
    assert not sealed
    await trio.sleep(RETIRE_IDLE_SECONDS)
    maintenance._retire_open_chunks()
    assert bool(sealed) == is_sealed


async def test_chunks_of_all_active_writers_are_needed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    assert MaintenanceHarness().maintenance._needed_chunks() == {chunk(number) for number in (1, 2, 3, 4)}


@pytest.mark.parametrize(
    ("outcome", "is_done"),
    [
        (Ok(), True), (NotFound("it"), True), (StaleEpoch(VolumeId(7), 3, 4), True), (Busy("it"), False),
        (DeadlineExceeded("late"), False), (DiskFailed("sim", "EIO"), False),
    ],
)  # fmt: skip
async def test_delete_is_retried_unless_fragment_is_gone(
    outcome: object, is_done: bool, autojump_clock: trio.testing.MockClock
) -> None:
    harness, disk, released = MaintenanceHarness(), DiskId(1), list[bool]()
    harness.garbage.add(chunk(5), (disk, DiskId(9)))
    for target_disk, target_chunk in harness.garbage.next([disk, DiskId(9)]):
        harness.maintenance._delete(target_disk, target_chunk)
    assert harness.garbage.next([DiskId(9)]) == [(9, chunk(5))], "its node is not known now"
    [(message, then)] = harness.posted
    assert (message.disk, message.chunk, message.epoch, message.has_moved) == (disk, chunk(5), 3, False)
    payload = Payload(memoryview(b""), lambda: released.append(True))
    then(RpcResponse(outcome, payload) if isinstance(outcome, Ok) else outcome)
    assert harness.garbage.is_waiting(disk, chunk(5)) != is_done
    assert bool(released) == isinstance(outcome, Ok)


async def test_delete_of_moved_fragment_is_marked_as_a_move(autojump_clock: trio.testing.MockClock) -> None:
    harness = MaintenanceHarness()
    harness.table.open_chunk(chunk(5), ChunkEntry(PLACEMENT, 100, JOURNAL, SessionId(1), length=10))
    harness.maintenance._delete(DiskId(1), chunk(5))
    assert harness.posted[0][0].has_moved


@pytest.mark.parametrize(("mib", "seconds", "is_due"), [(17, 11, True), (200, 5, False), (15, 999, False)])
async def test_slowly_written_journal_is_checkpointed_early(mib, seconds, is_due, autojump_clock):
    harness = MaintenanceHarness()
    harness.journal.core.written_bytes = mib << 20
    assert harness.is_due(seconds) == is_due
