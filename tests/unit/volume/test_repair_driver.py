"""Repair and rebalancing on an in-process node with real disks."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from blockstore.codec.files.fragment_file import HEADER_BYTES, SlotState, decode_header
from blockstore.control.service import ControlPlane
from blockstore.control.state.group_table import topology_of
from blockstore.ids import ChunkId, DiskId, GiB, KiB
from blockstore.placement.balance import DiskLoad
from blockstore.volume.chunks import rebalance
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.table import DATA, ChunkTable
from blockstore.volume.maintenance import repair, tasks
from tests.support.node_harness import VOLUME, NodeHarness, running
from tests.support.waiting import LIMIT_SECONDS, async_wait_until

VALUE = random.Random(1).randbytes(300 * KiB)
THIRD = DiskId(3)


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(repair, "SCAN_SECONDS", 0.02)
    monkeypatch.setattr(repair, "PAUSE_SECONDS", 0.02)


def files_of(directory: Path) -> list[Path]:
    """Return the fragment files of a disk."""
    return sorted(directory.glob("**/fragments/*"))


def is_sealed(path: Path, disk: DiskId = THIRD) -> bool:
    """Return True if the fragment is sealed; only its own disk knows an open fragment's length."""
    with path.open("rb") as file:
        header = decode_header(bytearray(file.read(HEADER_BYTES)), disk, int(path.name))
    return header is not None and header.state is SlotState.SEALED


def table(harness: NodeHarness) -> ChunkTable:
    owned = harness.node.host._owned.get(VOLUME)
    is_there = owned is not None and owned.owner is not None and owned.owner.serving
    return owned.owner.serving.state.chunks if is_there else ChunkTable()


def is_fully_redundant(harness: NodeHarness) -> bool:
    """Return True if each disk holds exactly the fragments placed on it."""
    held: dict[ChunkId, set[DiskId]] = {}
    for disk, driver in harness.node.disks.items():
        for chunk in driver.inventory.chunks_of(VOLUME):
            held.setdefault(chunk, set()).add(disk)
    entries = dict(table(harness).entries())
    return held.keys() == entries.keys() != set() and all(
        held[chunk] == set(entry.placement.disks) for chunk, entry in entries.items()
    )


@pytest.mark.parametrize("how", ["gone", "unreadable"])
@pytest.mark.parametrize("policy", ["replicated(3)", "ec(2,1)"])
async def test_lost_fragments_are_rebuilt(tmp_path: Path, how: str, policy: str) -> None:
    async with running(tmp_path / "disk", 3) as harness:
        bucket = await harness.store.create_bucket("x", policy=policy)
        await bucket.put("large", VALUE)
    async with running(tmp_path / "disk") as harness:  # the takeover seals open chunks
        await async_wait_until(lambda: is_fully_redundant(harness) and len(list(table(harness).sealed())) > 1)
    lost = [path for path in files_of(tmp_path / "disk-2") if how == "unreadable" or is_sealed(path)]
    assert lost
    for path in lost:
        if how == "gone":
            path.unlink()
        else:
            with path.open("r+b") as file:
                file.write(random.Random(2).randbytes(HEADER_BYTES))
    async with running(tmp_path / "disk") as harness:
        bucket = await harness.store.bucket("x")
        await async_wait_until(lambda: is_fully_redundant(harness))
        await async_wait_until(
            lambda: not any(driver.stats().n_damaged for driver in harness.node.disks.values())
        )
        assert await bucket.get("large") == VALUE
    for path in files_of(tmp_path / "disk-1"):  # force reads to use the rebuilt fragments
        with path.open("r+b") as file:
            file.write(bytes(HEADER_BYTES - 1) + b"x")
    async with running(tmp_path / "disk") as harness:
        assert await (await harness.store.bucket("x")).get("large") == VALUE


async def test_fragments_of_failing_disk_are_rebuilt_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path / "disk", 4) as harness:
        bucket = await harness.store.create_bucket("x", policy="replicated(2)")
        await bucket.put("large", VALUE)
    async with running(tmp_path / "disk") as harness:
        await async_wait_until(lambda: any(entry.purpose == DATA for _, entry in table(harness).sealed()))
        [(chunk, entry)] = [
            candidate for candidate in table(harness).sealed() if candidate[1].purpose == DATA
        ]
        failing = entry.placement.disks[1]
    directory = tmp_path / ("disk" if failing == 1 else f"disk-{failing - 1}")
    for path in files_of(directory):
        if is_sealed(path, failing):
            path.unlink()
    monkeypatch.setattr(ControlPlane, "suspect_disks", lambda _: frozenset({failing}))
    async with running(tmp_path / "disk") as harness:

        def is_elsewhere() -> bool:
            candidate = table(harness).find(chunk)
            return candidate is not None and failing not in candidate.placement.disks

        await async_wait_until(is_elsewhere)
        assert await (await harness.store.bucket("x")).get("large") == VALUE


async def test_fragments_move_to_emptier_disk_without_leftovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path / "disk", 4) as harness:
        bucket = await harness.store.create_bucket("x", policy="replicated(2)")
        for number in range(4):
            await bucket.put(f"{number}", VALUE)
    fuller = set[DiskId]()

    def find_disk_loads(services: OwnerServices) -> dict[DiskId, DiskLoad]:
        disks = topology_of(services.control.views).disks
        return {
            disk.disk: DiskLoad(replace(disk, capacity=GiB), GiB // 8 if disk.disk in fuller else 0)
            for disk in disks
        }

    monkeypatch.setattr(rebalance, "_take_share", lambda moves, *_: moves)
    monkeypatch.setattr(repair, "find_disk_loads", find_disk_loads)
    monkeypatch.setattr(repair, "BALANCE_SECONDS", 0.02)
    async with running(tmp_path / "disk") as harness:
        bucket = await harness.store.bucket("x")
        await async_wait_until(lambda: any(entry.purpose == DATA for _, entry in table(harness).sealed()))
        [entry] = [entry for _, entry in table(harness).sealed() if entry.purpose == DATA]
        previous = entry.placement.disks
        fuller.add(previous[0])
        with trio.fail_after(LIMIT_SECONDS):
            while entry.placement.disks == previous or not is_fully_redundant(harness):
                assert await bucket.get("3") == VALUE
        assert entry.placement.disks[1] == previous[1]
        assert await bucket.get("0") == VALUE
    async with running(tmp_path / "disk") as harness:
        assert await (await harness.store.bucket("x")).get("3") == VALUE
