"""The on-disk Raft log under power failure at every step and corruption of every block."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NoReturn

import pytest

from blockstore.codec.files.raft_file import BLOCK_BYTES, HardState, RaftSnapshot
from blockstore.codec.files.raft_messages import COMMAND, NOOP, LogEntry, Members
from blockstore.consensus import raft_log, raft_replay
from blockstore.consensus.raft_log import LoadedRaftState, RaftLog, create, is_created, segment_name
from blockstore.errors import AlreadyExists, BlockStoreError, Corrupt, DiskFailed, NotAStore
from blockstore.ids import KiB, NodeId
from tests.support.simulator.disk import PowerLost, SimDisk

MEMBERS = Members((NodeId(1), NodeId(2), NodeId(3)))
SEGMENT_BYTES = 48 * KiB


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """A segment holds ten batches of one block."""
    monkeypatch.setattr(raft_log, "RAFT_SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(raft_replay, "RAFT_BATCH_BYTES_MAX", 16 * KiB)


def new_disk(seed: int = 0) -> SimDisk:
    disk = SimDisk(random.Random(seed))
    create(disk, RaftSnapshot(0, 0, MEMBERS, b"start"), 0, random.Random(seed))
    return disk


def open_log(disk: SimDisk, seed: int = 0) -> tuple[RaftLog, LoadedRaftState]:
    log = RaftLog(disk, random.Random(seed))
    return log, log.load()


def entry(index: int, term: int, payload: bytes = b"x") -> LogEntry:
    return LogEntry(index, term, COMMAND, payload)


@dataclass(frozen=True)
class LogModel:
    """The model of the log's expected contents."""

    hard_state: HardState
    snapshot: RaftSnapshot
    entries: tuple[LogEntry, ...] = ()  # above the snapshot

    @property
    def last(self) -> tuple[int, int]:
        return (
            (self.entries[-1].index, self.entries[-1].term)
            if self.entries
            else (self.snapshot.index, self.snapshot.term)
        )


def model_of(loaded: LoadedRaftState) -> LogModel:
    above = tuple(entry for entry in loaded.entries if entry.index > loaded.snapshot.index)
    return LogModel(loaded.hard_state, loaded.snapshot, above)


class Driver:
    """A source of random log operations. `states` lists every state that recovery may return."""

    def __init__(self, disk: SimDisk, rng: random.Random) -> None:
        self.disk, self.rng = disk, rng
        self.log, loaded = open_log(disk)
        self.now = model_of(loaded)
        self.states: list[LogModel] = [self.now]
        self.compacted = 0

    def do(self, then: LogModel, run: Callable[[Callable[[BlockStoreError | None], None]], None]) -> None:
        outcome: list[BlockStoreError | None] = []
        run(outcome.append)
        self.disk.settle()
        assert outcome == [None]
        self.now, self.states = then, [then]

    def append(self, entries: tuple[LogEntry, ...]) -> None:
        kept = [old for old in self.now.entries if old.index < entries[0].index]
        lengths = range(len(entries) + 1)
        self.states = [self.now, *(replace(self.now, entries=(*kept, *entries[:n])) for n in lengths)]
        self.do(self.states[-1], lambda done: self.log.append(entries, done))

    def run(self) -> NoReturn:
        while True:
            self.step()

    def step(self) -> None:
        rng, now = self.rng, self.now
        last, term = now.last
        match rng.choice(
            ("append", "append", "append", "long", "replace", "vote", "snapshot", "install", "mark")
        ):
            case "append":
                self.append(tuple(entry(last + n, term) for n in range(1, rng.randint(2, 4))))
            case "long":
                self.append(
                    tuple(entry(last + n, term, rng.randbytes(9_000)) for n in range(1, rng.randint(2, 5)))
                )
            case "replace" if now.entries:
                first = rng.choice(now.entries).index
                hard = replace(now.hard_state, term=term + 1)
                self.states = [now, replace(now, hard_state=hard)]
                self.do(self.states[-1], lambda done: self.log.save_vote(hard, done))
                self.append((LogEntry(first, term + 1, NOOP), entry(first + 1, term + 1)))
            case "vote":
                hard = HardState(now.hard_state.term + 1, NodeId(rng.randint(0, 3)))
                self.states = [now, replace(now, hard_state=hard)]
                self.do(self.states[-1], lambda done: self.log.save_vote(hard, done))
            case "snapshot" if now.entries:
                at = rng.choice(now.entries)
                taken = RaftSnapshot(at.index, at.term, MEMBERS, rng.randbytes(10))
                then = replace(
                    now, snapshot=taken, entries=tuple(e for e in now.entries if e.index > at.index)
                )
                self.states = [now, then]
                self.log.save_snapshot(taken)
                self.now, self.states = then, [then]
                self.log.drop_below(max(1, at.index - 2))
                self.disk.settle()
            case "install":
                installed = RaftSnapshot(last + rng.randint(-1, 3), term + 1, MEMBERS, b"installed")
                if installed.index <= now.snapshot.index:
                    return
                hard = replace(now.hard_state, term=max(term + 1, now.hard_state.term))
                self.states = [now, replace(now, hard_state=hard)]
                self.do(self.states[-1], lambda done: self.log.save_vote(hard, done))
                then = LogModel(hard, installed)
                self.states = [self.now, then]
                self.log.save_snapshot(installed)
                self.states = [then]
                self.do(then, lambda done: self.log.reset(installed.index + 1, done))
                self.log.drop_below(installed.index + 1)
                self.disk.settle()
            case _:
                self.do(now, lambda done: self.log.mark(now.last[0] + 1, done))


