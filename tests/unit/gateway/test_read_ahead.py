"""Read-ahead in a FUSE mount."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from blockstore.errors import Unavailable
from blockstore.gateway.fuse.cache.read_ahead import (
    IDLE_SECONDS,
    RUNS_MAX,
    SPANS_AHEAD,
    SPANS_MAX,
    FileReadAhead,
    SequentialReadDetector,
)
from blockstore.ids import KiB, MiB


class File:
    """A fake file whose bytes encode their version and position."""

    def __init__(self, size: int) -> None:
        self.inode, self.node = SimpleNamespace(size=size), SimpleNamespace(id=1)
        self.cached_version: int | None = 1
        self.fetched: list[tuple[int, int]] = []
        self.fetch_seconds, self.uncached_version = 0.001, 1
        self.error: BaseException | None = None

    async def fetch(self, start: int, end: int) -> tuple[int, list[bytes]]:
        version = self.cached_version or self.uncached_version
        self.fetched.append((start // MiB, -(-end // MiB)))
        await trio.sleep(self.fetch_seconds)
        if self.error is not None:
            raise self.error
        spans = range(start // MiB, -(-end // MiB))
        return version, [bytes([version, span]) * (min(MiB, end - span * MiB) // 2) for span in spans]


@pytest.fixture
async def ahead(nursery: trio.Nursery) -> FileReadAhead:
    ahead = FileReadAhead()
    nursery.start_soon(ahead.run)
    await trio.testing.wait_all_tasks_blocked()
    return ahead


def test_sequential_reads_grow_the_window() -> None:
    reader = SequentialReadDetector()
    windows = [reader.read(at, at + 128 * KiB) for at in range(0, 6 * MiB, 128 * KiB)]
    assert windows[:3] == [0, 0, 0]
    assert windows[7] == 2
    assert windows == sorted(windows)
    assert windows[-1] == SPANS_AHEAD
    assert reader.read(50 * MiB, 51 * MiB) == 0, "it is elsewhere now"


def test_slightly_reordered_reads_count_as_sequential() -> None:
    reader, rng = SequentialReadDetector(), random.Random(1)
    starts = sorted(range(9 * MiB, 15 * MiB, 128 * KiB), key=lambda at: at + rng.randrange(300 * KiB))
    assert starts != sorted(starts)
    assert [reader.read(at, at + 128 * KiB) for at in starts][-1] == SPANS_AHEAD


def test_random_1_mib_reads_trigger_no_read_ahead() -> None:
    reader, rng = SequentialReadDetector(), random.Random(1)
    for _ in range(100):
        at = rng.randrange(10, 1_000, 4) * MiB
        assert not any(reader.read(at + part, at + part + 128 * KiB) for part in range(0, MiB, 128 * KiB))


async def read(ahead: FileReadAhead, file: Any, start: int, end: int) -> bytes | None:
    with ahead.reading(file, start):
        result = ahead.find(file, start, end, await ahead.wait(file, start, end))
    return None if result is None else b"".join(result)


async def test_spans_are_fetched_in_batches_and_once(ahead: FileReadAhead) -> None:
    file: Any = File(40 * MiB + 10)
    for at in range(2 * MiB, 40 * MiB, 128 * KiB):
        ahead.prefetch(file, at, SPANS_AHEAD)
        assert await read(ahead, file, at, at + 128 * KiB) == bytes([1, at // MiB]) * (64 * KiB)
        assert len(ahead._pieces) <= SPANS_AHEAD + 2
    assert await read(ahead, file, 40 * MiB - 2, 40 * MiB + 10) == bytes([1, 39]) + bytes([1, 40]) * 5
    assert [first for first, _ in file.fetched] == [2, *(last for _, last in file.fetched[:-1])]
    assert len(file.fetched) <= 10


async def test_only_current_version_is_returned(ahead: FileReadAhead) -> None:
    file: Any = File(9 * MiB)
    ahead.prefetch(file, MiB, 4)
    assert await read(ahead, file, MiB, MiB + 2) == bytes([1, 1])
    file.cached_version = None  # the cached version has expired
    assert ahead.find(file, MiB, MiB + 2) is None
    file.cached_version = 1
    assert await read(ahead, file, MiB, MiB + 2) == bytes([1, 1])
    file.cached_version = 2
    assert await read(ahead, file, MiB, MiB + 2) is None
    ahead.prefetch(file, MiB, 4)
    assert await read(ahead, file, MiB, MiB + 2) == bytes([2, 1])


async def test_failed_prefetch_is_left_to_the_reader(ahead: FileReadAhead) -> None:
    file: Any = File(9 * MiB)
    for file.error in (Unavailable("the owner is away"), OSError(5, ""), ValueError("our mistake")):
        ahead.prefetch(file, MiB, 4)
        assert await read(ahead, file, MiB, MiB + 2) is None
    file.error = None
    ahead.prefetch(file, MiB, 4)
    assert await read(ahead, file, MiB, MiB + 2) == bytes([1, 1])


@pytest.mark.parametrize("n_readers", [2, 16, 32, 33])
async def test_readers_share_the_memory_budget(ahead: FileReadAhead, n_readers: int) -> None:
    files: list[Any] = [File(99 * MiB) for _ in range(n_readers)]
    for at in range(MiB, 20 * MiB, MiB // 4):
        for file in files:
            ahead.prefetch(file, at, SPANS_AHEAD)
            assert len(ahead._pieces) <= SPANS_MAX
        for file in files:
            await ahead.wait(file, at, at + 2)
    fetched = [span for file in files for first, last in file.fetched for span in range(first, last)]
    assert len(fetched) <= 28 * n_readers, "each is fetched once, and those that follow the last one read"
    assert len(fetched) >= (12 * n_readers if n_readers <= 32 else 0), "all have a part"
    for file in files:
        ahead.drop(file)
    assert not ahead._pieces


async def test_idle_readers_release_their_budget(
    ahead: FileReadAhead, autojump_clock: trio.testing.MockClock
) -> None:
    idle: list[Any] = [File(99 * MiB) for _ in range(SPANS_MAX)]
    for file in idle:
        ahead.prefetch(file, MiB, SPANS_AHEAD)
    other: Any = File(99 * MiB)
    ahead.prefetch(other, MiB, SPANS_AHEAD)
    assert await read(ahead, other, MiB, MiB + 2) is None
    await trio.sleep(IDLE_SECONDS + 1)
    ahead.prefetch(other, MiB, SPANS_AHEAD)
    assert await read(ahead, other, MiB, MiB + 2) == bytes([1, 1])
    assert {file for file, _ in ahead._pieces} == {other}


async def test_unaligned_reads_keep_the_spans_that_they_need(ahead: FileReadAhead) -> None:
    file: Any = File(30 * MiB)
    ahead.prefetch(file, MiB, SPANS_AHEAD)
    for start in range(7 * MiB // 4, 28 * MiB, MiB):
        ahead.prefetch(file, start + MiB, SPANS_AHEAD, MiB)
        assert await read(ahead, file, start, start + MiB) is not None


@pytest.mark.parametrize("is_same_file", [False, True])
async def test_read_that_waits_for_a_slow_link_keeps_its_span(
    ahead: FileReadAhead, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock, is_same_file: bool
) -> None:
    async def read_elsewhere() -> None:
        await trio.sleep(IDLE_SECONDS + 1)
        ahead.prefetch(file if is_same_file else File(99 * MiB), 6 * MiB, SPANS_AHEAD)

    file: Any = File(99 * MiB)
    file.fetch_seconds = 2 * IDLE_SECONDS
    ahead.prefetch(file, MiB, SPANS_AHEAD)
    nursery.start_soon(read_elsewhere)
    assert await read(ahead, file, MiB, MiB + 2) == bytes([1, 1])


@pytest.mark.parametrize("version", [1, 2])
async def test_spans_are_validated_after_the_lease_has_lapsed(ahead: FileReadAhead, version: int) -> None:
    file: Any = File(9 * MiB)
    ahead.prefetch(file, MiB, SPANS_AHEAD)
    assert await read(ahead, file, MiB, MiB + 2)
    file.cached_version, file.uncached_version = None, version
    assert await read(ahead, file, MiB, MiB + 2) == (bytes([1, 1]) if version == 1 else None)


def read_run(reader: SequentialReadDetector, first: int, n_spans: int) -> int:
    return [reader.read(span * MiB, (span + 1) * MiB) for span in range(first, first + n_spans)][-1]


def test_records_after_a_header_trigger_no_read_ahead() -> None:
    reader = SequentialReadDetector()
    reader.read(0, 4 * KiB)
    assert not any(read_run(reader, first, 4) for first in range(20, 400, 20))
    assert read_run(reader, 500, 5) == SPANS_AHEAD


def test_header_does_not_make_a_long_run_cautious() -> None:
    reader = SequentialReadDetector()
    assert [read_run(reader, 0, 1), read_run(reader, 50, 5)] == [2, SPANS_AHEAD]


def test_short_runs_overshoot_by_a_bounded_share() -> None:
    reader = SequentialReadDetector()
    windows = [read_run(reader, first, 6) for first in range(20, 2_020, 20)]
    assert windows[0] == SPANS_AHEAD
    assert sum(windows) <= 600 / 8 + SPANS_AHEAD
    assert read_run(reader, 5_000, 32) == SPANS_AHEAD
    assert len(reader._runs) == RUNS_MAX


async def test_interleaved_runs_keep_their_spans(ahead: FileReadAhead) -> None:
    file: Any = File(200 * MiB)
    reader = SequentialReadDetector()
    for step in range(20):
        for start in ((first + step) * MiB for first in (0, 50, 100, 150)):
            ahead.note_read(file, MiB)
            ahead.prefetch(file, start + MiB, reader.read(start, start + MiB), MiB, reader.run_start)
            assert await read(ahead, file, start, start + 2) or step < 8
    fetched = [span for first, last in file.fetched for span in range(first, last)]
    assert len(fetched) == len(set(fetched))


async def test_abandoned_spans_are_reused_and_then_evicted(ahead: FileReadAhead) -> None:
    file: Any = File(250 * MiB)
    for start in range(240 * MiB, 0, -10 * MiB):
        ahead.note_read(file, 20 * MiB)
        ahead.prefetch(file, start, SPANS_AHEAD, 0, start)
        assert await read(ahead, file, start, start + 2)
    ahead.prefetch(file, 7 * MiB, SPANS_AHEAD, 0, 7 * MiB)
    assert await read(ahead, file, 9 * MiB, 11 * MiB)
    assert file.fetched[-1] == (7, 10)
