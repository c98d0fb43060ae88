"""Generation files on full, slow and restored disks."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.generation_file import DirectoryGeneration
from blockstore.daemon.generations import NodeGenerations
from blockstore.daemon.setup.generation_files import read_generation, rejoin, write_generation
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.daemon.setup.setup import init_embedded
from blockstore.errors import NotAStore
from blockstore.ids import DiskId, NodeId
from blockstore.node.disk.formatting import format_disk
from blockstore.node.disk.fragment_store import open_fragment_store
from tests.support.simulator.disk import SimDisk


def test_generation_is_updated_in_place_on_full_disk() -> None:
    disk = SimDisk(random.Random(1))
    write_generation(disk, 3, DirectoryGeneration(7))
    disk.capacity_bytes = 0
    write_generation(disk, 3, DirectoryGeneration(8, is_copy=True))
    assert read_generation(disk, 3) == DirectoryGeneration(8, is_copy=True)
    assert read_generation(disk, 4) == DirectoryGeneration()


class SlowDisk(SimDisk):
    """A disk that yields to other tasks before each operation."""

    async def offload[T](self, work: Callable[[], T]) -> T:
        await trio.sleep(0.01)
        return await super().offload(work)


async def test_clearing_copy_flag_does_not_lower_generation(autojump_clock: MockClock) -> None:
    """Otherwise the disk would look like an older copy at the next start."""
    control, disk = SlowDisk(random.Random(1)), SlowDisk(random.Random(2))
    format_disk(disk, DiskId(5), "c")
    write_generation(disk, 5, DirectoryGeneration(7, is_copy=True))
    async with open_fragment_store(disk, DiskId(5), "c", lambda code, text: None) as driver:
        ages = NodeGenerations(NodeId(3), control)
        await ages.read({DiskId(5): disk}, {DiskId(5): driver})
        assert driver.inventory.is_copy
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ages.clear_restore_marks)
            nursery.start_soon(ages.advance, 0)
            await trio.sleep(0.005)
            driver.complete_if_unneeded(lambda: ())
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
    assert read_generation(disk, 5) == read_generation(control, 3) == DirectoryGeneration(8)


def test_embedded_store_cannot_rejoin(tmp_path: Path) -> None:
    init_embedded([tmp_path / "s"])
    with pytest.raises(NotAStore, match="embedded"):
        rejoin(NodeDirectory(tmp_path / "s"))