@pytest.mark.parametrize("seed", range(60))
def test_acknowledged_state_survives_power_failure_at_any_step(seed: int) -> None:
    """Power may also fail during recovery."""
    rng = random.Random(seed)
    disk = new_disk(seed)
    driver = Driver(disk, rng)
    for _ in range(12):
        disk.cut_after(rng.randint(0, 60))
        with pytest.raises(PowerLost):
            driver.run()
        allowed = driver.states
        for _ in range(rng.randint(0, 2)):
            disk.crash(rng)
            disk.cut_after(rng.randint(0, 6))
            try:
                open_log(disk, seed)
            except PowerLost:
                continue
            break
        disk.crash(rng)
        driver = Driver(disk, rng)
        assert driver.log.is_idle
        assert driver.now in allowed


def make_filled_log() -> tuple[SimDisk, LogModel]:
    """Build an idle log with three segments, a snapshot, some replaced entries and a marked last batch."""
    disk = new_disk()
    log, _ = open_log(disk)

    def wait(error: BlockStoreError | None) -> None:
        assert error is None

    log.save_vote(HardState(1, NodeId(2)), wait)
    disk.settle()
    for index in range(1, 21):
        log.append([entry(index, 1)], wait)
        disk.settle()
    log.save_snapshot(RaftSnapshot(15, 1, MEMBERS, b"fifteen"))
    log.save_vote(HardState(2, NodeId(3)), wait)
    disk.settle()
    log.append([entry(18, 2), entry(19, 2)], wait)
    disk.settle()
    log.append([entry(20, 2)], wait)
    disk.settle()
    log.mark(21, wait)
    disk.settle()
    log.close()
    return disk, model_of(open_log(disk)[1])


def test_log_is_unchanged_after_restart() -> None:
    disk, state = make_filled_log()
    assert [e.term for e in state.entries] == [1, 1, 2, 2, 2]
    assert state.hard_state == HardState(2, NodeId(3))
    loaded = open_log(disk)[1]
    assert loaded.damage == ""
    # entries below the snapshot are retained for followers
    assert (loaded.base_index, loaded.base_term) == (1, 1)


def test_any_one_bad_block_is_harmless_or_noticed() -> None:
    """No entry, vote or snapshot may silently change or disappear."""
    names = [f"raft/{name}" for name in make_filled_log()[0].names("raft")]
    noticed = 0
    for name in names:
        size = len(make_filled_log()[0].read_file(name) or b"")
        for block in range(0, size, BLOCK_BYTES):
            disk, state = make_filled_log()
            for at in range(block, min(block + 64, size)):
                disk.flip(name, at, 0xFF)
            loaded = open_log(disk)[1]
            if loaded.damage:
                noticed += 1
                assert loaded.hard_state.doubt
                again = open_log(disk)[1]  # the doubt is persistent
                assert (again.hard_state, again.damage) == (loaded.hard_state, "")
            else:
                assert model_of(loaded) == state, (name, block)
    assert noticed >= 6  # batches above the snapshot; all else has a second copy, or is not needed


def test_log_is_truncated_at_corrupt_batch() -> None:
    disk, state = make_filled_log()
    offset = (disk.read_file(segment_name(2)) or b"").find(b"RBAT")
    numbers = [name for name in disk.names("raft") if name.startswith("segment")]
    assert len(numbers) == 3
    disk.flip(segment_name(2), offset + 8 * BLOCK_BYTES + 50)
    loaded = open_log(disk)[1]
    assert loaded.damage
    recovered = model_of(loaded).entries
    assert recovered
    assert len(recovered) < len(state.entries)
    log, loaded = open_log(disk)
    outcome: list[BlockStoreError | None] = []
    last = loaded.entries[-1].index
    log.append([entry(last + 1, 2)], outcome.append)
    disk.settle()
    assert outcome == [None]
    assert model_of(open_log(disk)[1]).entries == (*recovered, entry(last + 1, 2))


