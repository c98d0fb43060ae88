"""A journal stays short however often the store is opened, closed or killed.

The volume record in the control plane lists all journal chunks, and its size is limited.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from enum import Enum
from pathlib import Path

import pytest
import trio

import blockstore
from blockstore import config
from blockstore.codec.files.control_record import VolumeRecord, encode_record
from blockstore.config import CHECKPOINT_JOURNAL_CHUNKS
from blockstore.errors import NoSpace, Unavailable
from blockstore.ids import ChunkId
from blockstore.runtime.disk.real_disk import RealDisk
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.control_record import ControlRecordWriter, JournalList
from blockstore.volume.maintenance.tasks import VolumeMaintenance
from tests.support.node_harness import VOLUME, NodeHarness, running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until

N_OPENINGS = 3 * CHECKPOINT_JOURNAL_CHUNKS
LONG_BYTES = 300
"""The size of a volume record whose journal has about 15 chunks."""
LIMIT_BYTES = 900
"""A reduced size limit for control plane commands. The real one would take too long to reach."""


OnJournal = Callable[[JournalList], JournalList]


def record_of(instance: NodeHarness) -> VolumeRecord:
    record = instance.node.control.views.volume(VOLUME)
    assert record is not None
    return record


def set_everywhere(monkeypatch: pytest.MonkeyPatch, name: str, value: int) -> None:
    """Patch a constant in every module that has imported it by name."""
    for module in [module for key, module in sys.modules.items() if key.startswith("blockstore.")]:
        if name in vars(module):
            monkeypatch.setattr(module, name, value)


@asynccontextmanager
async def killed(directory: Path) -> AsyncGenerator[NodeHarness]:
    """Run a node that stops as if killed, without notifying peers or writing anything more."""
    async with running(directory) as instance:
        yield instance


async def journal_length(directory: Path) -> int:
    """Open the store with checkpoints disabled and count its journal chunks, including the new one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpointer, "write", _never)
        async with killed(directory) as instance:
            await async_wait_until(lambda: record_of(instance).journal[-1].length < 0)
            return len(record_of(instance).journal)


async def _never(*_: object) -> None:
    await trio.sleep_forever()


# --- short programs


async def test_programs_that_put_one_object_each_leave_a_short_journal(tmp_path: Path) -> None:
    def put_one(number: int) -> None:
        with blockstore.open(tmp_path / "store") as store:
            store.create_bucket("b", exist_ok=True).put(f"{number}", b"%d" % number)

    for number in range(N_OPENINGS):
        await trio.to_thread.run_sync(put_one, number)
    assert await journal_length(tmp_path / "store") <= CHECKPOINT_JOURNAL_CHUNKS + 1
    async with running(tmp_path / "store") as instance:
        bucket = await instance.store.bucket("b")
        assert [await bucket.get(f"{i}") for i in range(N_OPENINGS)] == [b"%d" % i for i in range(N_OPENINGS)]


async def test_failing_device_writers_leave_a_short_journal(tmp_path: Path) -> None:
    def write_one(number: int) -> None:
        with blockstore.open(tmp_path / "store") as store:
            if not number:
                store.create_block_device("vm", 1 << 20)
            device = store.block_device("vm", writable=True)
            device.write(4096 * number, b"%4096d" % number)
            device.flush()
            raise ZeroDivisionError

    for number in range(N_OPENINGS):
        with pytest.raises(ZeroDivisionError):
            await trio.to_thread.run_sync(write_one, number)
    assert await journal_length(tmp_path / "store") <= CHECKPOINT_JOURNAL_CHUNKS + 1
    async with running(tmp_path / "store") as instance:
        device = await instance.store.block_device("vm")
        actual = [int(await device.read(4096 * i, 4096)) for i in range(N_OPENINGS)]
        assert actual == list(range(N_OPENINGS))


async def test_a_close_writes_a_checkpoint_rarely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint is the most expensive part of a close."""
    n_written = 0
    write = Checkpointer.write

    async def counted(self: Checkpointer, chunk: ChunkId, offset: int, n_bytes: int, n_records: int) -> None:
        nonlocal n_written
        n_written += 1
        await write(self, chunk, offset, n_bytes, n_records)

    monkeypatch.setattr(Checkpointer, "write", counted)

    def put_one() -> None:
        with blockstore.open(tmp_path / "store") as store:
            store.create_bucket("b", exist_ok=True).put("x", b"")

    for _ in range(N_OPENINGS):
        await trio.to_thread.run_sync(put_one)
    assert 1 <= n_written <= N_OPENINGS // CHECKPOINT_JOURNAL_CHUNKS


async def test_a_close_shortens_the_journal_before_it_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Background tasks may never run, because the process can exit right after the close."""
    monkeypatch.setattr(VolumeMaintenance, "write_checkpoints", _never)

    def put_one() -> None:
        with blockstore.open(tmp_path / "store") as store:
            store.create_bucket("b", exist_ok=True).put("x", b"")

    for _ in range(N_OPENINGS):
        await trio.to_thread.run_sync(put_one)
    assert await journal_length(tmp_path / "store") <= CHECKPOINT_JOURNAL_CHUNKS + 1


