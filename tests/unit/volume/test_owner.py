"""Request and chunk handling in the owner core, without a node."""

from __future__ import annotations

import random

import pytest

from blockstore.chunk.writer import ChunkWriter
from blockstore.codec.files.journal_record import (
    BatchRecord,
    ChunkOpenedRecord,
    ChunkSealedRecord,
    DeleteRecord,
    JournalRecord,
    PutRecord,
)
from blockstore.codec.files.run_file import Result, StoredVersion
from blockstore.codec.messages import ANY, Extent, Failed, FragmentState, KeyWrite, Placement, WriteResponse
from blockstore.config import (
    OWNER_QUEUE_BYTES_MAX,
    SESSION_CHUNKS_OPEN_MAX,
    SESSION_IDLE_SECONDS,
    SESSION_RESULTS_MAX,
)
from blockstore.errors import BlockStoreError, Busy, InvalidRequest
from blockstore.ids import ChunkId, DiskId, RequestId, SessionId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.volume.chunks import indexes
from blockstore.volume.chunks.allocator import ChunkAllocator
from blockstore.volume.chunks.table import DATA, RUN
from blockstore.volume.journal import owner
from blockstore.volume.journal.owner import REFUSED_SECONDS, OwnerCore, PendingSeal
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.journal.writer import Journal
from blockstore.volume.lsm.sorted_run import BlocksMissing
from blockstore.volume.lsm.versioned_map import VersionedMap
from tests.support.lsm_runs import RunStore

VOLUME = VolumeId(7)
PLACEMENT = Placement(1, 1, (DiskId(1), DiskId(2)))
CLIENT = SessionId(9)


class OwnerHarness:
    """An owner whose two journal members acknowledge on demand."""

    def __init__(self) -> None:
        self.state = VolumeState(VOLUME, VersionedMap(0))
        self.journal = Journal(SessionId(1), 1, {})
        allocator = ChunkAllocator(VOLUME, 1, random.Random(1))
        self.owner = OwnerCore(self.state, self.journal, allocator, 1, 0.0, lambda chunk, offset, value: None)
        self.journal.start_chunk(ChunkId(VOLUME, 1, 1), PLACEMENT, 100_000)
        self.results: list[Result | BlockStoreError] = []
        self.now = 0.0
        self.n_requests = 0
        self.commit()

    def request(self) -> RequestId:
        self.n_requests += 1
        return RequestId(CLIENT, self.n_requests)

    def commit(self) -> None:
        """Make all waiting records durable on both members."""
        while (append := self.journal.next_append(0.0)) is not None:
            self.acknowledge(append.writer, append.offset + len(append.header) + len(append.body))

    def acknowledge(self, writer: ChunkWriter, length: int) -> None:
        for shard in (0, 1):
            for committed in self.journal.on_ack(writer, shard, length):
                self.owner.apply(committed)

    def submit(self, request: RequestId, record: JournalRecord) -> None:
        self.owner.expect(request, self.results.append)
        self.owner.submit(request, record, None)

    def open_data_chunk(self, number: int, length: int) -> ChunkId:
        """A chunk that the client was granted, wrote and finished."""
        chunk, request = ChunkId(VOLUME, 1, number), self.request()
        record = ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, DATA)
        self.submit(request, record)
        self.journal.add(ChunkSealedRecord(chunk, length), None, None)
        self.commit()
        return chunk

    def put(self, key: bytes, chunk: ChunkId, offset: int = 0) -> RequestId:
        request = self.request()
        extents = (Extent(chunk, offset, 10, 10, 0),)
        record = PutRecord(request, 0, key, b"m", 10, 0, ANY, False, extents)
        self.submit(request, record)
        return request

    def delete(self, key: bytes) -> None:
        request = self.request()
        self.submit(request, DeleteRecord(request, 0, key, ANY))

    def drop_dead(self) -> None:
        self.owner.drop_dead(frozenset({ChunkId(VOLUME, 1, 1)}), self.now)

    @property
    def dropped(self) -> list[ChunkId]:
        """The chunks dropped since the last call."""
        return [chunk for chunk, _ in self.state.chunks.take_dropped()]


