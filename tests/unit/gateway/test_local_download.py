"""Large downloads from the files of local nodes, on simulated disks."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
import trio
import trio.testing

from blockstore.chunk.reader_driver import PREFETCH_SECONDS
from blockstore.chunk.short_circuit import ShortCircuitReader
from blockstore.codec.files.fragment_file import DATA_START
from blockstore.codec.messages import Extent, LocateFragment
from blockstore.gateway.objects import local_download
from blockstore.gateway.objects.local_download import LocalDownload
from blockstore.ids import KiB
from tests.unit.chunk.test_short_circuit import GuardedLocalFiles
from tests.unit.chunk.test_with_nodes import FragmentCluster, fragment_cluster

pytestmark = pytest.mark.usefixtures("autojump_clock")

PIECE = 100 * KiB
VALUE = random.Random(4).randbytes(5 * PIECE)
PIECES = [VALUE[start : start + PIECE] for start in range(0, len(VALUE), PIECE)]


class SlowFiles(GuardedLocalFiles):
    """Files whose data is cached `load_seconds` after the first prefetch, or always if that is None."""

    def __init__(self, cluster: FragmentCluster, load_seconds: float | None = None) -> None:
        super().__init__(cluster)
        self._load_seconds, self._loaded_at = load_seconds, float("inf")
        self.n_prefetched_bytes = 0

    def prefetch(self, path: str, offset: int, length: int) -> bool:
        self._loaded_at = min(self._loaded_at, trio.current_time() + (self._load_seconds or 0))
        self.n_prefetched_bytes += length
        return True

    def read_now(self, path: str, parts: Sequence[tuple[int, memoryview]], *, may_wait: bool = False) -> bool:
        assert not may_wait, "a gateway must not block on a disk"
        is_data = parts[0][0] >= DATA_START
        if is_data and self._load_seconds is not None and trio.current_time() < self._loaded_at:
            return False
        read_now = super().read_now
        return any(read_now(path, parts) for _ in range(100))  # The simulated cache misses at random.


async def open_download(cluster: FragmentCluster, files: SlowFiles) -> LocalDownload:
    """Store `VALUE` in two extents whose boundary is inside a piece, and return its download."""
    extents: list[Extent] = []
    for part in (VALUE[: 250 * KiB], VALUE[250 * KiB :]):
        extents += await cluster.writer.write(part, trio.current_time() + 60)
    local = ShortCircuitReader(files, cluster.caller)
    return LocalDownload(local, cluster.caller, cluster.nodes, extents, cluster.placements, len(VALUE))


async def read_pieces(download: LocalDownload) -> list[bytes | None]:
    return [await download.read(start, start + PIECE) for start in range(0, len(VALUE), PIECE)]


@pytest.mark.parametrize(("k", "m"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("load_seconds", [None, 0.01])
async def test_cached_and_uncached_pieces_are_read(k: int, m: int, load_seconds: float | None) -> None:
    async with fragment_cluster(3, k, m) as cluster:
        files = SlowFiles(cluster, load_seconds)
        assert await read_pieces(await open_download(cluster, files)) == PIECES
        assert bool(files.n_prefetched_bytes) == (load_seconds is not None)


async def test_prefetching_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_download, "PREFETCH_BYTES", 2 * PIECE)
    async with fragment_cluster(3, 1, 2) as cluster:
        files = SlowFiles(cluster, 0.01)
        download = await open_download(cluster, files)
        assert await download.read(0, PIECE) == PIECES[0]
        assert files.n_prefetched_bytes == 3 * PIECE


async def test_hung_disk_delays_a_download_once() -> None:
    async with fragment_cluster(3, 1, 2) as cluster:
        download = await open_download(cluster, SlowFiles(cluster, 3_600))
        began = trio.current_time()
        assert await read_pieces(download) == [None] * len(PIECES)
        assert trio.current_time() - began < 2 * PREFETCH_SECONDS


async def test_damaged_piece_is_left_to_the_nodes() -> None:
    async with fragment_cluster(3, 1, 2) as cluster:
        download = await open_download(cluster, SlowFiles(cluster))
        for disk in cluster.disks.values():
            for name in disk.names("fragments"):
                disk.flip(f"fragments/{name}", DATA_START + 17)
        assert await read_pieces(download) == [None, *PIECES[1:]]


async def test_inaccessible_files_are_located_rarely() -> None:
    async with fragment_cluster(3, 1, 2) as cluster:
        files = SlowFiles(cluster)
        files.are_ours = False
        download = await open_download(cluster, files)
        for _ in range(10):
            assert await read_pieces(download) == [None] * len(PIECES)
        assert cluster.heard[LocateFragment] <= 2 * len(cluster.disks)


async def test_cached_read_yields_to_other_tasks() -> None:
    async with fragment_cluster(3, 1, 2) as cluster:
        download = await open_download(cluster, SlowFiles(cluster))
        await download.read(0, PIECE)
        with trio.testing.assert_checkpoints():
            assert await download.read(PIECE, 2 * PIECE) == PIECES[1]
