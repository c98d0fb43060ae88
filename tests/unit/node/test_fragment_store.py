"""Appending, fencing, sealing and deleting in a disk's fragment store."""

from __future__ import annotations

from random import Random

import pytest

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.files.fragment_file import RECORD_BYTES
from blockstore.codec.messages import FragmentSpec
from blockstore.errors import (
    AlreadyExists,
    Busy,
    Corrupt,
    DiskFailed,
    FragmentFull,
    FragmentSealed,
    InvalidRequest,
    NotAStore,
    NotFound,
    OffsetMismatch,
    StaleEpoch,
    UnknownFormat,
)
from blockstore.ids import DiskId, MiB
from blockstore.node.disk import fragment_reads, slots_driver
from blockstore.node.disk.allocation import FIRST_BYTES
from blockstore.node.disk.formatting import format_disk
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.runtime.interfaces import DiskFile
from tests.unit.node.disks import CLUSTER, DISK, VOLUME, DiskHarness, bytes_for, chunk, file_of

A, B = chunk(1), chunk(2)
DATA = bytes_for(1, 50_000)


# --- appending


def test_appended_bytes_are_read_back_in_any_range(harness: DiskHarness) -> None:
    assert harness.appended(A, 0, DATA) == 50_000
    assert harness.appended(A, 50_000, DATA) == 100_000
    for start, length in ((0, 100_000), (0, 1), (16_383, 2), (49_990, 20), (99_999, 1), (20_000, 60_000)):
        assert harness.read(A, start, length) == (DATA + DATA)[start : start + length]


def test_append_offset_includes_in_flight_appends(harness: DiskHarness) -> None:
    harness.appended(A, 0, b"")
    harness.append("first", A, 0, DATA)
    harness.append("gap", A, 50_001, b"x")
    harness.append("inside", A, 10, b"x")
    harness.append("next", A, 50_000, b"x")
    assert isinstance(harness.outcomes["gap"], OffsetMismatch)
    assert harness.outcomes["gap"].fields == (50_000,)
    assert isinstance(harness.outcomes["inside"], OffsetMismatch)
    assert "first" not in harness.outcomes
    harness.disk.settle()
    assert (harness.outcomes["first"], harness.outcomes["next"]) == (50_000, 50_001)


def test_a_retry_is_success_once_the_first_is_durable(harness: DiskHarness) -> None:
    harness.append("first", A, 0, DATA)
    harness.append("retry", A, 0, DATA)
    assert not harness.outcomes
    harness.disk.settle()
    assert (harness.outcomes["first"], harness.outcomes["retry"]) == (50_000, 50_000)
    assert harness.appended(A, 50_000, b"more") == 50_004
    assert harness.appended(A, 0, DATA) == 50_004
    harness.restart()
    assert harness.appended(A, 0, DATA) == 50_004
    assert isinstance(harness.appended(A, 0, DATA[:-1] + b"!"), OffsetMismatch)
    assert isinstance(harness.appended(A, 0, DATA[:100]), OffsetMismatch)


def test_a_payload_that_fails_its_crc_is_not_written(harness: DiskHarness) -> None:
    assert isinstance(harness.appended(A, 0, DATA, crc=crc32c(DATA) ^ 1), Corrupt)
    assert harness.state(A) is None
    assert harness.appended(A, 0, DATA) == 50_000
    assert isinstance(harness.appended(A, 50_000, b"x", crc=1), Corrupt)
    assert harness.appended(A, 50_000, b"x") == 50_001


def test_only_an_append_with_a_spec_creates(harness: DiskHarness) -> None:
    harness.append("nothing there", A, 0, b"x", spec=None)
    assert isinstance(harness.outcomes["nothing there"], NotFound)
    assert isinstance(harness.appended(A, 0, b"x", epoch=2), InvalidRequest)
    for spec in (FragmentSpec(0, 1, 2, 0), FragmentSpec(0, 1, 2, 65 * MiB), FragmentSpec(-1, 1, 2, MiB)):
        harness.append(spec, A, 0, b"x", spec=spec)
        assert isinstance(harness.outcomes[spec], InvalidRequest)