def test_unreferenced_chunk_is_dropped_once_record_is_durable() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    harness.put(b"key", chunk)
    harness.delete(b"key")
    harness.commit()
    harness.drop_dead()
    assert not harness.dropped
    harness.commit()
    assert harness.dropped == [chunk]
    assert harness.state.chunks.find(chunk) is None


def test_chunk_is_kept_while_a_put_waits_in_journal() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 20)
    harness.put(b"other", chunk, offset=10)
    harness.delete(b"other")
    harness.commit()
    harness.put(b"key", chunk)
    harness.drop_dead()
    harness.commit()
    assert not harness.dropped
    assert isinstance(harness.results[-1], WriteResponse)
    version = harness.state.map.find(b"key")
    assert version is not None
    assert harness.state.chunks.placements_of(version.extents) == {chunk: PLACEMENT}


def test_chunk_is_kept_while_a_put_is_in_flight() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    harness.put(b"key", chunk)
    append = harness.journal.next_append(0.0)
    assert append is not None
    harness.drop_dead()
    harness.acknowledge(append.writer, append.offset + len(append.header) + len(append.body))
    harness.commit()
    assert not harness.dropped


def test_put_after_chunk_drop_is_rejected() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    harness.put(b"key", chunk)
    harness.delete(b"key")
    harness.commit()
    harness.drop_dead()
    harness.put(b"key", chunk)
    harness.commit()
    assert harness.dropped == [chunk]
    refused = harness.results[-1]
    assert isinstance(refused, Failed)
    assert refused.name == "StaleEpoch"


def test_duplicate_request_is_applied_once_and_both_get_the_result() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    request = harness.put(b"key", chunk)
    again: list[Result | BlockStoreError] = []
    assert harness.owner.handle_duplicate(request, 0.0, again.append)
    harness.commit()
    assert again == [harness.results[-1]]
    assert harness.owner.handle_duplicate(request, 0.0, again.append)  # and when it is done
    assert again[0] == again[1]
    assert harness.owner.n_pending == 0


def test_drop_is_requested_only_once() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    harness.put(b"key", chunk)
    harness.delete(b"key")
    harness.commit()
    harness.drop_dead()
    harness.drop_dead()
    assert harness.owner.n_pending == 1


def test_a_large_values_first_chunk_is_kept_until_the_value_is_committed() -> None:
    harness = OwnerHarness()
    first = harness.open_data_chunk(2, 10)
    harness.now = 60.0
    harness.drop_dead()
    harness.commit()
    assert not harness.dropped
    harness.put(b"key", first)
    harness.commit()
    assert isinstance(harness.results[-1], WriteResponse)


def test_uncommitted_chunk_is_dropped_after_session_expires() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    harness.drop_dead()
    harness.now = SESSION_IDLE_SECONDS + 1.0
    harness.drop_dead()
    harness.commit()
    assert harness.dropped == [chunk]


def test_extents_of_rejected_put_are_garbage() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 10)
    request = harness.request()
    extents = (Extent(chunk, 0, 10, 10, 0),)
    record = PutRecord(request, 0, b"key", b"m", 10, 0, 12345, False, extents)
    harness.submit(request, record)
    harness.commit()
    assert isinstance(harness.results[-1], Failed)
    harness.drop_dead()
    harness.commit()
    assert harness.dropped == [chunk]


def test_run_chunk_is_kept_during_checkpoint() -> None:
    harness = OwnerHarness()
    chunk = ChunkId(VOLUME, 1, 2)
    request = harness.journal.own_request()
    record = ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, RUN)
    harness.submit(request, record)
    harness.journal.add(ChunkSealedRecord(chunk, 1_000), None, None)
    harness.commit()
    needed = frozenset({ChunkId(VOLUME, 1, 1)})
    harness.owner.drop_dead(needed, 0.0, runs_too=False)
    harness.commit()
    assert not harness.dropped
    harness.owner.drop_dead(needed, 0.0)
    harness.commit()
    assert harness.dropped == [chunk]


