"""The on-disk Raft log across restarts: persistence, rewriting after damage, and doubt."""

from __future__ import annotations

import random

import pytest

from blockstore.codec.files.raft_file import BLOCK_BYTES, HardState, LogBatch, RaftSnapshot
from blockstore.consensus import raft_log, raft_replay
from blockstore.consensus.raft_log import (
    RaftLog,
    create,
    create_doubtful,
    is_created,
    may_vote,
    read_snapshot,
    segment_name,
)
from blockstore.errors import BlockStoreError, DiskFailed
from tests.support.simulator.disk import SimDisk
from tests.unit.consensus.test_raft_log import MEMBERS, SEGMENT_BYTES, entry, new_disk, open_log


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """A segment holds ten batches of one block."""
    monkeypatch.setattr(raft_log, "RAFT_SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(raft_replay, "RAFT_BATCH_BYTES_MAX", 4 * BLOCK_BYTES)


def disk_in_term(term: int) -> SimDisk:
    disk = SimDisk(random.Random(1))
    create(disk, RaftSnapshot(0, 0, MEMBERS, b"start"), term, random.Random(1))
    return disk


def write(disk: SimDisk, log: RaftLog, first: int, last: int, term: int = 1) -> None:
    for index in range(first, last + 1):
        outcome = list[BlockStoreError | None]()
        log.append([entry(index, term)], outcome.append)
        disk.settle()
        assert outcome == [None]


def segments(disk: SimDisk) -> list[str]:
    return [name for name in disk.names("raft") if name.startswith("segment")]


@pytest.mark.parametrize("is_marked", [True, False])
def test_entries_survive_repeated_restarts(is_marked: bool) -> None:
    disk = disk_in_term(1)
    for start in range(1, 61, 4):
        log, loaded = open_log(disk)
        assert [log_entry.index for log_entry in loaded.entries] == list(range(1, start))
        assert loaded.damage == ""
        write(disk, log, start, start + 3)
        if is_marked:
            assert log.wants_mark
            log.mark(start + 4, lambda error: None)
            disk.settle()
            assert not log.wants_mark
        log.close()
    assert len(segments(disk)) > 5


def test_long_log_with_corrupt_tail_is_rewritten() -> None:
    disk = disk_in_term(2)
    log, _ = open_log(disk)
    write(disk, log, 1, 45)
    log.close()
    used = [name for name in segments(disk) if b"RBAT" in (disk.read_file(f"raft/{name}") or b"")]
    disk.flip(f"raft/{used[-1]}", (disk.read_file(f"raft/{used[-1]}") or b"").find(b"RBAT") + 50)
    log, loaded = open_log(disk)
    recovered = loaded.entries
    assert loaded.damage
    assert len(recovered) > 30
    for _ in range(2):
        log.close()
        log, again = open_log(disk)
        assert (again.entries, again.damage, again.hard_state) == (recovered, "", loaded.hard_state)
    write(disk, log, recovered[-1].index + 1, recovered[-1].index + 3, term=2)
    log.close()
    assert len(open_log(disk)[1].entries) == len(recovered) + 3


def test_segments_covered_by_snapshot_are_deleted() -> None:
    disk = disk_in_term(1)
    log, _ = open_log(disk)
    write(disk, log, 1, 40)
    before = len(segments(disk))
    log.save_snapshot(RaftSnapshot(35, 1, MEMBERS, b"state"))
    log.drop_below(30)
    disk.settle()
    assert len(segments(disk)) < before - 1
    log.close()
    loaded = open_log(disk)[1]
    assert (loaded.damage, loaded.snapshot.index, loaded.entries[-1].index) == ("", 35, 40)
    assert loaded.base_index <= 30


@pytest.mark.parametrize("began_anew", [True, False])
def test_log_after_snapshot_is_trusted_only_if_it_started_there(began_anew: bool) -> None:
    """Otherwise the log is rewritten, because a power failure could resurrect removed entries."""
    replay = raft_replay.RaftLogReplay(snapshot_index=4)
    replay.on_batch(LogBatch(7, 5, (entry(5, 2),), discard_existing=began_anew), 3)
    assert replay.above(RaftSnapshot(4, 2, MEMBERS, b"")) == (4, 2, (entry(5, 2),))
    assert replay.damage == ""
    assert replay.contains_snapshot == began_anew


def test_vote_older_than_log_counts_as_lost() -> None:
    disk = new_disk()
    log, _ = open_log(disk)
    write(disk, log, 1, 2, term=5)
    log.close()
    loaded = open_log(disk)[1]
    assert loaded.damage == "vote record older than the log"
    assert (loaded.hard_state.term, bool(loaded.hard_state.doubt)) == (5, True)
    assert not may_vote(disk)


def test_latest_vote_wins_across_restarts() -> None:
    disk = new_disk()
    for term in range(1, 6):
        log, loaded = open_log(disk)
        assert loaded.hard_state.term == term - 1
        for vote in (1, 2):
            log.save_vote(HardState(term, vote), lambda error: None)  # type: ignore[arg-type]
            disk.settle()
        log.close()
        disk.flip("raft/vote", (term % 2) * BLOCK_BYTES + 20)  # one of the two is enough
        assert open_log(disk)[1].hard_state == HardState(term, 2)  # type: ignore[arg-type]
    assert may_vote(disk)


def test_failed_log_stops_acknowledging_and_reloads() -> None:
    disk = new_disk()
    log, _ = open_log(disk)
    write(disk, log, 1, 1)
    disk.inject("write", DiskFailed("sim", "EIO"), segment_name(1))
    outcomes = list[BlockStoreError | None]()
    for index in (2, 3):
        log.append([entry(index, 1)], outcomes.append)
        disk.settle()
    assert [type(outcome) for outcome in outcomes] == [DiskFailed] * 2
    log.close()
    log, loaded = open_log(disk)
    assert loaded.entries[0] == entry(1, 1)


def test_lost_log_is_recreated_from_snapshot_in_doubt() -> None:
    disk = new_disk()
    log, _ = open_log(disk)
    log.save_vote_now(HardState(1))
    write(disk, log, 1, 15)
    log.close()
    assert may_vote(disk)
    entries = open_log(disk)[1].entries
    older = RaftSnapshot(9, 1, MEMBERS, b"copy")
    for _ in range(2):  # it can be repeated
        create_doubtful(disk, older)
        assert is_created(disk)
        assert read_snapshot(disk) == older
        assert not may_vote(disk)
    loaded = open_log(disk)[1]
    assert loaded.damage
    assert loaded.hard_state.doubt
    assert loaded.snapshot == older
    assert loaded.entries == entries[1:], "the segments are kept"
    assert not may_vote(disk)


def test_newest_intact_snapshot_is_read() -> None:
    disk = SimDisk(random.Random(1))
    assert read_snapshot(disk) is None
    assert not may_vote(disk)
    disk = new_disk()
    log, _ = open_log(disk)
    write(disk, log, 1, 5)
    newer = RaftSnapshot(4, 1, MEMBERS, b"newer")
    log.save_snapshot(newer)
    for name in raft_log.SNAPSHOT_NAMES:
        content = disk.read_file(name) or b""
        disk.flip(name, 50)
        assert read_snapshot(disk) == newer
        disk.replace_file(name, content)
