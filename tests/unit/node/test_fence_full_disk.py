"""A full disk can still fence and delete, because the fence file is preallocated."""

from __future__ import annotations

from pathlib import Path

import pytest

from blockstore.codec.files.fence_file import FenceKind, FenceRecord
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.ids import DiskId, VolumeId
from blockstore.node.disk.fence_driver import FenceStore, format_fences
from blockstore.runtime.disk.real_disk import RealDisk, open_real_disk

DISK = DiskId(1)


def fences_of(disk: RealDisk) -> FenceStore:
    errors: list[BlockStoreError] = []
    driver = FenceStore(disk, DISK, errors.append)
    assert driver.recover()
    return driver


def note_down(driver: FenceStore, first: int, n_volumes: int) -> None:
    facts = tuple(FenceRecord(FenceKind.FENCE, VolumeId(first + i), 1) for i in range(n_volumes))
    for fact in facts:
        driver.fences.raise_to(fact.volume, fact.epoch)
    driver.remember(facts, lambda _: None)


@pytest.mark.parametrize("n_volumes", [1, 600])
async def test_full_disk_still_records_fences(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, n_volumes: int
) -> None:
    async with open_real_disk(tmp_path, key=None) as disk:
        format_fences(disk, DISK)
        driver = fences_of(disk)
        driver.rewrite()
        note_down(driver, 1, n_volumes)
        driver.close()
    monkeypatch.setattr(RealDisk, "free_bytes", lambda disk: 0)
    async with open_real_disk(tmp_path, key=None) as disk:
        for more in range(3):
            driver = fences_of(disk)
            assert len(driver.fences.live_records()) == n_volumes + more
            driver.rewrite()
            note_down(driver, 10_000 + more, 1)
            assert driver.failed is None
            driver.close()


async def test_rewrite_without_space_raises_no_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_real_disk(tmp_path, key=None) as disk:
        format_fences(disk, DISK)
        driver = fences_of(disk)
        monkeypatch.setattr(RealDisk, "free_bytes", lambda disk: 0)
        for volume in range(1, 1_000):
            driver.fences.raise_to(VolumeId(volume), 1)
        with pytest.raises(NoSpace):
            driver.rewrite()