def grant(harness: OwnerHarness, number: int) -> ChunkId:
    """Grant an open chunk to the client."""
    chunk, request = ChunkId(VOLUME, 1, number), harness.request()
    record = ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, DATA)
    harness.submit(request, record)
    harness.commit()
    return chunk


def test_members_are_notified_once_seal_is_durable() -> None:
    harness = OwnerHarness()
    chunk = grant(harness, 2)
    harness.owner.finish_granted(CLIENT, [(chunk, 70)])
    harness.owner.finish_granted(CLIENT, [(chunk, 70)])
    assert harness.owner.take_sealed() == []
    harness.commit()
    assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, 70)]
    assert harness.owner.take_sealed() == []


def test_members_are_sealed_after_a_reference_that_waited_in_the_journal() -> None:
    harness = OwnerHarness()
    chunk = grant(harness, 2)
    harness.put(b"key", chunk, offset=40)
    harness.owner.end_chunk(chunk, [])
    harness.commit()
    assert isinstance(harness.results[-1], WriteResponse)
    assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, 50)]


def test_only_own_session_seals_chunk_and_not_below_committed() -> None:
    harness = OwnerHarness()
    chunk = grant(harness, 2)
    harness.put(b"key", chunk, offset=40)
    harness.commit()
    harness.owner.finish_granted(SessionId(8), [(chunk, 70)])
    harness.owner.finish_granted(CLIENT, [(chunk, 40)])
    harness.owner.finish_granted(CLIENT, [(ChunkId(VOLUME, 1, 1), 70), (ChunkId(VOLUME, 9, 9), 70)])
    harness.commit()
    assert harness.owner.take_sealed() == []
    assert harness.state.chunks.open_chunks(DATA)


@pytest.mark.parametrize(
    ("whose", "n_members", "is_sealed", "length"),
    [("client", 2, False, 70), ("client", 1, False, 0), ("client", 1, True, 70), ("client", 0, False, 0),
     ("owner", 1, False, 70), ("run", 1, False, 70)],
)  # fmt: skip
def test_unreadable_client_chunk_is_sealed_at_last_reference(
    whose: str, n_members: int, is_sealed: bool, length: int
) -> None:
    """A client whose put is rejected writes again, but the owner's own moves are never rejected."""
    harness, chunk = OwnerHarness(), ChunkId(VOLUME, 1, 2)
    request = harness.request() if whose == "client" else harness.journal.own_request()
    coded = Placement(2, 1, (DiskId(1), DiskId(2), DiskId(3)))
    purpose = RUN if whose == "run" else DATA
    harness.submit(request, ChunkOpenedRecord(request, 0, chunk, coded, 1_000, purpose))
    harness.commit()
    states = [FragmentState(DiskId(n + 1), chunk, 70, is_sealed, shard_index=n) for n in range(n_members)]
    harness.owner.end_chunk(chunk, states)
    harness.commit()
    entry = harness.state.chunks.find(chunk)
    assert entry is not None
    assert entry.length == length


def test_idle_chunk_is_never_sealed_below_a_waiting_put() -> None:
    """The journal stalls for longer than the session timeout."""
    harness = OwnerHarness()
    chunk = grant(harness, 2)
    harness.owner.end_idle_grants(0.0)
    harness.put(b"key", chunk)
    harness.owner.end_idle_grants(SESSION_IDLE_SECONDS + 1.0)
    harness.commit()
    assert isinstance(harness.results[-1], WriteResponse)
    assert harness.owner.take_sealed() == [], "a session with a request in flight is alive"
    harness.owner.end_idle_grants(2 * SESSION_IDLE_SECONDS + 2.0)
    harness.commit()
    assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, 10)]


