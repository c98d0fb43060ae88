"""Which fragments are evicted from the page cache under memory pressure."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from blockstore.codec.messages import FragmentSpec
from blockstore.ids import ChunkId, VolumeId
from blockstore.node.disk import cache_eviction
from blockstore.node.disk.cache_eviction import NEWEST_CHUNKS_CACHED, evict_cold_fragments
from blockstore.node.disk.slots_driver import file_name
from tests.support.simulator.disk import SimFile
from tests.unit.node.disks import DISK, DiskHarness, bytes_for

OWNED, ELSEWHERE, CODED = VolumeId(1), VolumeId(2), VolumeId(3)
VALUE = bytes_for(1, 5_000)


async def dropped(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch, *, is_short: bool = True, n_looks: int = 40
) -> list[ChunkId]:
    """The chunks whose pages were dropped here."""
    files = {file_name(fragment.slot): chunk for chunk, fragment in harness.store.inventory.by_chunk.items()}
    evicted: list[ChunkId] = []
    looks: list[None] = []
    looked = trio.Event()
    forget = SimFile.drop_cache

    def is_memory_short() -> bool:
        looks.append(None)
        if len(looks) > n_looks:
            looked.set()
        return is_short

    def forget_cached(file: SimFile) -> None:
        evicted.append(files[file.name])
        forget(file)

    monkeypatch.setattr(SimFile, "drop_cache", forget_cached)
    monkeypatch.setattr(cache_eviction, "FRAGMENTS_PER_STEP", 4)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            evict_cold_fragments, {DISK: harness.store}, {DISK: harness.disk}, OWNED.__eq__, is_memory_short
        )
        await looked.wait()
        nursery.cancel_scope.cancel()
    monkeypatch.undo()
    return evicted


def write(harness: DiskHarness, volume: VolumeId, n_chunks: int, spec: FragmentSpec) -> None:
    """Sealed fragments of a volume."""
    for number in range(1, n_chunks + 1):
        chunk = ChunkId(volume, 1, number)
        harness.append(chunk, chunk, 0, VALUE, spec=spec)
        harness.disk.settle()
        harness.sealed(chunk, len(VALUE))


COPY = FragmentSpec(shard_index=1, k=1, m=2, capacity=65_536)
DATA = FragmentSpec(shard_index=3, k=4, m=2, capacity=65_536)
PARITY = FragmentSpec(shard_index=4, k=4, m=2, capacity=65_536)


async def test_only_unread_copies_of_remote_volumes_are_evicted(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    write(harness, OWNED, NEWEST_CHUNKS_CACHED + 2, COPY)
    write(harness, ELSEWHERE, NEWEST_CHUNKS_CACHED + 3, COPY)
    assert harness.read(ChunkId(ELSEWHERE, 1, 2), 0, 10) == VALUE[:10]
    assert await dropped(harness, monkeypatch, is_short=False) == []
    assert await dropped(harness, monkeypatch) == [ChunkId(ELSEWHERE, 1, 1), ChunkId(ELSEWHERE, 1, 3)]
    assert await dropped(harness, monkeypatch) == []


async def test_parity_is_evicted_regardless_of_owner(
    harness: DiskHarness, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    write(harness, CODED, NEWEST_CHUNKS_CACHED + 1, PARITY)
    write(harness, ELSEWHERE, NEWEST_CHUNKS_CACHED + 1, DATA)
    assert await dropped(harness, monkeypatch) == [ChunkId(CODED, 1, 1)]
