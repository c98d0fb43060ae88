"""The core simulation's checkers accept valid histories and reject invalid ones."""

from __future__ import annotations

import pytest

from blockstore.codec.files.journal_record import DeleteRecord, PutRecord
from blockstore.codec.files.raft_messages import COMMAND, LogEntry
from blockstore.codec.files.run_file import StoredVersion
from blockstore.codec.messages import ANY, Extent, WriteResponse
from blockstore.ids import ChunkId, DiskId, NodeId, RequestId, SessionId, VolumeId
from blockstore.volume.journal.state import VolumeState
from tests.support.simulation.cores.history import (
    CoreHistory,
    HistoryRead,
    HistorySnapshot,
    HistorySnapshotRead,
    HistoryWrite,
    InvariantViolation,
    check_expectations,
    check_key,
    check_order,
    check_snapshots,
)
from tests.support.simulation.cores.invariants import VolumeInvariants
from tests.support.simulation.cores.raft_member import RaftInvariants

K = b"key"
VOLUME = VolumeId(1)


def write(
    value: bytes | None, start: float, end: float | None, sequence: int = 0, expected: int = -1
) -> HistoryWrite:
    result = HistoryWrite(K, value, start, sequence=sequence, expected=expected)
    if end is not None:
        result.end = end
    return result


def read(value: bytes | None, start: float, end: float) -> HistoryRead:
    return HistoryRead(K, value, start, end)


GOOD_KEYS: dict[str, tuple[list[HistoryWrite], list[HistoryRead]]] = {
    "nothing": ([], [read(None, 0, 1)]),
    "one after the other": (
        [write(b"a", 1, 2), write(b"b", 3, 4), write(None, 5, 6)],
        [read(None, 0, 0.5), read(b"a", 2, 3), read(b"b", 4, 5), read(None, 7, 8)],
    ),
    "writes at one time are in either order": (
        [write(b"a", 1, 4), write(b"b", 2, 3)],
        [read(b"b", 3.1, 3.2), read(b"a", 4, 5)],
    ),
    "an unknown write takes effect late": (
        [write(b"a", 1, None), write(b"b", 2, 3)],
        [read(b"b", 4, 5), read(b"a", 6, 7)],
    ),
    "an unknown write never takes effect": ([write(b"a", 1, None)], [read(None, 5, 6)]),
    "an unknown delete took effect": ([write(b"a", 1, 2), write(None, 3, None)], [read(None, 5, 6)]),
    "a read at the time of a delete sees either": (
        [write(b"a", 1, 2), write(None, 3, 6)],
        [read(None, 4, 5), read(b"a", 3.5, 4.5)],
    ),
}


@pytest.mark.parametrize("name", GOOD_KEYS)
def test_linearizable_history_is_accepted(name: str) -> None:
    check_key(K, *GOOD_KEYS[name])


BAD_KEYS: dict[str, tuple[list[HistoryWrite], list[HistoryRead], str]] = {
    "lost": ([write(b"a", 1, 2)], [read(None, 3, 4)], "nothing had deleted it"),
    "one, the other, and the one again": (
        [write(b"a", 1, 2), write(b"b", 3, 4)],
        [read(b"a", 5, 6), read(b"b", 7, 8), read(b"a", 9, 10)],
        "replaced each other",
    ),
    "stale": (
        [write(b"a", 1, 2), write(b"b", 3, 4)],
        [read(b"a", 5, 6)],
        "was written or read while|replaced each other",
    ),
    "stale, after it was read": (
        [write(b"a", 1, 2), write(b"b", 3, None)],
        [read(b"b", 5, 6), read(b"a", 7, 8)],
        "was written or read while|replaced each other",
    ),
    "never written": ([write(b"a", 1, 2)], [read(b"z", 3, 4)], "nobody wrote"),
    "before it was written": ([write(b"a", 5, 6)], [read(b"a", 1, 2)], "before it was written"),
    "deleted and back": ([write(b"a", 1, 2), write(None, 3, 4)], [read(b"a", 5, 6)], "deleted from"),
    "gone for a moment": (
        [write(b"a", 1, 2)],
        [read(b"a", 3, 4), read(None, 5, 6), read(b"a", 7, 8)],
        "not found from",
    ),
    "an old delete took effect twice": (
        [write(None, 1, 2), write(b"a", 3, 4)],
        [read(b"a", 5, 6), read(None, 7, 8)],
        "nothing had deleted it",
    ),
}


@pytest.mark.parametrize("name", BAD_KEYS)
def test_non_linearizable_history_is_rejected(name: str) -> None:
    writes, reads, why = BAD_KEYS[name]
    with pytest.raises(InvariantViolation, match=why):
        check_key(K, writes, reads)