def test_chunks_of_put_that_ran_out_of_space_are_reclaimed() -> None:
    """This holds even if the client keeps sending requests."""
    harness = OwnerHarness()
    written = harness.open_data_chunk(2, 1_000)
    harness.owner.refuse_chunk(CLIENT, 0.0)
    for harness.now in (0.0, REFUSED_SECONDS - 1.0):
        harness.owner.refuse_chunk(CLIENT, harness.now)
        harness.drop_dead()
        harness.commit()
        assert harness.dropped == []
    harness.now = REFUSED_SECONDS + 1.0
    assert not harness.owner.handle_duplicate(RequestId(CLIENT, 1_000), harness.now, harness.results.append)
    harness.drop_dead()
    harness.commit()
    assert harness.dropped == [written]


def test_unfinished_chunks_are_dropped_when_last_client_leaves() -> None:
    harness = OwnerHarness()
    finished, unfinished, in_use = harness.open_data_chunk(2, 1_000), grant(harness, 3), grant(harness, 4)
    harness.put(b"key", in_use)
    harness.commit()
    assert not harness.owner.end_abandoned(1.0)
    harness.owner.is_alone = True
    assert harness.owner.end_abandoned(1.0)
    harness.commit()
    harness.drop_dead()
    harness.commit()
    assert sorted(harness.dropped) == [finished, unfinished]
    assert harness.state.chunks.find(in_use) is not None


def test_active_session_keeps_its_grants() -> None:
    harness = OwnerHarness()
    chunk = grant(harness, 2)
    harness.owner.end_idle_grants(0.0)
    unknown = RequestId(CLIENT, 1_000)
    assert not harness.owner.handle_duplicate(unknown, SESSION_IDLE_SECONDS, harness.results.append)
    harness.owner.end_idle_grants(SESSION_IDLE_SECONDS + 1.0)
    harness.commit()
    assert harness.owner.take_sealed() == []
    assert [chunk_id for chunk_id, _ in harness.state.chunks.open_chunks(DATA)] == [chunk]


def test_a_session_has_a_bounded_number_of_open_chunks() -> None:
    harness = OwnerHarness()
    harness.owner.allocator = ChunkAllocator(VOLUME, 2, random.Random(1))

    def opening() -> ChunkOpenedRecord:
        policy = Policy.parse("replicated(2)")
        groups, live = ((DiskId(1), DiskId(2)),), {DiskId(1), DiskId(2)}
        return harness.owner.build_open_record(policy, DATA, harness.request(), 0, groups, live, (), 0.0)

    for _ in range(SESSION_CHUNKS_OPEN_MAX):
        record = opening()
        harness.submit(record.request, record)
        harness.commit()
    with pytest.raises(Busy, match="open chunks"):
        opening()


def test_shutdown_returns_all_waiters() -> None:
    harness = OwnerHarness()
    request = harness.put(b"key", ChunkId(VOLUME, 1, 1))
    again: list[Result | BlockStoreError] = []
    assert harness.owner.handle_duplicate(request, 0.0, again.append)
    waiting = harness.owner.abandon_all()
    assert len(waiting) == 2
    assert harness.owner.n_pending == 0


# --- keys whose states are on disk


def stored_key(harness: OwnerHarness) -> RunStore:
    """Store one key in a run, with nothing cached in memory."""
    chunk = harness.open_data_chunk(2, 100)
    harness.put(b"key", chunk)
    harness.commit()
    runs = RunStore(VOLUME)
    runs.flush(harness.state.map)
    return runs


def test_record_enters_journal_only_when_its_keys_are_loaded() -> None:
    harness = OwnerHarness()
    runs = stored_key(harness)
    request = harness.request()
    record = DeleteRecord(request, 0, b"key", ANY)
    harness.owner.expect(request, harness.results.append)
    with pytest.raises(BlocksMissing) as missing:
        harness.owner.submit(request, record, None)
    harness.commit()
    assert len(harness.results) == 2, "it waits"
    runs.fetch(missing.value)
    harness.owner.submit(request, record, None)
    for run in harness.state.map.runs:
        run.forget()
    harness.commit()
    assert isinstance(harness.results[-1], WriteResponse)
    runs.flush(harness.state.map)
    with pytest.raises(BlocksMissing):
        harness.state.map.find(b"key")  # the key is no longer pinned


