"""What proves that a sole voter's log has lost commits, and what an intact store may also show."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from blockstore.codec.files import raft_file
from blockstore.codec.files.control_record import (
    JournalChunk,
    Transaction,
    VolumeRecord,
    encode_record,
    encode_snapshot,
)
from blockstore.codec.files.fence_file import LAST_EPOCH
from blockstore.codec.files.raft_messages import MEMBERS, LogEntry, Members, encode_members
from blockstore.config import JOURNAL_BATCHES_IN_FLIGHT
from blockstore.consensus import raft_log
from blockstore.control.lost_commits import (
    CommitEvidence,
    LoggedState,
    find_lost_commit,
    may_be_abandoned,
    replay_if_alone,
)
from blockstore.control.recovery import REVISIONS_SKIPPED
from blockstore.control.state.views import volume_key
from blockstore.daemon.setup.log_check import check_log
from blockstore.daemon.setup.metadata_copies import NAME
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from tests.support.simulator.disk import SimDisk
from tests.unit.control.cluster_state import ControlStateHarness

ME, PHOTOS, EPOCH, INDEX = NodeId(1), VolumeId(1), 5, 50
DISKS = (DiskId(1), DiskId(2), DiskId(3))
ALONE, THREE = Members((ME,)), Members((ME, NodeId(2), NodeId(3)))


def record(number: int, length: int = -1, epoch: int = EPOCH) -> VolumeRecord:
    """Return the volume's record with a journal that ends in the given chunk."""
    journal = (JournalChunk(ChunkId(PHOTOS, epoch, number), DISKS, length),)
    return VolumeRecord(PHOTOS, "photos", "bucket", "replicated(3)", epoch, ME, None, journal, 0.0)


def logged_state() -> LoggedState:
    source = ControlStateHarness(3)
    source.create("photos", "replicated(3)")
    source.apply(Transaction(source.requests.next(), (), ((volume_key(PHOTOS), encode_record(record(2))),)))
    return LoggedState(INDEX, 1, ALONE, source.views)


@pytest.mark.parametrize(
    "evidence",
    [
        CommitEvidence(copy_index=INDEX + 1),
        CommitEvidence(members_revision=1_000),
        CommitEvidence(epochs=[{}, {VolumeId(2): 1}]),
        CommitEvidence(epochs=[{PHOTOS: EPOCH}, {PHOTOS: EPOCH + 1}]),
        CommitEvidence(epochs=[{PHOTOS: EPOCH}, {PHOTOS: LAST_EPOCH}]),
        CommitEvidence(notes=[record(3)]),
    ],
)
def test_effect_without_its_commit_proves_a_loss(evidence: CommitEvidence) -> None:
    assert find_lost_commit(logged_state(), evidence)


def test_current_and_older_evidence_proves_nothing() -> None:
    logged = logged_state()
    epochs = [{PHOTOS: EPOCH}, {PHOTOS: 1}, {}]
    notes = [record(2), record(1), record(9, epoch=EPOCH - 1)]
    assert not find_lost_commit(logged, CommitEvidence(INDEX, logged.views.revision, epochs, notes))


def test_deletion_that_a_recovery_has_missed_proves_nothing() -> None:
    logged = logged_state()
    logged.views.state.revision += REVISIONS_SKIPPED
    assert not find_lost_commit(logged, CommitEvidence(epochs=[{PHOTOS: EPOCH}, {PHOTOS: LAST_EPOCH}]))
    assert find_lost_commit(logged, CommitEvidence(epochs=[{PHOTOS: LAST_EPOCH}] * 2))


@pytest.mark.parametrize(
    ("current", "counts", "is_possible"),
    [
        (record(2, 100), (1, 1, 1), True),
        (record(2, 100), (0, JOURNAL_BATCHES_IN_FLIGHT, JOURNAL_BATCHES_IN_FLIGHT), True),
        (record(2, 100), (2, 2, 2), False),
        (record(2, 100), (0, 0, JOURNAL_BATCHES_IN_FLIGHT + 1), False),
        (record(2), (0, 1, 1), False),
        (replace(record(2, 100, EPOCH - 1), epoch=EPOCH), (0, 1, 1), False),
        (replace(record(2), journal=()), (0, 1, 1), False),
    ],
)
def test_only_a_closed_journal_may_have_abandoned_an_unacknowledged_chunk(
    current: VolumeRecord, counts: tuple[int, ...], is_possible: bool
) -> None:
    assert may_be_abandoned(current, record(3), dict(zip(DISKS, counts, strict=True))) is is_possible


def snapshot(members: Members, index: int = INDEX) -> raft_file.RaftSnapshot:
    return raft_file.RaftSnapshot(
        index, 1, members, encode_snapshot(logged_state().views.state.to_snapshot())
    )


def test_last_membership_in_the_log_decides_whether_it_is_checked() -> None:
    """One of several voters may have applied entries that were durable only on the others."""
    assert (
        replay_if_alone(ME, snapshot(ALONE), [LogEntry(INDEX + 1, 1, MEMBERS, encode_members(THREE))]) is None
    )
    shrunk = replay_if_alone(ME, snapshot(THREE), [LogEntry(INDEX + 1, 1, MEMBERS, encode_members(ALONE))])
    assert shrunk is not None
    assert (shrunk.index, shrunk.members) == (INDEX + 1, ALONE)


def test_log_from_before_other_voters_joined_is_healed_by_them() -> None:
    rng = random.Random(1)
    control, data = SimDisk(rng), SimDisk(rng)
    raft_log.create(control, snapshot(ALONE), 1, rng)
    data.replace_file(NAME, raft_file.encode_snapshot(snapshot(THREE, INDEX + 9)))
    check_log(control, ME, {DISKS[0]: data}, {})
    assert raft_log.read_snapshot(control) == snapshot(THREE, INDEX + 9)
    assert not raft_log.may_vote(control)