async def test_a_close_does_not_fail_when_its_checkpoint_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_space(*_: object) -> None:
        raise NoSpace("any disk")

    def put_one(number: int) -> None:
        with blockstore.open(tmp_path / "store") as store:
            store.create_bucket("b", exist_ok=True).put(f"{number}", b"")

    with monkeypatch.context() as patch:
        patch.setattr(Checkpointer, "write", no_space)
        for number in range(CHECKPOINT_JOURNAL_CHUNKS + 2):
            await trio.to_thread.run_sync(put_one, number)
    assert await journal_length(tmp_path / "store") > CHECKPOINT_JOURNAL_CHUNKS
    await trio.to_thread.run_sync(put_one, 100)
    assert await journal_length(tmp_path / "store") <= 3


# --- daemons, which are not closed but stopped


async def test_new_owner_shortens_a_long_journal(tmp_path: Path) -> None:
    for number in range(N_OPENINGS):
        async with killed(tmp_path) as instance:
            bucket = await instance.store.create_bucket("b", exist_ok=True)
            await bucket.put(f"{number}", b"%d" % number)
            with trio.fail_after(LIMIT_SECONDS):
                while len(record_of(instance).journal) > CHECKPOINT_JOURNAL_CHUNKS:
                    await instance.node.control.changed(instance.node.control.revision)
    async with running(tmp_path) as instance:
        bucket = await instance.store.bucket("b")
        assert [await bucket.get(f"{i}") for i in range(N_OPENINGS)] == [b"%d" % i for i in range(N_OPENINGS)]


async def test_an_owner_whose_journal_changes_chunks_often_shortens_it(tmp_path: Path) -> None:
    """This happens when the members of the journal fail one after another."""
    async with running(tmp_path) as instance:
        bucket = await instance.store.create_bucket("b")
        for number in range(N_OPENINGS):
            await bucket.put(f"{number}", b"%d" % number)
            leave_chunk(instance)
        await async_wait_until(lambda: len(record_of(instance).journal) <= CHECKPOINT_JOURNAL_CHUNKS)
        assert [await bucket.get(f"{i}") for i in range(N_OPENINGS)] == [b"%d" % i for i in range(N_OPENINGS)]


# --- killed before any checkpoint is done


async def lengthen(instance: NodeHarness, enough: int) -> int:
    """Add journal chunks until the volume record exceeds `enough` bytes or cannot grow.

    Return the number of objects written.
    """
    bucket = await instance.store.create_bucket("b", exist_ok=True)
    for number in range(1_000):
        # Far from the limit, a timeout could only mean a slow disk.
        may_be_full = len(encode_record(record_of(instance))) > config.RAFT_COMMAND_BYTES_MAX - 200
        try:
            await bucket.put(f"{number}", b"%d" % number, timeout=3.0 if may_be_full else LIMIT_SECONDS)
        except Unavailable:
            assert may_be_full
            return number
        if len(encode_record(record_of(instance))) > enough:
            return number + 1
        leave_chunk(instance)
    pytest.fail("control takes everything")


def leave_chunk(instance: NodeHarness) -> None:
    """Abandon the current journal chunk, as after a member failure."""
    owner = instance.node.host._owned[VOLUME].owner
    if owner is not None and owner.serving:
        owner.serving.journal.abandon_chunk(record_of(instance).journal[-1].chunk)


class _Kill(Enum):
    """The point at which a checkpoint hangs."""

    BEFORE = "before it begins"
    BEFORE_COMMIT = "when all is written, and control does not know"
    AFTER_COMMIT = "when control knows, and nobody else"

    def plan(self, patch: pytest.MonkeyPatch, reached: trio.Event) -> None:
        change = ControlRecordWriter.change

        async def stop(*_: object) -> None:
            reached.set()
            await trio.sleep_forever()

        async def change_or_stop(
            record: ControlRecordWriter, *, journal: OnJournal | None = None, root: bytes | None = None
        ) -> None:
            if root is None or self is _Kill.AFTER_COMMIT:
                await change(record, journal=journal, root=root)
            if root is not None:
                await stop()

        if self is _Kill.BEFORE:
            patch.setattr(Checkpointer, "write", stop)
        else:
            patch.setattr(ControlRecordWriter, "change", change_or_stop)