def with_batch(y: bytes | None) -> CoreHistory:
    """Return a history with x=1, y=2 and a batch of unknown outcome that sets x to 3 and y to `y`."""
    history = CoreHistory()
    batch = history.new_batch()
    history.writes = [
        HistoryWrite(b"x", b"1", 1, 2),
        HistoryWrite(b"y", b"2", 1, 2),
        HistoryWrite(b"x", b"3", 3, batch=batch),
        HistoryWrite(b"y", y, 3, batch=batch),
    ]
    return history


def test_atomic_batch_is_accepted_and_later_stale_read_rejected() -> None:
    history = with_batch(b"4")
    history.reads = [
        HistoryRead(b"y", b"2", 4, 5),
        HistoryRead(b"x", b"3", 6, 7),
        HistoryRead(b"y", b"4", 8, 9),
    ]
    history.check()
    history.reads.append(HistoryRead(b"y", b"2", 10, 11))
    with pytest.raises(InvariantViolation):
        history.check()


def test_partially_applied_batch_is_rejected() -> None:
    history = with_batch(None)
    history.reads = [HistoryRead(b"x", b"3", 4, 5), HistoryRead(b"y", b"2", 6, 7)]
    with pytest.raises(InvariantViolation):
        history.check()


def test_sequences_must_be_unique_and_in_real_time_order() -> None:
    check_order([write(b"a", 1, 4, 2), write(b"b", 2, 3, 1)])
    with pytest.raises(InvariantViolation, match="smaller one"):
        check_order([write(b"a", 1, 2, 2), write(b"b", 3, 4, 1)])
    with pytest.raises(InvariantViolation, match="given twice"):
        check_order([write(b"a", 1, 2, 1), write(b"b", 3, 4, 1)])


def test_conditional_write_must_replace_the_expected_version() -> None:
    first = write(b"a", 1, 2, 1)
    check_expectations([first, write(b"b", 3, 4, 2, expected=1)])
    with pytest.raises(InvariantViolation, match="was to replace sequence 1"):
        check_expectations([first, write(b"b", 3, 4, 2), write(b"c", 5, 6, 3, expected=1)])
    with pytest.raises(InvariantViolation, match="was to be the first"):
        check_expectations([first, write(b"b", 3, 4, 2, expected=0)])
    check_expectations([first, write(None, 2, None), write(b"b", 3, 4, 3, expected=0)])


SNAPSHOT = HistorySnapshot("s", 5, 6, 10)


@pytest.mark.parametrize(
    ("writes", "seen", "why"),
    [
        ([write(b"a", 1, 2, 1), write(b"b", 3, 4, 2)], b"a", "not what it was then"),  # too old
        ([write(b"a", 1, 2, 1), write(b"b", 7, 8, 12)], b"b", "not what it was then"),  # too new
        ([write(b"a", 1, 2, 1)], None, "not what it was then"),
        ([write(b"a", 1, 2, 1)], b"z", "nobody wrote"),
        # Only the sequences reveal this violation.
        ([write(b"a", 1, 5.5, 3), write(b"b", 2, 5.5, 4)], b"a", "not what it was then"),
    ],
)
def test_snapshot_with_wrong_version_is_rejected(
    writes: list[HistoryWrite], seen: bytes | None, why: str
) -> None:
    with pytest.raises(InvariantViolation, match=why):
        check_snapshots(writes, [SNAPSHOT], [HistorySnapshotRead("s", K, seen)])


def test_snapshot_concurrent_with_write_must_be_stable() -> None:
    writes = [write(b"a", 1, 2), write(b"b", 5, 6)]
    check_snapshots(writes, [SNAPSHOT], [HistorySnapshotRead("s", K, b"a")] * 2)
    check_snapshots(writes, [SNAPSHOT], [HistorySnapshotRead("s", K, b"b")] * 2)
    with pytest.raises(InvariantViolation, match="became"):
        check_snapshots(
            writes, [SNAPSHOT], [HistorySnapshotRead("s", K, b"a"), HistorySnapshotRead("s", K, b"b")]
        )


def test_history_check_detects_a_lost_write() -> None:
    history = CoreHistory(
        [write(b"a", 1, 2, 1)], [read(b"a", 3, 4)], [SNAPSHOT], [HistorySnapshotRead("s", K, b"a")]
    )
    history.check()
    history.reads.append(read(None, 5, 6))
    with pytest.raises(InvariantViolation):
        history.check()


# --- the witness


class StubLeaseHolder:
    def __init__(self, name: str, *, holds: bool) -> None:
        self.name, self._holds = name, holds

    def would_serve(self, volume: VolumeId) -> bool:
        return self._holds


