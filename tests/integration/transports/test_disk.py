"""The `DiskIo` contract, tested on the real, copy-on-write and simulated disks."""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest
import trio

from blockstore.errors import BlockStoreError, Busy, Corrupt, DiskFailed, NoSpace, NotFound, StoreLocked
from blockstore.ids import KiB, MiB
from blockstore.runtime.disk import fallocate
from blockstore.runtime.disk.copy_on_write import CopyOnWriteFile, open_copy_on_write_disk
from blockstore.runtime.disk.real_disk import open_real_disk
from blockstore.runtime.disk.real_file import RealFile
from blockstore.runtime.interfaces import DiskFile, DiskIo, FileWrite
from blockstore.runtime.loop.real_clock import RealClock
from tests.support.simulator.disk import PowerLost, SimDisk, SimFile
from tests.support.waiting import LIMIT_SECONDS

Outcome = BlockStoreError | None
BEYOND_FREE_BYTES = 1 << 38
"""More than concurrent tests can free while one allocates."""


class OutcomeCollector:
    """A callback that collects outcomes and lets a test wait for them."""

    def __init__(self) -> None:
        self.outcomes = list[object]()
        self._changed = trio.Event()

    def __call__(self, outcome: object) -> None:
        self.outcomes.append(outcome)
        self._changed.set()

    async def wait(self, n: int) -> list[object]:
        with trio.fail_after(LIMIT_SECONDS):
            while len(self.outcomes) < n:
                self._changed = trio.Event()
                await self._changed.wait()
        return self.outcomes


