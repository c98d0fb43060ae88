"""An owner updates its control plane record without losing concurrent changes, and stops when deposed."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio.testing

from blockstore.codec.files.control_record import (
    JournalChunk,
    Transaction,
    VolumeRecord,
    decode_record,
    encode_record,
)
from blockstore.control.state.views import volume_key
from blockstore.errors import NoSpace, Unavailable
from blockstore.ids import ChunkId, DiskId, NodeId, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.journal import control_record
from blockstore.volume.journal.control_record import ControlRecordWriter, Deposed
from blockstore.volume.journal.owner_context import OwnerContext
from tests.unit.volume.control_in_memory import ME, FakeControlPlane, world_of

VOLUME = VolumeId(1)


def journal_chunk(number: int, length: int = 10) -> JournalChunk:
    return JournalChunk(ChunkId(VOLUME, 1, number), (DiskId(1), DiskId(2)), length)


def record(control: FakeControlPlane) -> VolumeRecord:
    volume = control.views.volume(VOLUME)
    assert volume is not None
    return volume


def change_by_others(control: FakeControlPlane, **fields: object) -> None:
    changed = msgspec.structs.replace(record(control), **fields)
    puts = ((volume_key(VOLUME), encode_record(changed)),)
    control.cluster.apply(Transaction(control.next_request(), (), puts))


@pytest.fixture
def control() -> FakeControlPlane:
    control = FakeControlPlane()
    control.cluster.create("photos", "replicated(3)")
    change_by_others(control, owner=ME)
    return control


def control_record_of(control: FakeControlPlane) -> ControlRecordWriter:
    return ControlRecordWriter(world_of(control), record(control), SessionId(3))


def owner_context_of(
    world: OwnerServices, control: FakeControlPlane, core: Any, policy: Policy
) -> OwnerContext:
    state, no_space = getattr(core, "state", None), lambda: NoSpace("its disks")
    return cast(
        "OwnerContext",
        SimpleNamespace(
            services=world, record=record(control), control_record=control_record_of(control), policy=policy,
            core=core,
            state=state, is_quiet=lambda: True, no_space=no_space, refuse_queued_write=no_space,
        ),
    )  # fmt: skip


async def test_update_is_reapplied_after_conflict(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock
) -> None:
    updater = control_record_of(control)
    await updater.change(journal=lambda journal: (*journal, journal_chunk(1)))
    control.before_commit = [lambda: change_by_others(control, name="pictures")] * 2
    await updater.change(journal=lambda journal: (*journal, journal_chunk(2)), root=b"root")
    updated = record(control)
    assert (updated.name, updated.root, updated.journal) == (
        "pictures",
        b"root",
        (journal_chunk(1), journal_chunk(2)),
    )
    assert control.n_transactions == 4, "two conflicts"
    await updater.change(journal=lambda journal: journal[1:])
    assert (record(control).root, record(control).journal) == (b"root", (journal_chunk(2),))


async def test_concurrent_updates_are_all_applied(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock
) -> None:
    updater = control_record_of(control)

    async def add(number: int) -> None:
        await updater.change(journal=lambda journal: (*journal, journal_chunk(number)))

    async with trio.open_nursery() as nursery:
        for number in range(1, 6):
            nursery.start_soon(add, number)
    assert {chunk.chunk.number for chunk in record(control).journal} == set(range(1, 6))


@pytest.mark.parametrize("how", [{"owner": NodeId(2)}, {"epoch": 99}])
async def test_deposed_owner_cannot_update_record(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock, how: dict[str, object]
) -> None:
    updater = control_record_of(control)
    control.before_commit = [lambda: change_by_others(control, **how)]
    with pytest.raises(Deposed):
        await updater.change(root=b"late")
    assert record(control).root is None
    for ask in (updater.current, updater.note, updater.hold_journal):
        with pytest.raises(Deposed):
            ask()


async def test_record_can_be_updated_after_failure(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock
) -> None:
    updater = control_record_of(control)
    control.failures = [Unavailable("No leader.")]
    with pytest.raises(Unavailable):
        await updater.change(root=b"lost")
    with trio.move_on_after(0):
        await updater.change(root=b"cancelled")
    with trio.fail_after(20):
        await updater.change(root=b"root")
    assert record(control).root == b"root"


async def test_held_journal_is_published_only_with_next_root(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock
) -> None:
    updater = control_record_of(control)
    await updater.change(journal=lambda _: (journal_chunk(1),))
    updater.hold_journal()
    before = control.revision
    await updater.change(journal=lambda journal: (*journal, journal_chunk(2)))
    await updater.change(journal=lambda journal: (*journal, journal_chunk(3)))
    await updater.change()
    assert (control.revision, updater.holds_journal) == (before, True)
    control.failures = [Unavailable("No leader.")]
    with pytest.raises(Unavailable):
        await updater.change(root=b"root", journal=lambda journal: journal[1:])
    assert updater.holds_journal, "it is not published yet"
    await updater.change(root=b"root", journal=lambda journal: journal[1:])
    assert (record(control).root, record(control).journal) == (b"root", (journal_chunk(2), journal_chunk(3)))
    assert not updater.holds_journal
    await updater.change(journal=lambda journal: journal[1:])
    assert record(control).journal == (journal_chunk(3),)


async def test_chunks_in_last_note_are_retained_until_next_note(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock
) -> None:
    updater = control_record_of(control)
    await updater.change(journal=lambda _: (journal_chunk(1), journal_chunk(2)))
    note = updater.note()
    assert decode_record(note.volume, VolumeRecord, "volume/1") == record(control)
    await updater.change(journal=lambda _: (journal_chunk(2), journal_chunk(3)))
    assert {chunk.number for chunk in updater.journal_chunks()} == {1, 2, 3}
    updater.note()
    assert {chunk.number for chunk in updater.journal_chunks()} == {2, 3}


async def test_journal_is_long_when_chunk_count_and_record_size_exceed_limits(
    control: FakeControlPlane, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    updater = control_record_of(control)
    monkeypatch.setattr(control_record, "CHECKPOINT_JOURNAL_CHUNKS", 3)
    monkeypatch.setattr(control_record, "VOLUME_RECORD_BYTES_MAX", len(encode_record(record(control))) + 40)
    for number in range(1, 12):
        await updater.change(journal=lambda journal, number=number: (*journal, journal_chunk(number)))  # type: ignore[misc]
        is_large = len(encode_record(record(control))) > control_record.VOLUME_RECORD_BYTES_MAX
        assert updater.is_long == (number > 3 and is_large)
        assert updater.n_journal_chunks == number
    assert updater.is_long
