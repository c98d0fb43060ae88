"""Replication progress of one follower under lost, late and rejected messages."""

from __future__ import annotations

from blockstore.codec.files.raft_messages import COMMAND, LogEntry
from blockstore.config import RAFT_APPENDS_IN_FLIGHT
from blockstore.consensus.leader import RaftProgress, ReplicationMode
from blockstore.consensus.log_view import LogView


def log_of(n: int, base: int = 0) -> LogView:
    return LogView(base, 1, [LogEntry(index, 1, COMMAND) for index in range(base + 1, n + 1)])


def sent(progress: RaftProgress, log: LogView) -> list[int]:
    return [entry.index for entry in progress.next_entries(log)]


def test_probe_precedes_streaming() -> None:
    log, progress = log_of(5), RaftProgress(5, 0.0)
    assert sent(progress, log) == []
    assert progress.on_refused(5, 2)
    assert (progress.next, sent(progress, log)) == (3, [])
    progress.on_match(2, log)
    assert sent(progress, log) == [3, 4, 5]
    assert sent(progress, log) == [], "once"


def test_appends_in_flight_are_bounded() -> None:
    log, progress = log_of(1), RaftProgress(1, 0.0)
    progress.on_match(1, log)
    for index in range(2, 3 + RAFT_APPENDS_IN_FLIGHT):
        log.append([LogEntry(index, 1, COMMAND)])
        assert sent(progress, log) == ([index] if index < 2 + RAFT_APPENDS_IN_FLIGHT else [])
    progress.on_match(2, log)
    assert sent(progress, log) == [2 + RAFT_APPENDS_IN_FLIGHT]


def test_late_responses_do_not_regress_progress() -> None:
    log, progress = log_of(5), RaftProgress(5, 0.0)
    progress.on_match(4, log)
    progress.on_match(2, log)
    assert (progress.match, progress.next) == (4, 6)
    assert not progress.on_refused(4, 1), "of before it matched"
    assert progress.mode is ReplicationMode.STREAM
    assert progress.on_refused(5, 9)
    assert (progress.mode, progress.next) == (ReplicationMode.PROBE, 5)


def test_lost_appends_are_resent() -> None:
    log, progress = log_of(1), RaftProgress(1, 0.0)
    progress.on_match(1, log)
    for index in range(2, 2 + RAFT_APPENDS_IN_FLIGHT):
        log.append([LogEntry(index, 1, COMMAND)])
        assert sent(progress, log) == [index]
    assert progress.on_refused(log.last_index, 1)
    progress.on_match(1, log)
    assert sent(progress, log) == list(range(2, 2 + RAFT_APPENDS_IN_FLIGHT))


def test_rejection_never_rewinds_below_match() -> None:
    log, progress = log_of(9), RaftProgress(9, 0.0)
    progress.on_match(4, log)
    assert progress.on_refused(8, 1)
    assert progress.next == 5


def test_streaming_resumes_after_snapshot_offer() -> None:
    log, progress = log_of(9), RaftProgress(9, 0.0)
    progress.on_match(2, log)
    progress.next = 3
    log.compact(5)
    assert sent(progress, log) == []
    assert progress.mode is ReplicationMode.OFFER
    progress.on_match(5, log)
    assert sent(progress, log) == [6, 7, 8, 9]


def test_doubt_resets_match_index() -> None:
    log, progress = log_of(9), RaftProgress(9, 0.0)
    progress.on_match(9, log)
    progress.on_doubt(3, 10)
    assert (progress.match, progress.mode, progress.doubt, progress.heal_index) == (
        0,
        ReplicationMode.PROBE,
        3,
        10,
    )
    log.append([LogEntry(10, 1, COMMAND)])
    progress.on_unproven(9, log)
    assert progress.match == 0
    assert sent(progress, log) == [10]
