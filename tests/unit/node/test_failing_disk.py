"""Corruption and I/O errors: unverified data is never returned, and errors are not retried."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random

import pytest

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.fragment_file import DATA_START, LOG_START, RECORD_BYTES
from blockstore.codec.messages import FragmentSpec
from blockstore.errors import (
    Corrupt,
    DiskFailed,
    NoSpace,
    OffsetMismatch,
    StaleEpoch,
)
from blockstore.ids import MiB, VolumeId
from blockstore.node.disk.allocation import FIRST_BYTES
from blockstore.runtime.interfaces import Range
from tests.support.simulator.disk import SimFile
from tests.unit.node.disks import DiskHarness, bytes_for, chunk, file_of

A, B = chunk(1), chunk(2)
DATA = bytes_for(1, 50_000)


# --- damage


def test_a_flipped_bit_is_never_returned(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    name = file_of(bench, A)
    bench.disk.flip(name, DATA_START + 20_000)
    assert isinstance(bench.read(A, 19_000, 2_000), Corrupt)
    assert bench.read(A, 0, 16_384) == DATA[:16_384], "other blocks are sound"
    assert bench.read(A, 32_768, 10_000) == DATA[32_768:42_768]
    assert [code for code, _ in bench.events] == ["fragment-damaged"]
    assert isinstance(bench.appended(A, 50_000, b"x"), Corrupt), "quarantined"
    assert bench.sealed(A, 50_000) is None
    assert bench.shell.stats().n_damaged == 1
    assert bench.deleted(A) is None
    assert bench.shell.stats().n_damaged == 0


def test_a_misdirected_or_swapped_block_is_not_returned(bench: DiskHarness) -> None:
    block = DATA[:4096]
    bench.appended(A, 0, block)
    bench.appended(A, 4096, block)
    bench.appended(B, 0, block)
    name = file_of(bench, A)
    log = bench.disk.peek(name, LOG_START, 64)
    bench.disk.overwrite(name, LOG_START, log[32:])  # the second record in the first one's place
    bench.restart()
    assert isinstance(bench.read(A, 0, 4096), Corrupt)
    # The same bytes are at both places; only the sums differ, and records of another chunk fail too.
    other = bench.disk.peek(file_of(bench, B), LOG_START, 32)
    assert other[:4] == log[:4]
    assert other[8:12] != log[8:12]


def test_corrupt_record_does_not_truncate_fragment(bench: DiskHarness) -> None:
    for at in range(0, 40_000, 10_000):
        bench.appended(A, at, DATA[at : at + 10_000])
    bench.disk.flip(file_of(bench, A), LOG_START + RECORD_BYTES + 5)
    bench.restart()
    state = bench.state(A)
    assert state is not None
    assert state.length == 40_000
    assert isinstance(bench.read(A, 12_000, 10), Corrupt)
    assert bench.read(A, 0, 10_000) == DATA[:10_000]
    assert bench.read(A, 20_000, 20_000) == DATA[20_000:40_000]
    assert "fragment-damaged" in dict(bench.events)
    assert bench.sealed(A, 40_000) is None
    bench.restart()
    assert isinstance(bench.read(A, 12_000, 10), Corrupt)
    assert bench.read(A, 20_000, 20_000) == DATA[20_000:40_000]


def test_corrupt_last_record_marks_length_doubtful(bench: DiskHarness) -> None:
    """The append may have been acknowledged, so other members must be consulted."""
    for at in (0, 1_000):
        bench.appended(A, at, DATA[:1_000])
    bench.disk.flip(file_of(bench, A), LOG_START + RECORD_BYTES + 5)
    for _ in range(3):
        bench.restart()
        state = bench.state(A)
        assert state is not None
        assert (state.length, state.doubtful) == (1_000, True)


def test_corrupt_last_append_is_truncated_and_doubtful(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    bench.appended(A, 50_000, DATA)
    bench.disk.flip(file_of(bench, A), DATA_START + 60_000)
    for _ in range(3):
        bench.restart()
        state = bench.state(A)
        assert state is not None
        assert (state.length, state.doubtful) == (50_000, True)
    assert bench.appended(A, 50_000, DATA) == 100_000
    bench.restart()
    assert bench.read(A, 0, 100_000) == DATA + DATA


def test_a_stale_record_never_follows_a_new_one(bench: DiskHarness) -> None:
    """The record after a truncated one is intact, and an append of the same size must not revive it."""
    bench.appended(A, 0, DATA[:1000])
    for tag in range(2):
        bench.append(tag, A, 1000 + tag * 1000, bytes([tag]) * 1000)
    bench.disk.settle()
    bench.disk.flip(file_of(bench, A), DATA_START + 1500)
    bench.restart()
    assert bench.appended(A, 1000, DATA[:1000]) == 2000
    bench.restart()
    state = bench.state(A)
    assert state is not None
    assert state.length == 2000


def test_one_corrupt_header_copy_is_tolerated_but_not_two(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    bench.appended(B, 0, DATA)
    name = file_of(bench, A)
    bench.disk.flip(name, 70)
    bench.restart()
    assert bench.read(A, 0, 50_000) == DATA
    assert bench.shell.stats().n_damaged == 0
    bench.disk.flip(name, 4096 + 70)
    bench.restart()
    assert "slot-unreadable" in dict(bench.events)
    states, complete = bench.shell.inventory.page(None, 100)
    assert [state.chunk for state in states] == [B]
    assert not complete
    assert bench.shell.stats().n_damaged == 1
    bench.fenced(1, A)
    (state,) = bench.last_states
    assert (state.length, state.sealed, state.doubtful) == (0, False, True), "not: never had a byte"


def test_lost_header_makes_absence_doubtful(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    bench.deleted(A)
    for path in bench.disk.names("fragments"):
        bench.disk.misplace(f"fragments/{path}", 0)
    bench.appended(B, 0, DATA[:1000])  # its header was acknowledged, and is nowhere
    bench.disk.heal()
    bench.appended(B, 1000, DATA[:1000])
    bench.disk.settle()
    bench.disk.open(file_of(bench, B)).drop_cache()
    bench.restart()
    assert "slot-unreadable" in dict(bench.events)
    bench.fenced(1, B)
    (state,) = bench.last_states
    assert (state.length, state.doubtful) == (0, True)


def test_corrupt_fences_stop_existing_fragments(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    bench.fenced(1)
    bench.fenced(4, volume=chunk(1, volume=9).volume)
    bench.disk.settle()
    for name in ("fences-0", "fences-1"):
        bench.disk.flip(name, 4096 + 20)
    bench.restart()
    assert "fences-damaged" in dict(bench.events)
    assert isinstance(bench.appended(A, 50_000, b"x"), Corrupt)
    assert bench.read(A, 0, 50_000) == DATA
    assert bench.appended(B, 0, DATA) == 50_000


def test_unreadable_slot_is_freed_after_all_confirm(bench: DiskHarness) -> None:
    """The file may belong to any volume, so every owner must confirm first."""
    bench.appended(A, 0, DATA)
    name = file_of(bench, A)
    for offset in (70, 4096 + 70):
        bench.disk.flip(name, offset)
    bench.restart()
    bench.fenced(5)
    other = VolumeId(A.volume + 1)
    with pytest.raises(StaleEpoch):
        bench.shell.confirm(A.volume, 4, {A.volume, other})
    bench.shell.confirm(A.volume, 5, {A.volume, other})
    assert bench.shell.stats().n_damaged == 1
    bench.shell.confirm(other, 1, {A.volume, other})
    bench.disk.settle()
    assert bench.shell.stats().n_damaged == 0
    bench.restart()
    assert bench.shell.stats().n_damaged == 0


@pytest.mark.parametrize("fault", ["rotten", "unreadable"])
@pytest.mark.parametrize("name", ["fences-0", "fences-1"])
def test_lost_fence_header_counts_as_damage(bench: DiskHarness, name: str, fault: str) -> None:
    bench.appended(A, 0, DATA)
    bench.fenced(1)
    bench.disk.settle()
    if fault == "rotten":
        bench.disk.flip(name, 20)
    else:
        bench.disk.make_unreadable(name, 20)
    bench.restart()
    assert "fences-damaged" in dict(bench.events)
    assert isinstance(bench.appended(A, 50_000, b"x"), Corrupt)
    bench.events.clear()
    bench.restart()
    assert "fences-damaged" not in dict(bench.events), "the file was rewritten"


@pytest.mark.parametrize("n_restarts", [0, 1, 2])
@pytest.mark.parametrize("fault", ["missing", "zeroed", 0, 100, 4096, 4096 + 64])
def test_missing_zeroed_or_truncated_fence_file_counts_as_damage(
    bench: DiskHarness, fault: str | int, n_restarts: int
) -> None:
    for _ in range(n_restarts):
        bench.restart()
    bench.appended(A, 0, DATA)
    bench.fenced(2)
    bench.fenced(3)
    bench.disk.settle()
    active = ("fences-1", "fences-0")[n_restarts % 2]
    if isinstance(fault, int):
        bench.disk.truncate(active, fault)
    elif fault == "missing":
        bench.disk.lose_file(active)
    else:
        bench.disk.overwrite(active, 0, bytes(8192))
    assert "fences-damaged" not in dict(bench.events)
    bench.restart()
    assert "fences-damaged" in dict(bench.events)
    bench.events.clear()
    for _ in range(3):
        bench.restart()
    assert "fences-damaged" not in dict(bench.events), "both files were rewritten"


# --- errors of the disk


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_an_io_error_is_final_for_the_fragment(bench: DiskHarness, operation: str) -> None:
    bench.appended(A, 0, DATA)
    bench.appended(B, 0, DATA)
    bench.disk.inject(operation, DiskFailed("sim", "EIO"), file_of(bench, A))  # type: ignore[arg-type]
    bench.append("one", A, 50_000, DATA)
    bench.append("two", A, 100_000, DATA)
    bench.disk.settle()
    assert isinstance(bench.outcomes["one"], DiskFailed)
    assert isinstance(bench.outcomes["two"], DiskFailed)
    assert isinstance(bench.appended(A, 50_000, DATA), DiskFailed)
    assert isinstance(bench.sealed(A, 50_000), DiskFailed)
    assert isinstance(bench.deleted(A), DiskFailed)
    assert bench.shell.suspect
    assert bench.read(A, 0, 50_000) == DATA, "what was durable before is still verified and served"
    assert bench.appended(B, 50_000, DATA) == 100_000, "other fragments are unaffected"
    assert "disk-failed" in dict(bench.events)


def test_failed_sync_leaves_a_readable_prefix(bench: DiskHarness) -> None:
    for seed in range(20):
        bench = DiskHarness(seed)
        bench.disk.settle()
        bench.appended(A, 0, DATA)
        bench.disk.inject("sync", DiskFailed("sim", "EIO"), file_of(bench, A))
        assert isinstance(bench.appended(A, 50_000, DATA), DiskFailed)
        bench.crash(Random(seed))
        state = bench.state(A)
        assert state is not None
        assert state.length in (50_000, 100_000)
        assert bench.read(A, 0, state.length) == (DATA + DATA)[: state.length]


def test_cached_data_of_failed_sync_is_not_trusted() -> None:
    lengths = set[int]()
    for seed in range(20):
        bench = DiskHarness(seed)
        bench.disk.settle()
        bench.appended(A, 0, DATA)
        bench.disk.inject("sync", DiskFailed("sim", "EIO"), file_of(bench, A))
        assert isinstance(bench.appended(A, 50_000, DATA), DiskFailed)
        bench.restart()  # the process alone: the cache still shows all of it
        state = bench.state(A)
        assert state is not None
        bench.crash(Random(seed))
        after = bench.state(A)
        assert after is not None
        assert after.length == state.length
        lengths.add(state.length)
    assert lengths == {50_000, 100_000}


def test_a_read_error_is_reported_and_the_disk_suspect(bench: DiskHarness) -> None:
    bench.appended(A, 0, DATA)
    bench.disk.inject("read", DiskFailed("sim", "EIO"), file_of(bench, A))
    assert isinstance(bench.read(A, 0, 100), DiskFailed)
    assert bench.shell.suspect


PIECE = bytes_for(5, 1 * MiB)
FULL_SIZE_SPEC = FragmentSpec(0, 1, 2, 64 * MiB)


def fill(bench: DiskHarness, number: int) -> int:
    """Append until the disk is full, and return the chunk's length."""
    length = 0
    while True:
        bench.append(length, chunk(number), length, PIECE, spec=FULL_SIZE_SPEC)
        bench.disk.settle()
        outcome = bench.outcomes.pop(length)
        if isinstance(outcome, NoSpace):
            return length
        assert outcome == length + len(PIECE)
        length += len(PIECE)