def append_each(disk: SimDisk, *entries: LogEntry) -> None:
    """Append and sync each entry, then stop before the log can mark its last batch."""
    log, _ = open_log(disk)
    for log_entry in entries:
        log.append([log_entry], lambda error: None)
        disk.settle()


def test_restart_marks_last_batch_so_corruption_is_detected() -> None:
    disk = new_disk()
    append_each(disk, entry(1, 1), entry(2, 1))
    open_log(disk)
    disk.flip(segment_name(1), entry_offset(disk, 1, 2, 1) + 50)
    assert open_log(disk)[1].damage


def test_a_lost_replacement_at_a_segment_s_end_is_noticed() -> None:
    """The replaced entries would otherwise appear consistent with the following ones."""
    disk = new_disk()
    hard = HardState(9)
    log, _ = open_log(disk)
    log.save_vote(hard, lambda error: None)
    disk.settle()
    append_each(disk, *(entry(n, 1) for n in range(1, 9)), entry(8, 2))
    append_each(disk, *(entry(n, 2) for n in range(9, 14)))
    assert entry_offset(disk, 1, 8, 2) == SEGMENT_BYTES - BLOCK_BYTES
    disk.overwrite(segment_name(1), SEGMENT_BYTES - BLOCK_BYTES, bytes(BLOCK_BYTES))
    assert open_log(disk)[1].damage


def entry_offset(disk: SimDisk, segment: int, index: int, term: int) -> int:
    """Return the offset of the batch that holds only this entry, or 0."""
    content = disk.read_file(segment_name(segment)) or b""
    pattern = index.to_bytes(8, "little") + term.to_bytes(8, "little")
    for at in range(2 * BLOCK_BYTES, len(content), BLOCK_BYTES):
        if content[at : at + 4] == b"RBAT" and content[at + 40 : at + 56] == pattern:
            return at
    return 0


def test_one_bad_vote_slot_is_repaired_and_two_cause_doubt() -> None:
    disk, state = make_filled_log()
    disk.flip("raft/vote", 20)
    assert open_log(disk)[1].hard_state == state.hard_state
    disk.flip("raft/vote", BLOCK_BYTES + 20)
    loaded = open_log(disk)[1]
    assert loaded.hard_state == state.hard_state  # the first was written again
    disk.flip("raft/vote", 20)
    disk.flip("raft/vote", BLOCK_BYTES + 20)
    loaded = open_log(disk)[1]
    assert loaded.damage == "vote record"
    assert loaded.hard_state.doubt
    assert loaded.hard_state.term == 2  # at least that of the log


def test_one_bad_snapshot_copy_is_repaired_and_two_raise() -> None:
    disk, state = make_filled_log()
    for name in raft_log.SNAPSHOT_NAMES:
        disk.flip(name, 50)
        assert model_of(open_log(disk)[1]) == state
    for name in raft_log.SNAPSHOT_NAMES:
        disk.flip(name, 50)
    with pytest.raises(Corrupt):
        open_log(disk)


def test_unreadable_data_counts_as_damage() -> None:
    disk, state = make_filled_log()
    disk.make_unreadable(raft_log.SNAPSHOT_NAMES[0], 50)
    assert model_of(open_log(disk)[1]) == state
    disk.make_unreadable("raft/vote", 20)
    loaded = open_log(disk)[1]
    assert (loaded.damage, bool(loaded.hard_state.doubt)) == ("vote record", True)
    assert open_log(disk)[1].damage == "", "both slots were rewritten"
    last = max(name for name in disk.names("raft") if name.startswith("segment"))
    disk.make_unreadable(f"raft/{last}", 0)
    loaded = open_log(disk)[1]
    assert loaded.damage == f"segment {int(last.removeprefix('segment-'))}"
    assert loaded.hard_state.doubt


def test_missing_log_causes_doubt() -> None:
    disk, _ = make_filled_log()
    for name in disk.names("raft"):
        if name.startswith("segment"):
            disk.remove(f"raft/{name}")
    loaded = open_log(disk)[1]
    assert loaded.damage
    assert loaded.entries == ()


def test_missing_segment_causes_doubt() -> None:
    disk, _ = make_filled_log()
    disk.remove(segment_name(2))
    assert open_log(disk)[1].damage


def test_an_empty_directory_is_no_store() -> None:
    disk = SimDisk(random.Random(0))
    assert not is_created(disk)
    with pytest.raises(NotAStore):
        open_log(disk)


def test_a_log_is_created_once() -> None:
    with pytest.raises(AlreadyExists):
        create(new_disk(), RaftSnapshot(0, 0, MEMBERS, b""), 0, random.Random(0))