def test_an_empty_append_creates_and_may_be_repeated(harness: DiskHarness) -> None:
    assert harness.appended(A, 0, b"") == 0
    assert harness.appended(A, 0, b"") == 0
    harness.restart()
    assert harness.state(A) is not None
    assert harness.appended(A, 0, b"x") == 1


def test_full_fragment_refuses_appends_and_can_be_sealed(harness: DiskHarness) -> None:
    spec = FragmentSpec(0, 1, 2, 60_000)
    harness.append("empty", A, 0, b"", spec=spec)
    harness.disk.settle()
    harness.append("fits", A, 0, DATA)
    harness.append("full", A, 50_000, DATA)
    assert isinstance(harness.outcomes["full"], FragmentFull)
    assert harness.appended(A, 50_000, DATA[:10_000]) == 60_000
    assert isinstance(harness.appended(A, 60_000, b"x"), FragmentFull)
    assert harness.sealed(A, 60_000) is None


def test_the_log_may_be_full_before_the_data(harness: DiskHarness) -> None:
    records = config.FRAGMENT_LOG_BYTES // RECORD_BYTES
    for at in range(records):
        harness.append(at, A, at, b"x")
        harness.disk.settle()
    assert isinstance(harness.appended(A, records, b"x"), FragmentFull)
    harness.restart()
    assert harness.read(A, 0, records) == b"x" * records
    assert harness.sealed(A, records) is None
    harness.restart()
    assert harness.read(A, 0, records) == b"x" * records


def test_the_queue_is_bounded(harness: DiskHarness) -> None:
    big = bytes(MiB)
    intact = FragmentSpec(0, 1, 2, 64 * MiB)
    harness.append(-1, A, 0, b"", spec=intact)
    harness.append(-2, B, 0, b"", spec=intact)
    for at in range(64):
        harness.append(at, A, at * MiB, big)
    harness.append("one more", B, 0, big)
    harness.append("too much", B, MiB, big)
    assert isinstance(harness.outcomes["too much"], Busy)
    harness.disk.settle()
    assert harness.outcomes["one more"] == MiB
    assert harness.appended(B, MiB, big) == 2 * MiB


# --- fences


def test_a_lower_epoch_is_refused_also_after_a_restart(harness: DiskHarness) -> None:
    assert harness.appended(A, 0, DATA) == 50_000
    assert harness.fenced(5, A, B) == (harness.state(A),)
    for _ in range(3):
        for refused in (
            harness.appended(A, 50_000, b"x", epoch=4),
            harness.appended(B, 0, b"x"),
            harness.sealed(A, 50_000, 4),
            harness.deleted(A, 4),
            harness.fenced(4),
        ):
            assert isinstance(refused, StaleEpoch)
            assert refused.fields[2] == 5
        harness.restart()
    assert harness.fenced(5, A) == (harness.state(A),)
    assert harness.appended(chunk(1, volume=8), 0, b"another volume") == 14


def test_fence_waits_for_in_flight_appends(harness: DiskHarness) -> None:
    order = list[str]()
    harness.appended(A, 0, DATA)
    harness.append("under way", A, 50_000, DATA, take=lambda outcome: order.append(f"appended {outcome}"))

    def fenced(states: object) -> None:
        assert states == (harness.state(A),)
        order.append("fenced")

    harness.store.fence(VOLUME, 2, (A,), fenced)
    harness.append("late", A, 100_000, DATA)
    assert isinstance(harness.outcomes["late"], StaleEpoch)
    harness.disk.settle()
    assert order == ["appended 100000", "fenced"]
    state = harness.state(A)
    assert state is not None
    assert state.length == 100_000


def test_repeated_fence_waits_for_in_flight_appends(harness: DiskHarness) -> None:
    of_this_epoch = chunk(1, epoch=2)
    harness.fenced(2)
    harness.appended(of_this_epoch, 0, DATA)
    harness.append("under way", of_this_epoch, 50_000, DATA)
    harness.fenced(2, of_this_epoch)
    (state,) = harness.last_states
    assert state.length == harness.outcomes["under way"] == 100_000


