"""Crash states of single operations and chosen sequences. `tests/integration/crash` explores more."""

from __future__ import annotations

from blockstore.consensus.raft_log import segment_name
from tests.support.crash.explore import CrashExplorer
from tests.support.crash.parallel import PARTS, explore
from tests.support.crash.raft import RaftSubject


def test_raft_log_recovers_from_a_crash_and_from_another_during_recovery() -> None:
    outcome = explore("raft", n_operations=1, depth=1)
    assert outcome.failures == []
    assert outcome.counts.sequences >= 32
    assert outcome.counts.judged >= 1_500


def test_node_recovers_from_a_crash() -> None:
    # The integration test takes the parts 0, 4, 8 and so on, with a second crash during recovery.
    outcome = explore("node", n_operations=1, depth=0, parts=range(1, PARTS, 4))
    assert outcome.failures == []
    assert outcome.counts.sequences >= 3
    assert outcome.counts.judged >= outcome.counts.sequences


def explore_raft_sequence(start, *operations):
    explorer = CrashExplorer(RaftSubject())
    with explorer.subject.small_files():
        explorer.run(start, 2, operations)
    assert explorer.counts.judged


def test_batch_waits_for_the_header_of_its_segment():
    explore_raft_sequence("one-segment", "mark", "snapshot-of-all", "append-blocks")


def test_segment_stays_until_its_successor_has_a_durable_batch():
    explore_raft_sequence("segment-almost-full", "append-long", "append", "snapshot-of-all")


def test_segment_is_removed_once_its_successor_has_a_durable_batch():
    subject = RaftSubject()
    with subject.small_files():
        disk, workload = subject.begin("segment-almost-full")
        for operation in ("append-long", "append", "snapshot-of-all"):
            workload.ask(operation)
            disk.step()
            disk.step()
        disk.settle()
    assert not disk.has(segment_name(1))