@pytest.mark.parametrize("n_steps", range(14))
def test_interrupted_creation_can_be_repeated(n_steps: int) -> None:
    disk = SimDisk(random.Random(n_steps))
    disk.cut_after(n_steps)
    try:
        create(disk, RaftSnapshot(5, 2, MEMBERS, b"five"), 2, random.Random(0))
    except PowerLost:
        disk.crash()
    if not is_created(disk):
        create(disk, RaftSnapshot(5, 2, MEMBERS, b"five"), 2, random.Random(0))
    loaded = open_log(disk)[1]
    assert (loaded.hard_state, loaded.snapshot.data, loaded.damage) == (HardState(2), b"five", "")


def test_after_a_failed_sync_nothing_more_is_acknowledged() -> None:
    disk = new_disk()
    log, _ = open_log(disk)
    outcome: list[BlockStoreError | None] = []
    disk.inject("sync", DiskFailed("sim", "broken"))
    log.append([entry(1, 1)], outcome.append)
    disk.settle()
    log.append([entry(2, 1)], outcome.append)
    disk.settle()
    assert [type(error) for error in outcome] == [DiskFailed, DiskFailed]


def test_the_last_batch_is_durable_before_it_counts_after_a_restart() -> None:
    """A failed sync may leave pages that can be read but were never stored, and that the next sync skips."""
    for seed in range(20):
        disk = new_disk(seed)
        log, _ = open_log(disk)
        disk.inject("sync", DiskFailed("sim", "broken"))
        log.append([entry(1, 1)], lambda error: None)
        disk.settle()
        loaded = open_log(disk)[1]
        disk.crash()
        assert open_log(disk)[1].entries == loaded.entries


def test_partially_created_segment_does_not_block_loading() -> None:
    """The real disk creates files under a temporary name, which a killed process leaves behind."""
    disk, state = make_filled_log()
    disk.open(f"{segment_name(9)}.new", BLOCK_BYTES).close()
    assert model_of(open_log(disk)[1]) == state
    assert f"{segment_name(9)}.new".removeprefix("raft/") not in disk.names("raft")


def test_log_resumes_when_full_disk_has_space() -> None:
    disk = new_disk()
    log, _ = open_log(disk)
    capacity = disk.capacity_bytes
    disk.capacity_bytes -= disk.free_bytes()
    written: list[LogEntry] = []
    outcome: list[BlockStoreError | None] = []
    while not log.waits_for_space:
        written.append(entry(len(written) + 1, 1))
        log.append([written[-1]], outcome.append)
        disk.settle()
    assert outcome == [None] * (len(written) - 1)  # the last is not acknowledged
    log.retry_allocation()
    disk.settle()
    assert log.waits_for_space
    disk.capacity_bytes = capacity
    log.retry_allocation()
    disk.settle()
    assert not log.waits_for_space
    assert outcome == [None] * len(written)
    disk.crash()
    assert open_log(disk)[1].entries == tuple(written)


@pytest.mark.parametrize("n_entries", range(1, 12))
def test_a_full_disk_does_not_keep_the_log_from_loading(n_entries: int) -> None:
    """A batch at the very end of a segment leaves no space for its mark."""
    disk = new_disk()
    log, _ = open_log(disk)
    entries = tuple(entry(index, 1) for index in range(1, n_entries + 1))
    for log_entry in entries:
        log.append([log_entry], lambda error: None)
        disk.settle()
    log.close()
    disk.capacity_bytes -= disk.free_bytes()
    for _ in range(3):
        disk.crash()
        log, loaded = open_log(disk)
        assert loaded.entries == entries
        log.close()
    disk.capacity_bytes *= 2
    log, _ = open_log(disk)
    if log.wants_mark:
        outcome: list[BlockStoreError | None] = []
        log.mark(n_entries + 1, outcome.append)
        disk.settle()
        assert outcome == [None]
    assert open_log(disk)[1].entries == entries


@pytest.mark.parametrize("n_appends", [1, 4])
def test_only_a_long_lived_log_creates_a_segment_in_advance(
    monkeypatch: pytest.MonkeyPatch, n_appends: int
) -> None:
    monkeypatch.setattr(raft_log, "RAFT_SEGMENT_BYTES", 32 * BLOCK_BYTES)
    disk, outcomes, created_at = new_disk(), list[BlockStoreError | None](), 0
    for first in range(1, 21, n_appends):
        log, loaded = open_log(disk)
        assert len(loaded.entries) == first - 1
        for index in range(first, first + n_appends):
            log.append([entry(index, 0)], outcomes.append)
            disk.settle()
            if not created_at and disk.read_file(segment_name(2)) is not None:
                created_at = index
        disk.crash(random.Random(first))
    assert outcomes == [None] * 20
    # With the mark that each load adds, entry 16 is the first that does not fit, and 12 passes the middle.
    assert created_at == {1: 16, 4: 12}[n_appends]