def test_rejected_request_leaves_no_pinned_keys() -> None:
    harness = OwnerHarness()
    runs = stored_key(harness)
    for is_pinned in (False, True):
        request = harness.request()
        harness.owner.expect(request, harness.results.append)
        if is_pinned:
            record = DeleteRecord(request, 0, b"key", ANY)
            runs.asked(lambda: harness.owner.submit(request, record, None))  # noqa: B023
            harness.state.map.runs[0].forget()
        harness.owner.refuse([request], Busy("too much"))
        assert isinstance(harness.results[-1], Busy)
    runs.flush(harness.state.map)
    for number in range(10):
        harness.state.map.put(b"other-%d" % number, StoredVersion(90 + number, b"m"), 0)
    runs.flush(harness.state.map)
    with pytest.raises(BlocksMissing):
        harness.state.map.find(b"key")


def test_purge_resumes_after_fetching_blocks() -> None:
    harness = OwnerHarness()
    runs, keys = RunStore(VOLUME), harness.state.map
    for number in range(6):
        keys.put(b"%d" % number, StoredVersion(2 * number + 1, b"m"), 0)
        keys.put(b"%d" % number, StoredVersion(2 * number + 2, b"m"), 2 * number + 1)
    runs.flush(keys)
    harness.state.history_to_purge = True
    n_slices = 0
    while runs.asked(lambda: harness.owner.purge_some(2)):
        n_slices += 1
    assert n_slices >= 3
    runs.flush(keys)
    assert [len(runs.asked(lambda: keys.versions(b"%d" % number))) for number in range(6)] == [1] * 6  # noqa: B023
    assert not harness.owner.purge_some(2)


def test_snapshot_deleted_during_purge_is_also_purged() -> None:
    harness = OwnerHarness()
    runs, keys = RunStore(VOLUME), harness.state.map
    for number in range(6):
        keys.put(b"%d" % number, StoredVersion(number + 1, b"m"), 0)
    harness.state.history_to_purge = True
    assert runs.asked(lambda: harness.owner.purge_some(2))
    keys.put(b"0", StoredVersion(20, b"m"), 1)  # the second snapshot saw the old version
    harness.state.history_to_purge = True
    while runs.asked(lambda: harness.owner.purge_some(2)):
        pass
    assert len(runs.asked(lambda: keys.versions(b"0"))) == 1


# --- rejected requests


def test_a_request_that_was_settled_is_not_applied_again() -> None:
    harness = OwnerHarness()
    first, second = harness.request(), harness.request()
    harness.submit(first, DeleteRecord(first, 0, b"key", ANY))
    harness.submit(second, DeleteRecord(second, second.number, b"key", ANY))
    harness.commit()
    with pytest.raises(InvalidRequest, match="completed"):
        harness.owner.handle_duplicate(first, 0.0, harness.results.append)
    assert harness.owner.handle_duplicate(second, 0.0, harness.results.append)
    assert harness.results[-1] == harness.results[-2]


def test_requests_in_flight_per_session_are_bounded() -> None:
    harness = OwnerHarness()
    requests = [harness.request() for _ in range(SESSION_RESULTS_MAX)]
    for request in requests:
        assert not harness.owner.handle_duplicate(request, 0.0, harness.results.append)
        harness.submit(request, DeleteRecord(request, 0, b"key", ANY))
    with pytest.raises(Busy):
        harness.owner.handle_duplicate(harness.request(), 0.0, harness.results.append)
    assert harness.owner.handle_duplicate(requests[0], 0.0, harness.results.append), (
        "a retry does not count against the limit"
    )
    assert not harness.owner.handle_duplicate(RequestId(SessionId(8), 1), 0.0, harness.results.append)
    harness.commit()
    assert len(harness.results) == SESSION_RESULTS_MAX + 1
    assert not harness.owner.handle_duplicate(harness.request(), 0.0, harness.results.append)