def test_full_disk_resumes_when_space_is_freed() -> None:
    bench = DiskHarness(capacity_bytes=60 * MiB + config.DISK_RESERVE_BYTES_MIN)
    bench.append("first", chunk(1), 0, PIECE * 4, spec=FULL_SIZE_SPEC)
    bench.disk.settle()
    assert bench.outcomes["first"] == 4 * MiB
    length = fill(bench, 2)
    assert length >= 30 * MiB
    assert bench.shell.stats().is_full
    assert not bench.shell.suspect
    assert bench.read(chunk(2), length - 5, 5) == PIECE[-5:]
    assert bench.sealed(chunk(1), 4 * MiB) is None
    assert bench.deleted(chunk(1)) is None
    assert bench.appended(chunk(2), length, PIECE) == length + MiB, "nothing was written, so the file is good"
    bench.restart()
    assert bench.read(chunk(2), length, MiB) == PIECE


def test_appends_waiting_for_space_keep_order() -> None:
    bench = DiskHarness()
    for number in range(40):
        bench.append(number, chunk(), number * 50_000, DATA)
    bench.append("too far", chunk(), 41 * 50_000, DATA)
    bench.disk.settle()
    assert [bench.outcomes[number] for number in range(40)] == [(number + 1) * 50_000 for number in range(40)]
    assert isinstance(bench.outcomes["too far"], OffsetMismatch)