async def test_volume_record_stays_bounded_across_repeated_kills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Checkpointer, "write", _never)
        async with killed(tmp_path) as instance:
            n_put = await lengthen(instance, LONG_BYTES)
    set_everywhere(monkeypatch, "VOLUME_RECORD_BYTES_MAX", LONG_BYTES)
    lengths = list[int]()
    for kill in (_Kill.BEFORE, _Kill.BEFORE, _Kill.BEFORE_COMMIT, _Kill.AFTER_COMMIT):
        reached = trio.Event()
        with monkeypatch.context() as patch:
            kill.plan(patch, reached)
            async with killed(tmp_path) as instance:
                bucket = await instance.store.bucket("b")
                assert await bucket.get("0") == b"0"  # reading needs no journal
                if kill is not _Kill.AFTER_COMMIT:
                    with pytest.raises(Unavailable):
                        await bucket.put("unheard", b"", timeout=0.1)  # must not appear later either
                with trio.fail_after(LIMIT_SECONDS):
                    await reached.wait()
                lengths.append(len(record_of(instance).journal))
    assert lengths == [lengths[0]] * 3 + [1]
    async with running(tmp_path) as instance:
        bucket = await instance.store.bucket("b")
        await bucket.put("new", b"new")
        names = [entry.name async for entry in bucket.list()]
        assert names == sorted(["new", *map(str, range(n_put))])


async def test_owner_that_cannot_checkpoint_steps_down_in_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner stops before its record is refused, and the next owner starts with a checkpoint."""
    set_everywhere(monkeypatch, "VOLUME_RECORD_BYTES_MAX", LONG_BYTES)
    async with running(tmp_path) as instance:
        bucket = await instance.store.create_bucket("b")
        await bucket.put("0", b"")
        epoch, n_put = record_of(instance).epoch, 1
        with monkeypatch.context() as patch:
            patch.setattr(Checkpointer, "write", _never)
            while record_of(instance).epoch == epoch:
                with suppress(Unavailable):
                    await bucket.put(f"{n_put}", b"", timeout=0.2)
                    n_put += 1
                    leave_chunk(instance)
            assert len(record_of(instance).journal) > CHECKPOINT_JOURNAL_CHUNKS
            leave_chunk(instance)
    async with running(tmp_path) as instance:
        bucket = await instance.store.bucket("b")
        await bucket.put("new", b"")
        assert len(record_of(instance).journal) == 1
        names = {entry.name async for entry in bucket.list()}
        assert names >= {"new", *map(str, range(n_put))}


# --- stores that earlier releases have left


def _half_the_reserve(_: RealDisk) -> int:
    return config.DISK_RESERVE_BYTES_MIN // 2


async def take_spares(directory: Path) -> None:
    """Reopen the store until its spare slots are used up. Each open takes one for the journal."""
    is_full = False
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpointer, "write", _never)
        while not is_full:
            async with killed(directory) as instance:
                assert await (await instance.store.bucket("b")).get("1") == b"1"
                owner = instance.node.host._owned[VOLUME].owner
                assert owner is not None
                await owner.serving.journal.has_begun.wait()
                is_full = all(disk.stats().is_full for disk in instance.node.disks.values())


@pytest.mark.parametrize("is_full", [False, True])
async def test_store_with_a_full_volume_record_reopens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_full: bool
) -> None:
    with monkeypatch.context() as patch:  # no chunk limit, and a lower command limit
        set_everywhere(patch, "CHECKPOINT_JOURNAL_CHUNKS", 10**9)
        patch.setattr(config, "RAFT_COMMAND_BYTES_MAX", LIMIT_BYTES)
        async with killed(tmp_path) as instance:
            n_put = await lengthen(instance, LIMIT_BYTES)
    monkeypatch.setattr(config, "RAFT_COMMAND_BYTES_MAX", LIMIT_BYTES + 16)  # the real one has 1 KiB more
    set_everywhere(monkeypatch, "VOLUME_RECORD_BYTES_MAX", LIMIT_BYTES // 2)
    if is_full:
        monkeypatch.setattr(RealDisk, "free_bytes", _half_the_reserve)
        await take_spares(tmp_path)
    async with running(tmp_path) as instance:
        bucket = await instance.store.bucket("b")
        assert [await bucket.get(f"{i}") for i in range(n_put)] == [b"%d" % i for i in range(n_put)]
        await bucket.delete("0")
        if is_full:
            with pytest.raises(NoSpace):
                await bucket.put("new", b"new")
        else:
            await bucket.put("new", b"new")
        assert len(record_of(instance).journal) == 1
    async with running(tmp_path) as instance:
        names = {entry.name async for entry in (await instance.store.bucket("b")).list()}
        assert names == {*map(str, range(1, n_put))} | (set() if is_full else {"new"})