def test_session_is_throttled_until_it_settles_results(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(owner, "SESSION_UNSETTLED_MAX", 10)
    harness = OwnerHarness()
    for number in range(10):
        assert not harness.owner.handle_duplicate(RequestId(CLIENT, number + 1), 0.0, harness.results.append)
        request = harness.request()
        harness.submit(request, DeleteRecord(request, 0, b"key", ANY))
        harness.commit()
    with pytest.raises(Busy):
        harness.owner.handle_duplicate(harness.request(), 0.0, harness.results.append)
    request = harness.request()
    harness.submit(request, DeleteRecord(request, request.number, b"key", ANY))
    harness.commit()
    assert not harness.owner.handle_duplicate(harness.request(), 0.0, harness.results.append)


@pytest.mark.parametrize("ends", ["committed", "refused"])
def test_queue_reservation_is_released_on_commit_or_rejection(ends: str) -> None:
    harness = OwnerHarness()
    for _ in range(3):
        request = harness.request()
        assert not harness.owner.handle_duplicate(request, 0.0, harness.results.append)
        harness.owner.expect(request, harness.results.append, OWNER_QUEUE_BYTES_MAX + 1)
        with pytest.raises(Busy):
            harness.owner.handle_duplicate(harness.request(), 0.0, harness.results.append)
        if ends == "refused":
            harness.owner.refuse((request,), Busy("its disks"))
        else:
            harness.owner.submit(request, DeleteRecord(request, 0, b"key", ANY), None)
            harness.commit()
    assert len(harness.results) == 3
    assert harness.owner.n_pending == 0


@pytest.mark.parametrize("what", ["dead", "to empty", "tiny"])
def test_chunk_is_not_collected_while_a_put_refers_to_it(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexes, "TINY_SHARE", 2)
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 30)
    harness.put(b"a", chunk, offset=0)
    harness.put(b"b", chunk, offset=10)
    harness.commit()
    if what == "dead":
        harness.delete(b"a")
        harness.delete(b"b")
        harness.commit()

    def found() -> list[ChunkId]:
        needed, now = frozenset({ChunkId(VOLUME, 1, 1)}), harness.now
        if what == "dead":
            entries = harness.owner.dead_chunks(needed, now)
        elif what == "tiny":
            entries = harness.owner.tiny_chunks(needed, now)
        else:
            policy = Policy.parse("replicated(3)")  # differs from the chunk's policy
            entries = harness.owner.chunks_to_pack(needed, now, policy, journals_too=True)
        return [chunk_id for chunk_id, _ in entries]

    assert found() == []  # part of the chunk is not referenced by any put yet
    harness.put(b"c", chunk, offset=20)
    assert found() == []
    harness.commit()
    if what == "dead":
        assert found() == []
        harness.delete(b"c")
        harness.commit()
    assert found() == [chunk]


def test_put_bytes_and_client_placed_bytes_are_counted() -> None:
    harness = OwnerHarness()
    chunk = harness.open_data_chunk(2, 30)
    harness.put(b"a", chunk)
    request = harness.request()
    record = PutRecord(request, 0, b"b", b"", 3, 0, ANY, inline=True)
    harness.owner.expect(request, harness.results.append)
    harness.owner.submit(request, record, b"abc")
    request = harness.request()
    changes = (
        KeyWrite(b"c", b"", 4, 0, ANY),
        KeyWrite(b"d", b"", 10, 0, ANY, (Extent(chunk, 10, 10, 10, 0),)),
    )
    harness.owner.expect(request, harness.results.append)
    harness.owner.submit(request, BatchRecord(request, 0, changes), b"abcd")
    harness.commit()
    assert (harness.owner.put_bytes, harness.owner.placed_bytes) == (10 + 3 + 14, 20)


