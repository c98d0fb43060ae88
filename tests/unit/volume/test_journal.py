"""The journal's phases, one by one. State machines in tests/integration/properties cover whole histories."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from blockstore.codec.files.control_record import JournalChunk
from blockstore.codec.files.fragment_file import RECORDS_MAX
from blockstore.codec.files.journal_record import (
    BatchRecord,
    ChunkOpenedRecord,
    ChunkSealedRecord,
    DeleteRecord,
    JournalRecord,
    MovedRecord,
    PutRecord,
    RestoreRecord,
    SkipRecord,
    sequences_of,
)
from blockstore.codec.messages import ANY, Extent, KeyWrite, Placement
from blockstore.config import APPEND_BYTES_MAX, JOURNAL_BATCH_BYTES_MAX, JOURNAL_BATCHES_IN_FLIGHT
from blockstore.errors import StaleEpoch, Unavailable
from blockstore.ids import ChunkId, DiskId, KiB, RequestId, SessionId, VolumeId
from blockstore.volume.journal.writer import (
    BATCH_RECORDS_MAX,
    CommittedBatch,
    Journal,
    JournalAppend,
    JournalPhase,
)

DISKS = (DiskId(1), DiskId(2))
PLACEMENT = Placement(1, 1, DISKS)
LATE = Unavailable("late")


def chunk(number: int) -> ChunkId:
    return ChunkId(VolumeId(1), 1, number)


def put(number: int, value: bytes = b"v", meta: bytes = b"") -> PutRecord:
    request = RequestId(SessionId(9), number)
    return PutRecord(request, 0, b"key", meta, len(value), 0, ANY, inline=True)


def delete(number: int) -> DeleteRecord:
    return DeleteRecord(RequestId(SessionId(9), number), 0, b"key", ANY)


def restore(number: int, n_keys: int) -> RestoreRecord:
    keys = tuple(b"%d" % index for index in range(n_keys))
    return RestoreRecord(RequestId(SessionId(9), number), 0, keys, 1)


def end(append: JournalAppend) -> int:
    return append.offset + len(append.header) + len(append.body)


@dataclass
class JournalHarness:
    journal: Journal

    def send(self) -> list[JournalAppend]:
        sent: list[JournalAppend] = []
        while (append := self.journal.next_append(0.0)) is not None:
            sent.append(append)
        return sent

    def acknowledge(self, append: JournalAppend) -> list[CommittedBatch]:
        committed: list[CommittedBatch] = []
        for shard in range(len(DISKS)):
            committed += self.journal.on_ack(append.writer, shard, end(append))
        return committed


@pytest.fixture
def harness() -> JournalHarness:
    """Return a journal whose first chunk is durably open."""
    instance = JournalHarness(Journal(SessionId(1), 1, {}))
    instance.journal.start_chunk(chunk(1), PLACEMENT, 100 * KiB)
    (opening,) = instance.send()
    instance.acknowledge(opening)
    return instance


def records(committed: list[CommittedBatch]) -> list[JournalRecord]:
    return [record for commit in committed for record in commit.batch.records]


def test_records_wait_for_first_chunk() -> None:
    journal = Journal(SessionId(1), 1, {})
    journal.add(put(1), b"v", "token")
    assert journal.next_append(0.0) is None
    assert journal.phase is JournalPhase.WAITING
    assert not journal.is_idle


def test_first_batch_opens_chunk_and_seals_previous() -> None:
    journal = JournalHarness(Journal(SessionId(1), 5, {chunk(7): 70}))
    journal.journal.start_chunk(chunk(8), PLACEMENT, 100 * KiB)
    (opening,) = journal.send()
    (committed,) = journal.acknowledge(opening)
    opened, sealed = committed.batch.records
    assert isinstance(opened, ChunkOpenedRecord)
    assert opened.chunk == chunk(8)
    assert sealed == ChunkSealedRecord(chunk(7), 70)
    assert committed.batch.base_sequence == 5


@pytest.mark.parametrize(("to", "sequences"), [(1_000, [2, 1_000, 1_001]), (1, [2, 3, 4])])
def test_sequences_continue_after_a_skip_and_never_go_back(harness, to, sequences):
    for record in (delete(1), SkipRecord(to), delete(2)):
        harness.journal.add(record, None, None)
    (first,) = harness.acknowledge(*harness.send())
    assert sequences_of(first.batch.base_sequence, first.batch.records) == sequences
    harness.journal.add(delete(3), None, None)
    (second,) = harness.acknowledge(*harness.send())
    assert second.batch.base_sequence == sequences[-1] + 1


def test_a_skip_that_was_not_acknowledged_leaves_no_gap_before_the_next_chunk(harness):
    harness.journal.add(SkipRecord(1_000), None, None)
    (lost,) = harness.send()
    harness.journal.on_failure(lost.writer, 0, LATE)
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, again = (harness.acknowledge(append)[0].batch for append in harness.send())
    assert opening.base_sequence == 2
    assert sequences_of(again.base_sequence, again.records) == [1_000]


def test_waiting_records_share_a_batch_in_order(harness: JournalHarness) -> None:
    for number in (1, 2, 3):
        harness.journal.add(put(number), b"v", number)
    (append,) = harness.send()
    (committed,) = harness.acknowledge(append)
    assert committed.tokens == (1, 2, 3)
    assert committed.batch.base_sequence == 2
    assert harness.journal.is_idle


def test_multi_key_record_counts_once_per_key(harness: JournalHarness) -> None:
    """A batch is applied in one step, and replay time must stay bounded by the record count."""
    before = harness.journal.written_records
    for number in range(6):
        harness.journal.add(restore(number, BATCH_RECORDS_MAX // 2), None, number)
    batches = [committed for append in harness.send() for committed in harness.acknowledge(append)]
    assert [len(committed.tokens) for committed in batches] == [2, 2, 2]
    assert harness.journal.written_records - before == 3 * BATCH_RECORDS_MAX


def test_a_batch_is_committed_when_the_last_member_has_it(harness: JournalHarness) -> None:
    harness.journal.add(put(1), b"v", "token")
    (append,) = harness.send()
    assert not harness.journal.on_ack(append.writer, 0, end(append))
    assert len(harness.journal.on_ack(append.writer, 1, end(append))) == 1


def test_batches_in_flight_are_bounded(harness: JournalHarness) -> None:
    sent: list[JournalAppend] = []
    for number in range(2 * JOURNAL_BATCHES_IN_FLIGHT):
        harness.journal.add(put(number), b"v", number)
        sent += harness.send()
    assert len(sent) == JOURNAL_BATCHES_IN_FLIGHT
    harness.acknowledge(sent[0])
    assert len(harness.send()) == 1, "all that waited shares one"


@pytest.mark.parametrize(("meta", "value"), [(b"m" * 16 * KiB, b""), (b"", b"v" * 100 * KiB), (b"", b"")])
def test_batch_never_exceeds_append_limit(meta: bytes, value: bytes) -> None:
    harness = JournalHarness(Journal(SessionId(1), 1, {}))
    harness.journal.start_chunk(chunk(1), PLACEMENT, 1 << 30)
    for number in range(1_000):
        harness.journal.add(put(number, value, meta), value, number)
    n_taken = 0
    while appends := harness.send():
        for append in appends:
            assert len(append.header) + len(append.body) <= JOURNAL_BATCH_BYTES_MAX < APPEND_BYTES_MAX
            n_taken += len([token for commit in harness.acknowledge(append) for token in commit.tokens])
    assert n_taken == 1_001


def test_a_record_costs_memory_also_without_a_value() -> None:
    journal = Journal(SessionId(1), 1, {})
    for number in range(100):
        journal.add(delete(number), None, number)
    assert journal.waiting_bytes >= 100 * 200
    journal.start_chunk(chunk(1), PLACEMENT, 100 * KiB)
    while journal.next_append(0.0) is not None:
        pass
    assert journal.waiting_bytes == 0


def test_a_batch_that_does_not_fit_lets_the_chunk_drain_first(harness: JournalHarness) -> None:
    harness.journal.add(put(1, b"v" * 60 * KiB), b"v" * 60 * KiB, "first")
    (first,) = harness.send()
    harness.journal.add(put(2, b"v" * 60 * KiB), b"v" * 60 * KiB, "second")
    assert harness.send() == []
    assert harness.journal.phase is JournalPhase.DRAINING
    (committed,) = harness.acknowledge(first)
    assert committed.tokens == ("first",)
    assert harness.journal.sealed_length == end(first)
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, second = harness.send()
    assert records(harness.acknowledge(opening))[1] == ChunkSealedRecord(chunk(1), end(first))
    (committed,) = harness.acknowledge(second)
    assert committed.tokens == ("second",)
    assert committed.batch.base_sequence == 5  # open, first, open, seal, second


def test_member_failure_seals_at_acknowledged_length_and_resends_rest(harness: JournalHarness) -> None:
    harness.journal.add(put(1), b"v", "first")
    (first,) = harness.send()
    harness.journal.add(put(2), b"v", "second")
    (second,) = harness.send()
    harness.acknowledge(first)
    harness.journal.on_ack(second.writer, 0, end(second))
    assert harness.journal.on_failure(second.writer, 1, LATE)
    assert harness.journal.phase is JournalPhase.WAITING
    assert harness.journal.sealed_length == end(first)
    assert not harness.journal.on_ack(second.writer, 1, end(second)), "too late: it was left behind"
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, again = harness.send()
    harness.acknowledge(opening)
    (committed,) = harness.acknowledge(again)
    assert committed.tokens == ("second",)


def test_chunk_without_acknowledged_data_is_discarded() -> None:
    harness = JournalHarness(Journal(SessionId(1), 1, {chunk(9): 90}))
    harness.journal.start_chunk(chunk(1), PLACEMENT, 100 * KiB)
    harness.journal.add(put(1), b"v", "token")
    opening, _ = harness.send()
    assert harness.journal.on_failure(opening.writer, 0, LATE)
    assert harness.journal.sealed_length == 0
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, again = harness.send()
    opened, sealed = records(harness.acknowledge(opening))
    assert isinstance(opened, ChunkOpenedRecord)
    assert opened.chunk == chunk(2)
    assert sealed == ChunkSealedRecord(chunk(9), 90)
    (committed,) = harness.acknowledge(again)
    assert committed.batch.base_sequence == 3


def test_journal_survives_consecutive_chunk_failures() -> None:
    harness = JournalHarness(Journal(SessionId(1), 1, {}))
    harness.journal.add(put(1), b"v", "token")
    for number in range(1, 6):
        harness.journal.start_chunk(chunk(number), PLACEMENT, 100 * KiB)
        opening, _ = harness.send()
        assert harness.journal.on_failure(opening.writer, number % 2, LATE)
        assert not harness.journal.on_failure(opening.writer, (number + 1) % 2, LATE)
    harness.journal.start_chunk(chunk(6), PLACEMENT, 100 * KiB)
    tokens = [
        token
        for append in harness.send()
        for commit in harness.acknowledge(append)
        for token in commit.tokens
    ]
    assert tokens == [None, "token"]


def test_stale_epoch_fences_journal(harness: JournalHarness) -> None:
    harness.journal.add(put(1), b"v", "token")
    (append,) = harness.send()
    assert harness.journal.on_failure(append.writer, 0, StaleEpoch(1, 1, 2))
    assert harness.journal.is_fenced


def test_control_record_lists_sealed_length_and_omits_failed_chunks(
    harness: JournalHarness,
) -> None:
    append_end = harness.journal.sealed_length
    named = (JournalChunk(chunk(1), DISKS, -1), JournalChunk(chunk(2), DISKS, -1))
    assert harness.journal.chunk_list_with(named, chunk(3), DISKS) == (
        JournalChunk(chunk(1), DISKS, append_end),
        JournalChunk(chunk(3), DISKS, -1),
    )


def test_small_appends_fill_a_fragments_log_before_its_data() -> None:
    """Otherwise a member would reject the next append and be treated as failed."""
    harness = JournalHarness(Journal(SessionId(1), 1, {}))
    harness.journal.start_chunk(chunk(1), PLACEMENT, 1 << 30)
    n_appends = 0
    while harness.journal.phase is not JournalPhase.WAITING:
        harness.journal.add(delete(n_appends), None, None)
        for append in harness.send():
            n_appends += 1
            harness.acknowledge(append)
    assert RECORDS_MAX * 0.98 < n_appends <= RECORDS_MAX


def test_chunks_that_waiting_records_refer_to_are_known(harness: JournalHarness) -> None:
    extents = (Extent(chunk(5), 0, 10, 10, 0),)
    record = PutRecord(RequestId(SessionId(9), 1), 0, b"key", b"", 10, 0, ANY, inline=False, extents=extents)
    harness.journal.add(record, None, None)
    assert harness.journal.referenced_chunks() == {chunk(5)}
    (append,) = harness.send()
    assert harness.journal.referenced_chunks() == {chunk(5)}
    harness.acknowledge(append)
    assert not harness.journal.referenced_chunks()


def test_full_store_rejects_waiting_puts_and_keeps_deletes(harness: JournalHarness) -> None:
    harness.journal.add(put(1), b"v", "on its way")
    harness.journal.add(delete(2), None, "delete on its way")
    (sent,) = harness.send()
    assert harness.journal.on_failure(sent.writer, 0, LATE)
    harness.journal.add(put(3), b"v", "waits")
    harness.journal.add(delete(4), None, "delete waits")
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    assert harness.journal.refuse_puts() == ["waits", "on its way"]
    committed: list[CommittedBatch] = []
    while (append := harness.journal.next_append(0.0)) is not None:
        committed += harness.acknowledge(append)
    tokens = [token for commit in committed for token in commit.tokens if token is not None]
    assert tokens == ["delete on its way", "delete waits"]
    assert not any(isinstance(record, PutRecord) for record in records(committed))
    assert harness.journal.is_idle
    assert harness.journal.waiting_bytes == 0


# --- after a failure, and more than once


def test_seal_record_is_resent_until_durable(harness: JournalHarness) -> None:
    journal = harness.journal
    journal.add(put(1), b"v", 1)
    (append,) = harness.send()
    assert journal.on_failure(append.writer, 0, LATE)
    ended = ChunkSealedRecord(chunk(1), journal.sealed_length)
    for number in (2, 3):  # the first of them fails before anything in it is durable
        journal.start_chunk(chunk(number), PLACEMENT, 100 * KiB)
        opening, *_ = harness.send()
        assert ended in journal._placed[0].batch.records
        if number == 2:
            assert journal.on_failure(opening.writer, 0, LATE)
    assert ended in records(harness.acknowledge(opening))
    journal.on_failure(opening.writer, 0, LATE)
    journal.start_chunk(chunk(4), PLACEMENT, 100 * KiB)
    opening, *_ = harness.send()
    seals = [record for record in journal._placed[0].batch.records if isinstance(record, ChunkSealedRecord)]
    assert [record.chunk for record in seals] == [chunk(3)]


def test_responses_for_abandoned_chunk_are_ignored(harness: JournalHarness) -> None:
    journal = harness.journal
    journal.add(put(1), b"v", 1)
    (append,) = harness.send()
    assert journal.on_failure(append.writer, 0, LATE)
    assert not journal.on_failure(append.writer, 1, StaleEpoch(VolumeId(1), 1, 2))
    assert not journal.is_fenced
    assert harness.acknowledge(append) == []
    assert journal.writer.late(1e9) == []
    journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, again = harness.send()
    assert harness.acknowledge(append) == []
    assert not journal.on_failure(append.writer, 1, LATE)
    harness.acknowledge(opening)
    assert [commit.tokens for commit in harness.acknowledge(again)] == [(1,)]


def test_fencing_is_permanent(harness: JournalHarness) -> None:
    journal = harness.journal
    journal.add(put(1), b"v", 1)
    (append,) = harness.send()
    journal.on_failure(append.writer, 0, StaleEpoch(VolumeId(1), 1, 2))
    journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    opening, *_ = harness.send()
    journal.on_failure(opening.writer, 0, LATE)
    assert journal.is_fenced


def test_journal_is_due_while_it_needs_a_batch_or_chunk(harness: JournalHarness) -> None:
    journal = harness.journal
    assert not journal.is_due
    journal.add(put(1), b"v", 1)
    assert journal.is_due
    (append,) = harness.send()
    assert not journal.is_due
    journal.on_failure(append.writer, 0, LATE)
    assert journal.is_due
    journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    assert journal.is_due
    harness.send()
    assert not journal.is_due


def test_referenced_chunks_are_tracked_until_commit(harness: JournalHarness) -> None:
    extents = {number: Extent(chunk(number), 0, 1, 1, 0) for number in (11, 12, 13)}
    request = RequestId(SessionId(9), 1)
    change = KeyWrite(b"k", b"", 1, 0, ANY, (extents[12],))
    for record in (
        PutRecord(request, 0, b"k", b"", 1, 0, ANY, False, (extents[11],)),
        BatchRecord(request, 0, (change,)),
        MovedRecord(((b"k", 1, (extents[13],)),)),
    ):
        harness.journal.add(record, None, None)
    expected = {chunk(number) for number in extents}
    assert harness.journal.referenced_chunks() == expected
    (append,) = harness.send()
    assert harness.journal.referenced_chunks() == expected
    harness.journal.on_failure(append.writer, 0, LATE)
    assert harness.journal.referenced_chunks() == expected
    harness.journal.start_chunk(chunk(2), PLACEMENT, 100 * KiB)
    for append in harness.send():
        harness.acknowledge(append)
    assert harness.journal.referenced_chunks() == frozenset()


@pytest.mark.parametrize(
    "record",
    [
        MovedRecord(((b"k" * 1_000, 1, (Extent(chunk(1), 0, 1, 1, 0),) * 5),) * 10),
        BatchRecord(RequestId(SessionId(9), 1), 0, (KeyWrite(b"k" * 900, b"m" * 900, 0, 0, ANY),) * 10),
        BatchRecord(RequestId(SessionId(9), 1), 0, (), ((b"k" * 1_000, 1),) * 10),
        RestoreRecord(RequestId(SessionId(9), 1), 0, (b"k" * 500,) * 10, 1, (b"t" * 500,) * 10),
        DeleteRecord(RequestId(SessionId(9), 1), 0, b"k" * 10_000, ANY),
    ],
)
def test_record_size_estimate_is_an_upper_bound(harness: JournalHarness, record: JournalRecord) -> None:
    harness.journal.add(record, None, None)
    counted = harness.journal.waiting_bytes
    assert counted >= 10_000
    (append,) = harness.send()
    assert len(append.body) <= counted
    assert harness.journal.waiting_bytes == 0