def test_seal_and_delete_release_space() -> None:
    bench = DiskHarness()
    assert bench.appended(chunk(1), 0, PIECE * 2) == 2 * MiB
    before = bench.disk.free_bytes()
    assert bench.shell.stats().used_bytes >= 2 * MiB
    assert bench.sealed(chunk(1), MiB) is None
    assert MiB <= bench.shell.stats().used_bytes < 1.2 * MiB
    assert bench.disk.free_bytes() >= before + 0.9 * MiB
    bench.restart()
    assert bench.read(chunk(1), 0, MiB) == PIECE
    assert bench.deleted(chunk(1)) is None
    assert bench.shell.stats().used_bytes == 0
    assert bench.disk.free_bytes() >= before + 2 * MiB - 2 * FIRST_BYTES
    assert bench.appended(chunk(2), 0, DATA) == 50_000
    assert bench.read(chunk(2), 0, 50_000) == DATA


def test_slots_that_an_earlier_release_made_at_full_length_shrink() -> None:
    bench = DiskHarness()
    assert bench.appended(chunk(1), 0, DATA) == 50_000
    assert bench.sealed(chunk(1), 50_000) is None
    for name in bench.disk.names("fragments"):
        file = bench.disk.open(f"fragments/{name}")
        file.allocate(((0, DATA_START + 2 * MiB),))
    full = bench.disk.free_bytes()
    bench.restart()
    assert bench.disk.free_bytes() > full + 3 * 2 * MiB
    assert bench.shell.stats().used_bytes < MiB
    assert bench.read(chunk(1), 0, 50_000) == DATA