@asynccontextmanager
async def open_sim_disk() -> AsyncGenerator[SimDisk]:
    disk = SimDisk(Random(1), RealClock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(disk.serve)
        yield disk
        nursery.cancel_scope.cancel()


uses_disk_space = pytest.mark.parametrize("disk", ["real", "sim"], indirect=True)
"""Excludes the copy-on-write disk, which uses memory instead of disk space."""


@pytest.fixture(params=["real", "private", "sim"])
async def disk(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[DiskIo]:
    if request.param == "real":
        async with open_real_disk(tmp_path, key=None) as real:
            yield real
    elif request.param == "private":
        async with open_copy_on_write_disk(tmp_path, key=None) as private:
            yield private
        assert not os.listdir(tmp_path), "writes must stay in memory"
    else:
        async with open_sim_disk() as simulated:
            yield simulated


async def written(file: DiskFile, *writes: FileWrite) -> Outcome:
    waiter = OutcomeCollector()
    file.submit(writes, waiter)
    assert not waiter.outcomes, "the callback must not run inside submit"
    (outcome,) = await waiter.wait(1)
    assert outcome is None or isinstance(outcome, BlockStoreError)
    return outcome


async def read(file: DiskFile, offset: int, length: int) -> bytes | BlockStoreError:
    into = bytearray(length)
    if not file.read_now(offset, memoryview(into)):
        waiter = OutcomeCollector()
        file.submit_read(offset, memoryview(into), waiter)
        (outcome,) = await waiter.wait(1)
        if isinstance(outcome, BlockStoreError):
            return outcome
    return bytes(into)


async def test_a_created_file_is_zeros_of_its_size(disk: DiskIo) -> None:
    with pytest.raises(NotFound):
        disk.open("some")
    file = disk.open("some", 64 * KiB)
    assert file.name == "some"
    assert await read(file, 0, 64 * KiB) == bytes(64 * KiB)
    assert isinstance(await read(file, 64 * KiB - 1, 2), Corrupt)
    file.close()
    disk.open("some").close()
    assert disk.names() == (["lock", "some"] if "lock" in disk.names() else ["some"])


@uses_disk_space
async def test_access_latencies_are_recorded(disk: DiskIo) -> None:
    file, waiter = disk.open("file", 4 * KiB), OutcomeCollector()
    began = trio.current_time()
    for number in range(1, 4):
        assert await written(file, FileWrite(0, (b"x",))) is None
        file.submit_read(0, memoryview(bytearray(9)), waiter)
        await waiter.wait(number)
    seconds = trio.current_time() - began
    for times in (disk.sync_times, disk.read_times):
        ended, in_flight = times.take()
        assert (len(ended), in_flight, times.take()) == (3, [], ([], []))
        assert 0 < sum(ended) < seconds


@pytest.mark.parametrize("offset", [0, 64, 4 * KiB, 4 * KiB + 9])
async def test_large_writes_are_read_back_at_any_offset(disk: DiskIo, offset: int) -> None:
    """Large writes use direct I/O where the file system supports it, including over cached pages."""
    file, content = disk.open("file", 4 * MiB), bytearray(4 * MiB)
    rng = Random(offset)
    for n_bytes in (3 * MiB, MiB + 777, 600 * KiB):
        data = memoryview(rng.randbytes(n_bytes))
        parts = [data[:5], data[5 : 300 * KiB], data[300 * KiB :]]
        assert (
            await written(file, FileWrite(offset, parts), FileWrite(offset + n_bytes, (b"behind",))) is None
        )
        content[offset : offset + n_bytes + 6] = bytes(data) + b"behind"
        assert await read(file, 0, 4 * MiB) == bytes(content)
    file.close()


async def test_writes_are_read_back_gathered_and_in_order(disk: DiskIo) -> None:
    file = disk.open("sub/file", 64 * KiB)
    assert (
        await written(
            file, FileWrite(10, (b"one", bytearray(b"two"), memoryview(b"three"))), FileWrite(100, ())
        )
        is None
    )
    assert await read(file, 9, 13) == b"\0onetwothree\0"
    waiter = OutcomeCollector()
    for at in range(2000):  # More buffers than one system call accepts. Later writes overlap earlier ones.
        file.submit((FileWrite(at, (b"a", b"b")), FileWrite(8000 + at, (bytes([at % 251]),))), waiter)
    assert await waiter.wait(2000) == [None] * 2000
    assert await read(file, 0, 2001) == b"a" * 2000 + b"b"
    assert await read(file, 8000, 2000) == bytes(at % 251 for at in range(2000))
    file.close()


async def test_completions_are_ordered_and_not_repeated(disk: DiskIo) -> None:
    file = disk.open("file", 64 * KiB)
    order = list[int]()
    completion = trio.Event()

    def completed(number: int) -> Callable[[Outcome], None]:
        def on_done(outcome: Outcome) -> None:
            assert outcome is None
            order.append(number)
            if number < 90:
                file.submit((FileWrite(number, (b"x",)),), completed(number + 10))
            if len(order) == 100:
                completion.set()

        return on_done

    for number in range(10):
        file.submit((FileWrite(number, (b"x",)),), completed(number))
    with trio.fail_after(LIMIT_SECONDS):
        await completion.wait()
    assert order == sorted(order)
    file.close()


async def test_closing_waits_for_what_was_submitted(disk: DiskIo) -> None:
    file = disk.open("file", MiB)
    waiter = OutcomeCollector()
    for at in range(20):
        file.submit((FileWrite(at * KiB, (bytes([at + 1]) * KiB,)),), waiter)
    file.close()
    assert await waiter.wait(20) == [None] * 20
    again = disk.open("file")
    assert await read(again, 19 * KiB, KiB) == bytes([20]) * KiB
    assert isinstance(await written(file, FileWrite(0, (b"x",))), DiskFailed)
    again.close()


async def test_descriptor_exhaustion_raises_busy(tmp_path: Path) -> None:
    async with open_real_disk(tmp_path, key=None) as disk:
        disk.open("file", 4 * KiB).close()
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
        try:
            with pytest.raises(Busy, match="open files"):
                disk.open("file")
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        disk.open("file").close()


async def test_blocking_reads_and_writes_for_start_up(disk: DiskIo) -> None:
    file = disk.open("file", 64 * KiB)
    file.write((FileWrite(5, (b"start",)), FileWrite(60 * KiB, (b"end",))))
    into = bytearray(10)
    file.read(0, memoryview(into))
    assert into == bytes(5) + b"start"
    with pytest.raises(Corrupt):
        file.read(64 * KiB - 5, memoryview(into))
    file.drop_cache()
    assert await read(file, 60 * KiB, 3) == b"end"
    file.close()


async def test_read_stored_accepts_unaligned_ranges(disk: DiskIo) -> None:
    file = disk.open("file", 64 * KiB)
    await written(file, FileWrite(5_000, (b"content",)))
    for offset, length, expected in ((4_999, 9, b"\0content\0"), (5_003, 2, b"te"), (64 * KiB - 1, 1, b"\0")):
        into, completion = bytearray(length), OutcomeCollector()
        file.submit_read_stored(offset, memoryview(into), completion)
        assert await completion.wait(1) == [None]
        assert into == expected
    past_the_end = OutcomeCollector()
    file.submit_read_stored(64 * KiB - 5, memoryview(bytearray(10)), past_the_end)
    (error,) = await past_the_end.wait(1)
    assert isinstance(error, Corrupt)
    file.close()


async def test_read_stored_fails_for_deleted_file(tmp_path: Path) -> None:
    """Ordinary reads still succeed while the file is open."""
    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("file", 64 * KiB)
        (tmp_path / "file").unlink()
        assert await read(file, 0, 3) == bytes(3)
        completion = OutcomeCollector()
        file.submit_read_stored(0, memoryview(bytearray(3)), completion)
        (error,) = await completion.wait(1)
        assert isinstance(error, Corrupt)
        file.close()


async def test_files_are_created_and_removed_in_background(disk: DiskIo) -> None:
    created = OutcomeCollector()
    for number in range(3):
        disk.submit_open(f"slots/{number}", MiB, created)
    files = [file for file in await created.wait(3) if isinstance(file, RealFile | CopyOnWriteFile | SimFile)]
    assert [file.name for file in files] == ["slots/0", "slots/1", "slots/2"]
    assert disk.names("slots") == ["0", "1", "2"]
    for file in files:
        file.close()
    removed = OutcomeCollector()
    disk.submit_remove("slots/1", removed)
    disk.submit_remove("slots/1", removed)
    assert await removed.wait(2) == [None, None]
    assert disk.names("slots") == ["0", "2"]
    disk.remove("slots/0")
    assert disk.names("slots") == ["2"]
    assert disk.names("elsewhere") == []


async def test_replace_file_replaces_all_content(disk: DiskIo) -> None:
    assert disk.read_file("small") is None
    for content in (b"one", b"", bytes(100_000)):
        disk.replace_file("small", content)
        assert disk.read_file("small") == content


async def test_sync_all_keeps_content(disk: DiskIo) -> None:
    disk.replace_file("small", b"content")
    file = disk.open("large", 8192)
    file.write([FileWrite(0, [b"first"])])
    disk.sync_all()
    assert disk.read_file("small") == b"content"
    assert (disk.read_file("large") or b"")[:5] == b"first"
    file.close()


async def test_oversized_file_raises_no_space_and_leaves_nothing(disk: DiskIo) -> None:
    before = disk.free_bytes()
    assert before > 0
    with pytest.raises(NoSpace):
        disk.open("huge", before + BEYOND_FREE_BYTES)
    waiter = OutcomeCollector()
    disk.submit_open("huge", before + BEYOND_FREE_BYTES, waiter)
    (outcome,) = await waiter.wait(1)
    assert isinstance(outcome, NoSpace)
    assert "huge" not in disk.names()
    assert disk.free_bytes() > before // 2


# --- real disk only


async def test_second_open_is_refused_even_in_same_process(tmp_path: Path) -> None:
    async with open_real_disk(tmp_path, key=None):
        with pytest.raises(StoreLocked) as refused:
            async with open_real_disk(tmp_path, key=None):
                pass
        assert refused.value.fields == (str(tmp_path), os.getpid())
    async with open_real_disk(tmp_path, key=None):
        pass
    with pytest.raises(NotFound):
        async with open_real_disk(tmp_path / "nowhere", key=None):
            pass


async def test_write_error_is_permanent_for_handle(tmp_path: Path) -> None:
    """/dev/full refuses every write, and a sync of nothing written would succeed."""
    (tmp_path / "full").symlink_to("/dev/full")
    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("full")
        assert isinstance(await written(file, FileWrite(0, (b"lost",))), NoSpace)
        assert isinstance(await written(file), NoSpace)
        with pytest.raises(NoSpace):
            file.write(())
        file.close()


async def test_file_size_limit_raises_no_space(tmp_path: Path) -> None:
    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("short", 64 * KiB)
        assert not disk.is_out_of_space
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 * MiB, hard))
        try:
            with pytest.raises(NoSpace, match="ulimit -f"):
                disk.open("long", 2 * MiB)
            outcome = await written(file, FileWrite(2 * MiB, (b"far",)))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert isinstance(outcome, NoSpace)
        assert "add disks" not in outcome.next_step
        assert disk.is_out_of_space
        assert disk.names() == ["lock", "short"]
        file.close()
        disk.open("long", 2 * MiB).close()


