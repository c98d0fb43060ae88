"""A running disk rewrites its fence file outside the event loop, and recovers from a lack of space."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest
import trio

from blockstore.codec.files.fence_file import NAMES, FenceKind, FenceRecord
from blockstore.errors import BlockStoreError, Busy, DiskFailed, NoSpace
from blockstore.ids import KiB, VolumeId
from blockstore.node.disk import fence_driver
from blockstore.node.disk.clean_close import close_cleanly
from blockstore.node.disk.fence_driver import FenceStore, format_fences
from blockstore.runtime.disk import real_disk, real_file
from tests.support.simulator.disk import PowerLost, SimDisk
from tests.unit.node.disks import DISK, DiskHarness, chunk

N_RECORDS = 64
"""The capacity of a fence file with at most half as many live records."""
ACTIVE, OTHER = "fences-1", "fences-0"


@pytest.fixture(autouse=True)
def small_fence_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence_driver, "FILE_BYTES", 128 * KiB)
    monkeypatch.setattr(fence_driver, "ALLOCATION_BYTES", 8 * KiB)


class FencedDisk:
    """A fence store on a manually stepped disk, which fences a new volume with each request."""

    def __init__(self, seed: int = 0, n_records: int = N_RECORDS) -> None:
        self.disk = SimDisk(Random(seed))
        self.disk.queues_metadata_jobs = True
        self.outcomes: dict[VolumeId, BlockStoreError | None] = {}
        self.errors: list[BlockStoreError] = []
        self._volumes = map(VolumeId, count(1))
        format_fences(self.disk, DISK)
        self.open()
        self.fence(n_records)
        self.disk.settle()

    def open(self) -> None:
        self.store = FenceStore(self.disk, DISK, self.errors.append)
        assert self.store.recover(), "no damage is reported"
        assert all(self.store.fences.highest(volume) == 1 for volume in self.acknowledged)
        self.store.rewrite()

    def crash(self) -> None:
        """Restart twice, because a start reads only what the previous one has written."""
        for _ in range(2):
            self.disk.crash()
            self.open()

    @property
    def acknowledged(self) -> list[VolumeId]:
        return [volume for volume, error in self.outcomes.items() if error is None]

    def fence(self, n_volumes: int = 1) -> None:
        for _ in range(n_volumes):
            volume = next(self._volumes)
            self.store.fences.raise_to(volume, 1)
            self.store.remember(
                (FenceRecord(FenceKind.FENCE, volume, 1),),
                lambda error, volume=volume: self.outcomes.__setitem__(volume, error),
            )

    def retry(self) -> None:
        self.store.retry()
        self.disk.settle()


def test_rewrite_neither_blocks_the_caller_nor_acknowledges_early() -> None:
    fenced = FencedDisk()
    n_steps = fenced.disk.n_steps
    fenced.fence(3)
    assert (fenced.disk.n_steps, len(fenced.outcomes)) == (n_steps, N_RECORDS)
    assert not fenced.store.fences.is_durable(VolumeId(N_RECORDS + 1), 1)
    fenced.disk.step()
    assert len(fenced.acknowledged) == N_RECORDS + 1, "the others arrived during the rewrite"
    fenced.disk.settle()
    assert len(fenced.acknowledged) == N_RECORDS + 3
    fenced.crash()


def rewrite_under_load(fenced: FencedDisk) -> None:
    fenced.fence(60)
    for _ in range(12):
        fenced.disk.step()
        fenced.fence()
    fenced.disk.settle()


def failing(operation: str, name: str, after: int) -> Callable[[FencedDisk], None]:
    def scenario(fenced: FencedDisk) -> None:
        fenced.disk.inject(operation, NoSpace("sim"), name, after)
        rewrite_under_load(fenced)
        assert isinstance(fenced.store.failed, NoSpace)
        fenced.store.retry()
        rewrite_under_load(fenced)
        assert fenced.store.failed is None

    return scenario


SCENARIOS = {
    "rewrite": rewrite_under_load,
    "failed append": failing("sync", ACTIVE, 0),
    "failed records": failing("sync", OTHER, 0),
    "failed header": failing("sync", OTHER, 1),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_power_failure_at_any_step_loses_no_acknowledged_record(scenario: str) -> None:
    for n_steps in count():
        fenced = FencedDisk(n_steps, N_RECORDS - 2)
        fenced.disk.cut_after(n_steps)
        with suppress(PowerLost):
            SCENARIOS[scenario](fenced)
            break
        fenced.crash()
    assert len(fenced.acknowledged) > N_RECORDS + 60
    fenced.crash()


def test_records_of_an_interrupted_rewrite_are_not_taken_for_damage() -> None:
    """The next start writes the same generation again, but with fewer records."""
    for seed in range(40):
        fenced = FencedDisk(seed, N_RECORDS - 1)
        fenced.fence(60)
        fenced.disk.cut_after(3)  # before the sync of the rewritten records
        with pytest.raises(PowerLost):
            fenced.disk.settle()
        fenced.crash()


@pytest.mark.parametrize("operation", ["write", "sync"])
@pytest.mark.parametrize(("name", "after"), [(ACTIVE, 0), (OTHER, 0), (OTHER, 1)])
def test_file_that_ran_out_of_space_is_replaced(operation: str, name: str, after: int) -> None:
    fenced = FencedDisk(n_records=N_RECORDS - (name == ACTIVE))
    failed_file = fenced.disk.open(name)
    fenced.disk.inject(operation, NoSpace("sim"), name, after)
    fenced.fence(2)
    fenced.disk.settle()
    refused = [volume for volume, error in fenced.outcomes.items() if isinstance(error, NoSpace)]
    assert len(refused) == 2
    before, later = bytearray(8 * KiB), bytearray(8 * KiB)
    failed_file.read(0, memoryview(before))
    fenced.retry()
    assert all(fenced.store.fences.is_durable(volume, 1) for volume in refused)
    for _ in range(5):  # Both files are rewritten.
        fenced.fence(100)
        fenced.disk.settle()
    assert len(fenced.acknowledged) == len(fenced.outcomes) - 2
    failed_file.read(0, memoryview(later))
    assert later == before
    fenced.crash()
    assert all(fenced.store.fences.highest(volume) == 1 for volume in refused)


def test_rewrite_resumes_when_the_file_can_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence_driver, "ALLOCATION_BYTES", 64 * KiB)
    fenced = FencedDisk(n_records=960)
    capacity_bytes = fenced.disk.capacity_bytes
    fenced.disk.capacity_bytes -= fenced.disk.free_bytes()
    for _ in range(3):
        fenced.fence()
        fenced.retry()
    assert (len(fenced.outcomes), len(fenced.acknowledged)) == (963, 960)
    assert [type(error) for error in fenced.errors] == [NoSpace]
    fenced.disk.capacity_bytes = capacity_bytes
    fenced.retry()
    fenced.fence()
    fenced.disk.settle()
    assert len(fenced.acknowledged) == 961
    fenced.crash()


def test_rewrite_resumes_when_a_descriptor_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise Busy("the process has too many open files")

    fenced = FencedDisk()
    with monkeypatch.context() as patch:
        patch.setattr(fenced.disk, "open", refuse)
        fenced.fence()
        fenced.disk.settle()
    assert isinstance(fenced.store.failed, Busy)
    fenced.retry()
    assert fenced.store.failed is None


def fail_fence_file(harness: DiskHarness, error: BlockStoreError) -> None:
    harness.disk.inject("sync", error, ACTIVE)
    assert harness.fenced(2) is error


def test_disk_accepts_writes_again_after_no_space(harness: DiskHarness) -> None:
    harness.appended(chunk(), 0, b"old")
    fail_fence_file(harness, NoSpace("sim"))
    assert isinstance(harness.appended(chunk(epoch=2), 0, b"new"), NoSpace)
    harness.store.replenish_reserve()
    harness.disk.settle()
    assert harness.appended(chunk(epoch=2), 0, b"new") == 3
    assert harness.deleted(chunk(), 2) is None
    assert not harness.store.suspect


@pytest.mark.parametrize("cause", ["I/O error", "retired before", "retired during"])
def test_other_failures_are_permanent(harness: DiskHarness, cause: str) -> None:
    fail_fence_file(harness, DiskFailed("sim", "EIO") if cause == "I/O error" else NoSpace("sim"))
    if cause == "retired before":
        harness.store.retire()
    harness.store.replenish_reserve()
    if cause == "retired during":
        harness.store.retire()
    harness.disk.settle()
    assert isinstance(harness.appended(chunk(epoch=2), 0, b"new"), DiskFailed)


def test_close_cancels_a_rewrite_that_has_not_begun() -> None:
    fenced = FencedDisk()
    fenced.fence(2)
    fenced.store.close()
    n_steps = fenced.disk.n_steps
    fenced.disk.settle()
    assert fenced.disk.n_steps == n_steps
    assert (len(fenced.outcomes), len(fenced.acknowledged), fenced.errors) == (N_RECORDS + 2, N_RECORDS, [])


async def test_clean_close_stores_the_last_slot_in_a_full_file(harness: DiskHarness) -> None:
    harness.fenced(1)
    harness.restart()
    for epoch in range(2, N_RECORDS + 1):
        harness.fenced(epoch)
    await close_cleanly(harness.store, harness.disk)
    harness.disk.crash()
    stored = FenceStore(harness.disk, DISK, lambda _: None)
    assert stored.recover()
    assert stored.fences.last_slot == len(harness.disk.names("fragments")) > 0


async def test_close_waits_for_a_slow_rewrite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_syncing, may_sync = threading.Event(), threading.Event()
    sync_data, loop_thread = real_file.sync_data, threading.current_thread()

    def sync_slowly(fd: int) -> None:
        assert threading.current_thread() is not loop_thread
        is_syncing.set()
        may_sync.wait()
        sync_data(fd)

    async with real_disk.open_real_disk(tmp_path, key=None) as disk:
        format_fences(disk, DISK)
        store, outcomes = FenceStore(disk, DISK, lambda _: None), []
        store.recover()
        store.rewrite()
        monkeypatch.setattr(real_file, "sync_data", sync_slowly)
        for volume in range(1, N_RECORDS + 2):
            store.fences.raise_to(VolumeId(volume), 1)
        store.remember(tuple(store.fences.live_records()), outcomes.append)
        await trio.to_thread.run_sync(is_syncing.wait)
        threading.Timer(0.05, may_sync.set).start()
        store.close()
        at_close = [disk.read_file(name) for name in NAMES]
    assert [(tmp_path / name).read_bytes() for name in NAMES] == at_close
    assert outcomes == [None]