def test_inline_values_are_cached_at_their_extents() -> None:
    harness, cached = OwnerHarness(), dict[tuple[ChunkId, int], bytes]()

    def keep(chunk: ChunkId, offset: int, value: bytes) -> None:
        cached[chunk, offset] = bytes(value)

    harness.owner._cache_value = keep
    values = {b"a": b"one", b"b": b"", b"c": b"three", b"d": b"4", b"e": b"fifth"}
    for _ in range(2):
        for keys in ((b"a",), (b"b",), (b"c", b"d"), (b"e",)):
            request, content = harness.request(), b"".join(values[key] for key in keys)
            record: JournalRecord
            if len(keys) == 1:
                record = PutRecord(request, 0, keys[0], b"", len(content), 0, ANY, inline=True)
            else:
                changes = tuple(KeyWrite(key, b"", len(values[key]), 0, ANY) for key in keys)
                record = BatchRecord(request, 0, changes)
            harness.owner.expect(request, harness.results.append)
            harness.owner.submit(request, record, content)
        harness.commit()
    for key, value in values.items():
        version = harness.state.map.find(key)
        assert version is not None
        assert b"".join(cached[extent.chunk, extent.offset] for extent in version.extents) == value
    writer = harness.journal.writer
    assert writer is not None
    assert harness.owner.applied_to == (writer.chunk, writer.acknowledged), "where a checkpoint begins"


def test_completed_requests_free_session_slots() -> None:
    harness = OwnerHarness()
    for _ in range(3):
        requests = [harness.request() for _ in range(SESSION_RESULTS_MAX)]
        for request in requests:
            assert not harness.owner.handle_duplicate(request, 0.0, harness.results.append)
            harness.submit(request, DeleteRecord(request, request.number, b"key", ANY))
        harness.owner.journal.add(ChunkSealedRecord(ChunkId(VOLUME, 1, 99), 1), None, None)
        harness.commit()
    assert harness.owner._in_flight == {}


def test_chunk_is_sealed_once_and_within_capacity() -> None:
    harness = OwnerHarness()
    request, chunk = harness.request(), ChunkId(VOLUME, 1, 2)
    harness.submit(request, ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, DATA))
    harness.commit()
    for length in (1_001, -1):
        harness.owner.finish_granted(CLIENT, [(chunk, length)])
        harness.commit()
        assert harness.owner.take_sealed() == []
    for length in (1_000, 500):
        harness.owner.finish_granted(CLIENT, [(chunk, length)])
    harness.commit()
    assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, 1_000)]
    harness.owner.finish_granted(CLIENT, [(chunk, 1_000)])
    harness.commit()
    assert harness.owner.take_sealed() == []


def test_own_chunk_is_not_cut_by_one_recovered_length() -> None:
    """The checkpoint that is being written refers to the chunk only later, and nothing checks that."""
    harness, chunk = OwnerHarness(), ChunkId(VOLUME, 1, 2)
    short, intact = (FragmentState(DiskId(n), chunk, 100 * n, False, is_known=False) for n in (1, 2))
    request = harness.journal.own_request()
    harness.submit(request, ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, RUN))
    harness.commit()
    harness.owner.end_chunk(chunk, [short], is_complete=False)
    harness.owner.end_chunk(chunk, [short, intact])
    harness.commit()
    assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, 200)]


def test_damaged_member_sets_chunk_length_only_as_last_resort() -> None:
    def state(disk: int, length: int, *, damaged: bool) -> FragmentState:
        return FragmentState(DiskId(disk), ChunkId(VOLUME, 1, 2), length, False, False, damaged)

    for members, length in (
        ([state(1, 100, damaged=True), state(2, 300, damaged=False)], 300),
        ([state(1, 100, damaged=True), state(2, 300, damaged=True)], 300),
        ([], 0),
    ):
        harness, chunk = OwnerHarness(), ChunkId(VOLUME, 1, 2)
        request = harness.journal.own_request()
        harness.submit(request, ChunkOpenedRecord(request, 0, chunk, PLACEMENT, 1_000, RUN))
        harness.commit()
        harness.owner.end_chunk(chunk, members)
        harness.owner.end_chunk(ChunkId(VOLUME, 1, 77), members)  # it is gone
        harness.commit()
        assert harness.owner.take_sealed() == [PendingSeal(chunk, PLACEMENT.disks, length)]