async def test_quota_raises_no_space_and_file_stays_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(fd: int, start: int, end: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    async with open_real_disk(tmp_path, key=None) as disk:
        file = disk.open("file", 1 * MiB, ((0, 4096),))
        with monkeypatch.context() as patched:
            patched.setattr(fallocate, "allocate", refuse)
            waiter = OutcomeCollector()
            file.submit_allocate(((4096, 8192),), waiter)
            (outcome,) = await waiter.wait(1)
        assert isinstance(outcome, NoSpace)
        assert disk.is_out_of_space
        assert await written(file, FileWrite(0, (b"good",))) is None
        file.close()


# --- simulated disk only


def settled(disk: SimDisk, file: DiskFile, *writes: FileWrite) -> object:
    outcomes = list[object]()
    file.submit(writes, outcomes.append)
    disk.settle()
    return outcomes[0]


def test_crash_loses_only_unsynced_writes() -> None:
    seen = set[tuple[bool, bool]]()
    for seed in range(40):
        disk = SimDisk(Random(seed))
        file = disk.open("file", 64 * KiB)
        assert settled(disk, file, FileWrite(0, (b"s" * 4096,))) is None
        file.submit((FileWrite(0, (b"n" * 2048,)), FileWrite(8192, (b"n" * 100,))), lambda outcome: None)
        for _ in range(3):
            disk.step()  # both are written, not synced
        assert disk.peek("file", 0, 1) == b"n"
        disk.crash()
        content = disk.peek("file", 0, 4096)
        assert content[2048:] == b"s" * 2048
        for at in range(0, 2048, 512):
            assert content[at : at + 512] in (b"s" * 512, b"n" * 512)
        second_write = disk.peek("file", 8192, 100)
        assert second_write in (bytes(100), b"n" * 100)
        seen.add((content[:1] == b"n", second_write[:1] == b"n"))
    assert len(seen) == 4, "every combination"


def test_next_process_can_sync_writes_of_dead_process() -> None:
    for seed in range(20):
        disk = SimDisk(Random(seed))
        disk.open("file", 8192).submit([FileWrite(0, [b"written"])], lambda error: None)
        disk.step()
        disk.step()
        disk.process_ended()
        disk.power_on()
        disk.sync_all()
        disk.crash()
        assert disk.peek("file", 0, 7) == b"written"


def test_replace_file_is_atomic_across_crash() -> None:
    outcomes = set[bytes | None]()
    for seed in range(40):
        disk = SimDisk(Random(seed))
        disk.replace_file("name", b"old")
        disk.cut_after(2)
        with pytest.raises(PowerLost):
            disk.replace_file("name", b"new")
        disk.crash()
        outcomes.add(disk.read_file("name"))
    assert outcomes == {b"old", b"new"}


def test_two_runs_of_one_seed_are_the_same() -> None:
    def run() -> list[bytes]:
        disk = SimDisk(Random(5))
        file = disk.open("file", 64 * KiB)
        for at in range(20):
            file.submit((FileWrite(at * 700, (bytes([at + 1]) * 700,)),), lambda outcome: None)
        for _ in range(12):
            disk.step()
        disk.crash()
        return [disk.peek("file", 0, 64 * KiB)]

    assert run() == run()


def test_injected_errors_hit_selected_operation() -> None:
    disk = SimDisk(Random(1))
    first, second = disk.open("one", 4096), disk.open("two", 4096)
    error = DiskFailed("sim", "EIO")
    disk.inject("sync", error, "one", after=1)
    assert settled(disk, first, FileWrite(0, (b"x",))) is None
    assert settled(disk, second, FileWrite(0, (b"x",))) is None
    assert settled(disk, first, FileWrite(0, (b"y",))) is error
    assert settled(disk, first, FileWrite(0, (b"z",))) is error, "final"
    disk.inject("read", error)
    assert not second.read_now(0, memoryview(bytearray(1)))
    with pytest.raises(DiskFailed):
        second.read(0, memoryview(bytearray(1)))


async def test_stalled_disk_completes_later(autojump_clock: trio.testing.MockClock) -> None:
    class TrioClock(RealClock):
        def now(self) -> float:
            return trio.current_time()

        async def sleep_until(self, when: float) -> None:
            await trio.sleep_until(when)

    disk = SimDisk(Random(1), TrioClock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(disk.serve)
        file = disk.open("file", 4096)
        disk.stall(30)
        start = trio.current_time()
        assert await written(file, FileWrite(0, (b"x",))) is None
        assert trio.current_time() - start >= 30
        nursery.cancel_scope.cancel()


# --- space allocation


@uses_disk_space
async def test_allocate_and_trim_change_space_used(disk: DiskIo) -> None:
    file = disk.open("slot", 8 * MiB, ((0, 64 * KiB),))
    assert 64 * KiB <= file.allocated_bytes() <= 128 * KiB
    into = bytearray(5)
    file.read(8 * MiB - 5, memoryview(into))
    assert into == bytes(5), "the file must have its full length"
    grown, trimmed = OutcomeCollector(), OutcomeCollector()
    file.submit_allocate(((1 * MiB, 3 * MiB), (5 * MiB, 6 * MiB)), grown)
    assert await grown.wait(1) == [None]
    assert 3 * MiB <= file.allocated_bytes() <= 3.2 * MiB
    written = OutcomeCollector()
    file.submit((FileWrite(2 * MiB, (b"kept" * 1000,)), FileWrite(5 * MiB, (b"gone" * 1000,))), written)
    assert await written.wait(1) == [None]
    file.submit_trim(((2 * MiB + 64 * KiB, 8 * MiB),), lambda: trimmed(None))
    await trimmed.wait(1)
    assert 1 * MiB <= file.allocated_bytes() <= 1.3 * MiB
    kept, gone = bytearray(4000), bytearray(b"x" * 4000)
    file.read(2 * MiB, memoryview(kept))
    file.read(5 * MiB, memoryview(gone))
    assert (kept, gone) == (b"kept" * 1000, bytes(4000))
    file.close()


@uses_disk_space
async def test_failed_allocation_leaves_file_usable(disk: DiskIo) -> None:
    file = disk.open("slot", 1 * MiB, ((0, 64 * KiB),))
    too_many_bytes = disk.free_bytes() + BEYOND_FREE_BYTES
    with pytest.raises(NoSpace):
        file.allocate(((0, too_many_bytes),))
    refused, written = OutcomeCollector(), OutcomeCollector()
    file.submit_allocate(((0, too_many_bytes),), refused)
    [outcome] = await refused.wait(1)
    assert isinstance(outcome, NoSpace)
    file.submit((FileWrite(0, (b"x",)),), written)
    assert await written.wait(1) == [None]
    file.close()


@uses_disk_space
async def test_reallocating_needs_no_free_space(disk: DiskIo, monkeypatch: pytest.MonkeyPatch) -> None:
    file = disk.open("kept", 2 * MiB)
    monkeypatch.setattr(type(disk), "free_bytes", lambda _: 0)
    file.allocate(((0, MiB), (MiB, 2 * MiB)))
    file.close()


async def test_rename_replaces_target(disk: DiskIo) -> None:
    disk.replace_file("one", b"1")
    disk.replace_file("two", b"2")
    renamed = OutcomeCollector()
    disk.submit_rename("one", "two", renamed)
    assert await renamed.wait(1) == [None]
    assert (disk.read_file("one"), disk.read_file("two")) == (None, b"1")


@uses_disk_space
async def test_rewrite_file_works_in_place_on_full_disk(
    disk: DiskIo, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.replace_file("small", b"a" * 5000)
    monkeypatch.setattr(type(disk), "free_bytes", lambda _: 0)
    for content in (b"b" * 6000, b"c"):
        disk.rewrite_file("small", content)
        assert disk.read_file("small") == content
    with pytest.raises(NoSpace):
        disk.rewrite_file("small", bytes(MiB))
    assert disk.read_file("small") == b"c"


async def test_nothing_is_created_in_a_directory_that_replaced_the_disk(tmp_path):
    path = tmp_path / "mount"
    path.mkdir()
    async with open_real_disk(path, key=None) as disk:
        path.rename(tmp_path / "away")
        path.mkdir()
        with pytest.raises(DiskFailed):
            disk.open("fragments/00000001", 4096)
        with pytest.raises(DiskFailed):
            disk.replace_file("scrub", b"progress")
    assert not list(path.iterdir())