def test_epoch_cannot_be_claimed_twice() -> None:
    witness = VolumeInvariants()
    witness.claim(VOLUME, 2, "node 1")
    witness.claim(VOLUME, 3, "node 1")
    with pytest.raises(InvariantViolation, match="epoch 2 of volume 1 belongs to"):
        witness.claim(VOLUME, 2, "node 2")


def test_chunk_id_cannot_be_reused() -> None:
    witness = VolumeInvariants()
    witness.on_chunk_named(ChunkId(VOLUME, 1, 1))
    with pytest.raises(InvariantViolation, match="opened twice"):
        witness.on_chunk_named(ChunkId(VOLUME, 1, 1))


def test_overlapping_leases_are_rejected() -> None:
    witness = VolumeInvariants()
    one, second_holder = StubLeaseHolder("node 1", holds=True), StubLeaseHolder("node 2", holds=False)
    witness.holders = [one, second_holder]
    witness.check_alone(VOLUME, one)
    with pytest.raises(InvariantViolation, match="node 2 serves volume 1 while node 1 may answer"):
        witness.check_alone(VOLUME, second_holder)


REQUEST = RequestId(SessionId(5), 1)
PUT = PutRecord(REQUEST, 0, K, b"", 1, 0, ANY, True)
DELETE = DeleteRecord(REQUEST, 0, K, ANY)


def test_replay_must_apply_the_same_records_in_order() -> None:
    state, witness = VolumeState(VOLUME), VolumeInvariants()
    witness.on_applied(state, PUT, 1, WriteResponse(1))
    witness.on_applied(state, PUT, 1, WriteResponse(1))
    with pytest.raises(InvariantViolation, match="sequence 1 was applied twice"):
        witness.on_applied(state, DELETE, 1, WriteResponse(1))
    with pytest.raises(InvariantViolation, match="sequence 3 follows 1"):
        witness.on_applied(state, DELETE, 3, WriteResponse(3))


def test_a_request_takes_effect_once() -> None:
    state, witness = VolumeState(VOLUME), VolumeInvariants()
    witness.on_applied(state, PUT, 1, WriteResponse(1))
    witness.on_applied(state, PUT, 2, WriteResponse(1))  # A retry gets the original response.
    with pytest.raises(InvariantViolation, match="took effect at sequence 1 and at 3"):
        witness.on_applied(state, PUT, 3, WriteResponse(3))


def test_dropping_a_referenced_chunk_is_rejected() -> None:
    state, witness, chunk = VolumeState(VOLUME), VolumeInvariants(), ChunkId(VOLUME, 1, 2)
    witness.on_dropped(state, chunk)
    state.map.put(K, StoredVersion(1, b"", 5, 0, (Extent(chunk, 0, 5, 5, 0),)), 0)
    with pytest.raises(InvariantViolation, match="is deleted, and b'key'"):
        witness.on_dropped(state, chunk)


def test_change_to_sealed_fragment_is_rejected() -> None:
    disk, chunk = DiskId(1), ChunkId(VOLUME, 1, 2)
    witness = VolumeInvariants()
    witness.see_sealed(disk, [(chunk, 3, b"abc")])
    witness.see_sealed(disk, [(chunk, 3, b"abc")])
    with pytest.raises(InvariantViolation, match="was sealed at 3 and is 2 long"):
        witness.see_sealed(disk, [(chunk, 2, b"ab")])
    with pytest.raises(InvariantViolation, match="changed after it was sealed"):
        witness.see_sealed(disk, [(chunk, 3, b"abd")])
    witness.on_rot(disk, chunk)
    witness.see_sealed(disk, [(chunk, 3, b"abd")])  # Injected corruption is exempt.


def test_replicas_must_agree_on_their_common_prefix() -> None:
    chunk, witness = ChunkId(VOLUME, 1, 2), VolumeInvariants()
    witness.see_sealed(DiskId(1), [(chunk, 3, b"abc")])
    witness.see_sealed(DiskId(2), [(chunk, 2, b"ab")])
    witness.check_replicas(lambda _: True)
    witness.see_sealed(DiskId(3), [(chunk, 3, b"abd")])
    witness.check_replicas(lambda _: False)  # shards differ
    with pytest.raises(InvariantViolation, match="differs between disks"):
        witness.check_replicas(lambda _: True)


def test_one_leader_for_a_term_and_one_entry_for_an_index() -> None:
    witness = RaftInvariants()
    witness.on_elected(3, NodeId(1))
    with pytest.raises(AssertionError, match="two leaders in term 3"):
        witness.on_elected(3, NodeId(2))
    witness.on_applied(LogEntry(1, 3, COMMAND, b"a"))
    with pytest.raises(AssertionError, match="two entries at index 1"):
        witness.on_applied(LogEntry(1, 3, COMMAND, b"b"))
