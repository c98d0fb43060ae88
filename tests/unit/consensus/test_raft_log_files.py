"""A missing, short or unreadable file of the Raft log is never taken for an empty one."""

from __future__ import annotations

import random

import pytest

from blockstore.codec.files.raft_file import BLOCK_BYTES, HardState, RaftSnapshot
from blockstore.codec.files.raft_messages import COMMAND, LogEntry, Members
from blockstore.consensus import raft_log
from blockstore.consensus.raft_log import FOLDER, VOTE_NAME, RaftLog, segment_name
from blockstore.errors import Corrupt
from blockstore.ids import NodeId
from tests.support.simulator.disk import SimDisk

ME = NodeId(1)
N_ENTRIES = 12
LAST = segment_name(2)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SimDisk:
    """A sole voter's log with two segments."""
    monkeypatch.setattr(raft_log, "RAFT_SEGMENT_BYTES", 12 * BLOCK_BYTES)
    disk = SimDisk(random.Random(0))
    raft_log.create(disk, RaftSnapshot(0, 0, Members((ME,)), b""), 1, random.Random(0))
    append(disk, N_ENTRIES)
    return disk


def append(disk: SimDisk, n_entries: int) -> int:
    """Load the log, append entries and return how many it has."""
    log = RaftLog(disk, random.Random(1))
    n_loaded = len(log.load(ME).entries)
    for index in range(n_loaded, n_loaded + n_entries):
        log.append([LogEntry(index + 1, 1, COMMAND, b"x")], lambda error: None)
        disk.settle()
    log.close()
    return n_loaded + n_entries


def read_files(disk: SimDisk) -> dict[str, bytes]:
    return {f"{FOLDER}/{name}": disk.read_file(f"{FOLDER}/{name}") or b"" for name in disk.names(FOLDER)}


@pytest.mark.parametrize(
    ("name", "length"),
    [(VOTE_NAME, None), (VOTE_NAME, 0), (segment_name(1), None), (LAST, 0), (LAST, 10),
     (LAST, 2 * BLOCK_BYTES), (LAST, 3 * BLOCK_BYTES)],
)  # fmt: skip
def test_sole_voter_leaves_damaged_files_alone(disk: SimDisk, name: str, length: int | None) -> None:
    content = read_files(disk)[name]
    disk.remove(name)
    if length is not None:
        disk.replace_file(name, content[:length])
    damaged = read_files(disk)
    with pytest.raises(Corrupt):
        append(disk, 0)
    assert read_files(disk) == damaged
    assert not raft_log.may_vote(disk)
    disk.replace_file(name, content)
    assert append(disk, 0) == N_ENTRIES


def test_sole_voter_with_an_older_vote_takes_the_term_of_its_log(disk: SimDisk) -> None:
    RaftLog(disk, random.Random(1)).save_vote_now(HardState(0))
    assert raft_log.may_vote(disk)
    assert RaftLog(disk, random.Random(1)).load(ME).hard_state == HardState(1)


def test_segment_that_lost_only_unwritten_blocks_stays_usable(disk: SimDisk) -> None:
    disk.replace_file(LAST, read_files(disk)[LAST][: 7 * BLOCK_BYTES])
    for n_appended in range(1, 6):
        assert append(disk, 1) == N_ENTRIES + n_appended


def test_temporary_segment_with_batches_is_damage_and_is_kept(disk: SimDisk) -> None:
    content = read_files(disk)[LAST]
    disk.remove(LAST)
    disk.replace_file(f"{LAST}.new", content)
    assert RaftLog(disk, random.Random(1)).load().damage
    assert not RaftLog(disk, random.Random(1)).load().damage
    assert disk.read_file(f"{LAST}.new") == content
    assert disk.read_file(LAST) is None


def test_unreadable_temporary_segment_is_neither_removed_nor_overwritten(disk: SimDisk) -> None:
    name = f"{segment_name(3)}.new"
    disk.replace_file(name, bytes(BLOCK_BYTES))
    disk.make_unreadable(name, 0)
    append(disk, N_ENTRIES)
    assert append(disk, 0) == 2 * N_ENTRIES
    assert name.removeprefix(f"{FOLDER}/") in disk.names(FOLDER)
    assert disk.read_file(segment_name(3)) is None