def test_space_is_reserved_for_deletes() -> None:
    bench = DiskHarness(capacity_bytes=60 * MiB + config.DISK_RESERVE_BYTES_MIN)
    assert not bench.shell.stats().is_full
    fill(bench, 1)
    assert bench.shell.stats().is_full
    small = FragmentSpec(0, 1, 2, config.RESERVE_CHUNK_BYTES)
    fill(bench, 2)
    outcomes = list[object]()
    for number in range(10, 60):
        for offset in (0, MiB):
            data = memoryview(PIECE)
            spec = small if offset == 0 else None
            bench.shell.append(
                chunk(number), 1, offset, data, crc32c(PIECE), spec, outcomes.append, vital=True
            )
            bench.disk.settle()
    n_bytes = MiB * len([item for item in outcomes if isinstance(item, int)])
    assert n_bytes > config.DISK_RESERVE_BYTES_MIN // 3
    assert any(isinstance(outcome, NoSpace) for outcome in outcomes)
    assert bench.disk.free_bytes() >= config.DISK_RESERVE_BYTES_MIN // 4 - MiB, (
        "the control plane's log has space"
    )
    assert not bench.shell.suspect
    for number in (1, *range(10, 60)):
        assert bench.deleted(chunk(number)) is None
    assert not bench.shell.stats().is_full


def test_refused_allocation_marks_disk_full() -> None:
    """The disk has a hidden quota. Vital writes are still attempted."""
    bench = DiskHarness()
    assert bench.appended(chunk(1), 0, DATA) == 50_000
    bench.disk.is_out_of_space = True
    assert bench.shell.stats().is_full
    assert isinstance(bench.appended(chunk(1), 50_000, PIECE), NoSpace)
    outcomes = list[object]()
    bench.shell.append(
        chunk(2), 1, 0, memoryview(PIECE), crc32c(PIECE), FULL_SIZE_SPEC, outcomes.append, vital=True
    )
    bench.disk.settle()
    assert outcomes == [MiB]
    bench.disk.is_out_of_space = False
    assert not bench.shell.stats().is_full
    assert bench.appended(chunk(1), 50_000, PIECE) == 50_000 + MiB


def test_failed_allocation_releases_partial_space(monkeypatch: pytest.MonkeyPatch) -> None:
    """As `fallocate` leaves what it had taken when the quota was reached."""
    bench = DiskHarness()
    assert bench.appended(chunk(1), 0, DATA) == 50_000
    free = bench.disk.free_bytes()

    def refuse(self: SimFile, ranges: Sequence[Range], on_done: Callable[[NoSpace], None]) -> None:
        start, end = ranges[-1]
        self.allocate(((start, (start + end) // 2 // 4096 * 4096),))
        bench.disk.enqueue(lambda: on_done(NoSpace("quota")))

    with monkeypatch.context() as patched:
        patched.setattr(SimFile, "submit_allocate", refuse)
        assert isinstance(bench.appended(chunk(1), 50_000, PIECE), NoSpace)
    assert bench.disk.free_bytes() == free
    assert not bench.shell.suspect
    assert bench.read(chunk(1), 0, 50_000) == DATA
    assert bench.appended(chunk(1), 50_000, PIECE) == 50_000 + MiB
    bench.restart()
    assert bench.read(chunk(1), 50_000, MiB) == PIECE