def test_fence_waits_for_queued_seal(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.append("append", A, 50_000, DATA)
    harness.store.seal(A, 1, 50_000, harness.value_callback("seal"))
    harness.fenced(2, A)
    (state,) = harness.last_states
    assert (state.length, state.sealed) == (50_000, True)
    assert harness.outcomes["seal"] is None


def test_fence_waits_for_immediate_seal(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.fenced(2)
    harness.store.seal(A, 2, 10_000, harness.value_callback("seal"))
    harness.fenced(2, A)
    (state,) = harness.last_states
    assert (state.length, state.sealed) == (10_000, True)


def test_stored_chunk_fences_lower_epochs(harness: DiskHarness) -> None:
    assert harness.appended(chunk(1, epoch=5), 0, DATA) == 50_000
    for _ in range(2):
        assert isinstance(harness.appended(chunk(2, epoch=4), 0, DATA), StaleEpoch)
        harness.restart()


def test_old_chunk_is_sealed_under_implicit_epoch(harness: DiskHarness) -> None:
    """A chunk's header records only its own epoch, so the fence must still be written.

    Otherwise the seal or delete of the older chunk would never be acknowledged.
    """
    harness.appended(A, 0, DATA)
    harness.appended(B, 0, DATA)
    assert harness.appended(chunk(1, epoch=5), 0, DATA) == 50_000
    assert harness.sealed(A, 50_000, 5) is None
    assert harness.deleted(B, 5) is None


def test_higher_epoch_append_needs_durable_fence(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.disk.inject("sync", DiskFailed("sim", "EIO"), "fences-1")
    harness.append("higher", A, 50_000, b"x", epoch=9)
    harness.disk.settle()
    assert isinstance(harness.outcomes["higher"], DiskFailed)


def test_failed_fence_write_stops_all_writes(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.disk.inject("write", DiskFailed("sim", "EIO"), "fences-1")
    assert isinstance(harness.fenced(2, A), DiskFailed)
    assert harness.store.suspect
    for refused in (
        harness.appended(A, 50_000, b"x", epoch=2),
        harness.appended(chunk(5, 2), 0, b"x"),
        harness.sealed(A, 50_000, 2),
        harness.deleted(A, 2),
        harness.fenced(3),
    ):
        assert isinstance(refused, DiskFailed)
    assert harness.read(A, 0, 100) == DATA[:100]


def test_failed_fence_still_waits_for_appends(harness: DiskHarness) -> None:
    """One response decides the chunk's length, so no later append may be acknowledged beyond it."""
    harness.appended(A, 0, DATA)
    harness.disk.inject("write", DiskFailed("sim", "EIO"), "fences-1")
    other = chunk(volume=9).volume
    harness.store.fence(other, 2, (), harness.value_callback("other"))
    harness.append("under way", A, 50_000, DATA)
    while "other" not in harness.outcomes:
        assert harness.disk.step()
    assert "under way" not in harness.outcomes
    reported = list[object]()
    harness.store.fence(VOLUME, 2, (A,), lambda outcome: reported.append(harness.outcomes["under way"]))
    harness.disk.settle()
    assert reported == [100_000], "the append's outcome was known when the fence was answered"
    assert isinstance(harness.fenced(1, A), StaleEpoch), "refused, as long as the process lives"


def test_failed_fence_rewrite_stops_all_writes(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.restart()
    monkeypatch.setattr(harness.store._fence_store, "_n_records_max", 5)
    harness.appended(A, 0, DATA)
    harness.disk.settle()
    harness.disk.inject("write", DiskFailed("sim", "EIO"), "fences-1")
    outcomes = [harness.fenced(epoch, A) for epoch in range(2, 9)]
    assert isinstance(outcomes[0], tuple)
    assert isinstance(outcomes[-1], DiskFailed)
    assert harness.store.suspect
    assert isinstance(harness.appended(A, 50_000, b"x", epoch=9), DiskFailed)
    assert harness.read(A, 0, 100) == DATA[:100]
    reported = [epoch for epoch, outcome in enumerate(outcomes, 2) if isinstance(outcome, tuple)]
    harness.restart()
    assert isinstance(harness.fenced(max(reported) - 1, A), StaleEpoch), "acknowledged fences are durable"


def test_disk_outlives_more_deleted_volumes_than_the_initial_fence_file_holds(harness: DiskHarness) -> None:
    volumes, outcomes = [chunk(volume=number).volume for number in range(100, 17_000)], []
    for volume in volumes:
        harness.store.fence(volume, LAST_EPOCH, (), outcomes.append)
        if volume % 500 == 0:
            harness.disk.settle()
    harness.disk.settle()
    assert outcomes == [()] * len(volumes)
    harness.crash(Random(1))
    assert {harness.store.highest_epoch(volume) for volume in volumes} == {LAST_EPOCH}
    assert (harness.appended(A, 0, DATA), harness.events) == (len(DATA), [])


# --- sealing


def test_seal_fixes_the_length_permanently(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.appended(A, 50_000, DATA)
    assert isinstance(harness.sealed(A, 100_001), OffsetMismatch)
    assert isinstance(harness.sealed(A, -1), OffsetMismatch)
    assert isinstance(harness.sealed(B, 0), NotFound)
    assert harness.sealed(A, 50_000) is None
    for _ in range(2):
        assert harness.sealed(A, 50_000) is None
        other = harness.sealed(A, 100_000)
        assert isinstance(other, FragmentSealed)
        assert other.fields == (50_000,)
        assert harness.appended(A, 0, DATA) == 50_000, "a retry of what is stored"
        assert isinstance(harness.appended(A, 50_000, b"x"), FragmentSealed)
        assert harness.read(A, 0, 50_000) == DATA
        assert isinstance(harness.read(A, 49_999, 2), OffsetMismatch)
        harness.restart()


def test_repeated_seal_is_durable_when_acknowledged() -> None:
    for seed in range(20):
        harness = DiskHarness(seed)
        harness.disk.settle()
        harness.appended(A, 0, DATA)
        harness.store.seal(A, 1, 50_000, lambda error: None)
        for _ in range(2):
            harness.disk.step()  # written, not synced
        harness.kill()
        assert harness.sealed(A, 50_000) is None
        harness.crash(Random(seed))
        state = harness.state(A)
        assert state is not None
        assert state.sealed


def test_seal_is_rewritten_after_failed_sync() -> None:
    """After the restart the cache shows the seal, is clean, and syncs without an error."""
    for seed in range(20):
        harness = DiskHarness(seed)
        harness.disk.settle()
        harness.appended(A, 0, DATA)
        harness.disk.inject("sync", DiskFailed("sim", "EIO"), file_of(harness, A))
        assert isinstance(harness.sealed(A, 50_000), DiskFailed)
        harness.restart()
        assert harness.sealed(A, 50_000) is None
        harness.crash(Random(seed))
        state = harness.state(A)
        assert state is not None
        assert (state.length, state.sealed) == (50_000, True)


def test_a_seal_may_fall_inside_a_piece(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    assert harness.sealed(A, 20_000) is None
    harness.restart()
    assert harness.read(A, 0, 20_000) == DATA[:20_000]
    assert harness.sealed(A, 20_000) is None


def test_a_seal_waits_for_appends_and_takes_no_more(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.append("before", A, 50_000, b"x")
    for tag in ("seal", "again"):
        harness.store.seal(A, 1, 50_000, harness.value_callback(tag))
    harness.append("after", A, 50_001, b"y")
    harness.store.seal(A, 1, 50_001, harness.value_callback("other"))
    assert isinstance(harness.outcomes["after"], FragmentSealed)
    assert isinstance(harness.outcomes["other"], FragmentSealed)
    harness.disk.settle()
    assert (harness.outcomes["before"], harness.outcomes["seal"], harness.outcomes["again"]) == (
        50_001,
        None,
        None,
    )


# --- deleting


@pytest.mark.parametrize("sealed", [False, True])
def test_a_deleted_chunk_never_comes_back(harness: DiskHarness, sealed: bool) -> None:
    harness.appended(A, 0, DATA)
    if sealed:
        harness.sealed(A, 50_000)
    assert harness.deleted(A) is None
    for _ in range(2):
        assert harness.deleted(A) is None
        assert harness.state(A) is None
        assert isinstance(harness.read(A, 0, 1), NotFound)
        refused = harness.appended(A, 0, DATA)
        assert isinstance(refused, FragmentSealed)
        assert refused.fields == (0,)
        assert harness.store.stats().used_bytes == 0
        harness.restart()
    harness.fenced(2)
    assert isinstance(harness.appended(A, 0, DATA), StaleEpoch)
    assert isinstance(harness.appended(A, 0, DATA, epoch=2), FragmentSealed)


def test_delete_of_unknown_chunk_prevents_creation(harness: DiskHarness) -> None:
    assert harness.deleted(B) is None
    harness.restart()
    assert isinstance(harness.appended(B, 0, DATA), FragmentSealed)


def test_delete_waits_for_in_flight_appends(harness: DiskHarness) -> None:
    harness.appended(A, 0, b"")
    harness.append("append", A, 0, DATA)
    harness.store.delete(A, 1, harness.value_callback("delete"))
    harness.append("late", A, 50_000, b"x")
    harness.disk.settle()
    assert harness.outcomes["append"] == 50_000
    assert harness.outcomes["delete"] is None
    assert isinstance(harness.outcomes["late"], FragmentSealed)
    harness.restart()
    assert harness.state(A) is None


def test_repeated_delete_is_durable_when_acknowledged(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.appended(B, 0, DATA)
    harness.store.delete(A, 2, harness.value_callback("first"))
    harness.store.delete(A, 2, harness.value_callback("again"))
    while "again" not in harness.outcomes:
        harness.disk.step()
    assert harness.outcomes == {"first": None, "again": None}
    harness.disk.crash(Random(0))
    harness.open()
    assert harness.state(A) is None


def test_failed_delete_fails_again_on_retry(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    harness.disk.inject("write", DiskFailed("sim", "EIO"), file_of(harness, A))
    assert isinstance(harness.deleted(A), DiskFailed)
    assert isinstance(harness.deleted(A), DiskFailed)
    assert harness.state(A) is not None


def test_read_overtaken_by_delete_raises_not_found(harness: DiskHarness) -> None:
    harness.appended(A, 0, DATA)
    results = list[object]()
    harness.store.reads.submit_read(A, 0, 100, results.append)
    assert harness.deleted(A) is None
    assert isinstance(results[0], NotFound)
    assert not harness.events
    assert harness.store.reads.n_queued == 0, "its place in the queue is free"


def test_slots_are_used_again_and_too_many_are_removed(harness: DiskHarness) -> None:
    chunks = [chunk(number) for number in range(1, 21)]
    for chunk_id in chunks:
        harness.appended(chunk_id, 0, DATA)
    n_files = len(harness.disk.names("fragments"))
    for chunk_id in chunks:
        assert harness.deleted(chunk_id) is None
    assert len(harness.disk.names("fragments")) < n_files - 12
    for number in range(30, 33):
        assert harness.appended(chunk(number), 0, DATA[number:]) == 50_000 - number
    harness.restart()
    for number in range(30, 33):
        assert harness.read(chunk(number), 0, 50_000 - number) == DATA[number:]


# --- inventory


def test_the_inventory_is_paged_in_order(harness: DiskHarness) -> None:
    for number in (5, 1, 4, 2, 3):
        harness.appended(chunk(number), 0, bytes(number))
    first, complete = harness.store.inventory.page(None, 3)
    assert [(state.chunk.number, state.length) for state in first] == [(1, 1), (2, 2), (3, 3)]
    assert not complete
    rest, complete = harness.store.inventory.page(first[-1].chunk, 3)
    assert [state.chunk.number for state in rest] == [4, 5]
    assert complete
    facts = harness.store.stats()
    assert (facts.n_fragments, facts.suspect) == (5, False)
    assert 5 * FIRST_BYTES <= facts.used_bytes < 10 * FIRST_BYTES
    assert facts.capacity_bytes == facts.used_bytes + facts.free_bytes


def test_open_files_and_indexes_are_bounded(harness: DiskHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots_driver, "FILES_OPEN_MAX", 3)
    monkeypatch.setattr(fragment_reads, "INDEXES_MAX", 2)
    chunks = [chunk(number) for number in range(1, 9)]
    for _ in range(2):
        for chunk_id in chunks:
            offset = 0 if harness.state(chunk_id) is None else 1000
            assert harness.appended(chunk_id, offset, DATA[:1000]) == offset + 1000
    for chunk_id in chunks:
        assert harness.sealed(chunk_id, 2000) is None
    for chunk_id in chunks * 2:
        assert harness.read(chunk_id, 500, 1000) == DATA[500:1000] + DATA[:500]


def test_a_file_that_cannot_be_opened_changes_nothing(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests fail while files cannot be opened, and succeed afterwards."""

    def refuse(slot: int) -> DiskFile:
        raise DiskFailed("sim", "Too many open files")

    harness.appended(A, 0, DATA)
    with monkeypatch.context() as patched:
        patched.setattr(harness.store._slots, "file", refuse)
        for outcome in (
            harness.appended(A, 50_000, DATA),
            harness.appended(B, 0, DATA),
            harness.sealed(A, 50_000),
            harness.read(A, 0, 10),
        ):
            assert isinstance(outcome, DiskFailed)
    assert harness.appended(A, 50_000, DATA) == 100_000
    assert harness.appended(B, 0, DATA) == 50_000
    assert harness.sealed(A, 50_000) is None
    assert harness.read(A, 0, 10) == DATA[:10]


def test_descriptor_exhaustion_does_not_mark_disk_suspect(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = [chunk(number) for number in range(1, 12)]
    n_files = 4
    open_file = harness.disk.open

    def open_if_one_is_left(name, size=None, room=None):
        if len(harness.store._slots._files) >= n_files:
            raise Busy("the table of open files")
        return open_file(name, size, room)

    monkeypatch.setattr(harness.disk, "open", open_if_one_is_left)
    for _ in range(2):
        for chunk_id in chunks:
            offset = 0 if harness.state(chunk_id) is None else 1000
            assert harness.appended(chunk_id, offset, DATA[:1000]) == offset + 1000
    for chunk_id in chunks:
        assert harness.sealed(chunk_id, 2000) is None
        assert harness.read(chunk_id, 500, 1000) == DATA[500:1000] + DATA[:500]
    n_files = 0
    assert isinstance(harness.deleted(A), Busy)
    assert isinstance(harness.read(B, 0, 10), Busy)
    assert not harness.store.suspect
    n_files = 4
    assert harness.read(A, 0, 10) == DATA[:10], "it is still there"
    assert harness.deleted(A) is None
    assert harness.read(B, 0, 10) == DATA[:10]
    harness.restart()
    assert harness.state(A) is None


def test_foreign_disk_is_refused(harness: DiskHarness) -> None:
    with pytest.raises(AlreadyExists):
        format_disk(harness.disk, DISK, CLUSTER)

    def opened(disk: DiskId, cluster: str) -> None:
        FragmentStore(harness.disk, disk, cluster, lambda code, text: None).recover()

    with pytest.raises(NotAStore, match="cluster test"):
        opened(DISK, "other")
    with pytest.raises(NotAStore, match="disk 3"):
        opened(DiskId(4), CLUSTER)
    harness.disk.remove("superblock")
    with pytest.raises(NotAStore, match="superblock"):
        opened(DISK, CLUSTER)


def test_an_unknown_version_is_refused_and_nothing_changed(harness: DiskHarness) -> None:
    block = bytearray(harness.disk.peek("superblock", 0, 512))
    block[8] = 9
    block[508:] = crc32c(block[:508]).to_bytes(4, "little")
    harness.disk.replace_file("superblock", bytes(block))
    with pytest.raises(UnknownFormat, match="version 9"):
        harness.open()
