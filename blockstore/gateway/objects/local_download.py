"""Short-circuit reads for large downloads from a gateway on a node's machine.

Receiving a piece from a node costs several times more CPU time than reading it from the fragment's file.
`chunk/short_circuit.py` verifies every byte and never blocks on the disk. Large objects are written with
direct I/O, so their first download finds nothing in the page cache. It has the kernel load the data ahead of
the reads, and polls for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from blockstore.chunk.node_table import NodeTable
from blockstore.chunk.reader_driver import LOCATE_SECONDS, POLL_SECONDS, PREFETCH_SECONDS
from blockstore.chunk.short_circuit import ShortCircuitReader
from blockstore.chunk.striping import parts_of, pieces_of
from blockstore.codec.messages import Extent, FragmentRange, Placement
from blockstore.ids import ChunkId, MiB
from blockstore.runtime.interfaces import Caller

PREFETCH_BYTES: Final = 4 * MiB
"""How far beyond the current piece the kernel loads uncached data. It is held only in the page cache."""


class LocalDownload:
    """Sequential reads of one value, up to offset `end`, from the files of local nodes."""

    def __init__(
        self,
        local: ShortCircuitReader,
        caller: Caller,
        nodes: NodeTable,
        extents: Sequence[Extent],
        placements: Mapping[ChunkId, Placement],
        end: int,
    ) -> None:
        self._local, self._caller, self._nodes = local, caller, nodes
        self._extents, self._placements, self._end = extents, placements, end
        self._prefetched_end = 0
        self._is_uncached = self._has_timed_out = False

    async def read(self, start: int, end: int) -> bytes | None:
        """Return the verified bytes [start, end), or None if the caller must request them from the nodes.

        After one timeout, the result is always None, so a slow disk delays a download only once.
        """
        if self._has_timed_out:
            return None
        ranges = list(pieces_of(self._extents, start, end))
        for extent, first, last in ranges:
            if not await self._locate(extent, first, last):
                return None
        await self._caller.sleep(0)  # Otherwise a fast client's download would starve all other requests.
        parts: list[bytes] = []
        for extent, first, last in ranges:
            data = self._local.read(extent, first, last) or await self._load(extent, first, last)
            if data is None:
                return None
            parts.append(data)
        if self._is_uncached:
            self._prefetch_from(end)
        return b"".join(parts)

    async def _load(self, extent: Extent, start: int, end: int) -> bytes | None:
        """Have the kernel load a range of an extent, and poll for it for up to `PREFETCH_SECONDS`."""
        local, caller = self._local, self._caller
        if not local.prefetch(extent, start, end):
            return None
        self._is_uncached = True
        deadline = caller.now() + PREFETCH_SECONDS
        while local.is_located(extent, start, end):  # A removed, grown or damaged fragment is forgotten.
            if caller.now() >= deadline:
                self._has_timed_out = True
                break
            await caller.sleep(POLL_SECONDS)
            if (data := local.read(extent, start, end)) is not None:
                return data
        return None

    def _prefetch_from(self, offset: int) -> None:
        """Start loading the `PREFETCH_BYTES` after `offset`, as far as their files are known."""
        start = self._prefetched_end = max(offset, self._prefetched_end)
        for extent, first, last in pieces_of(self._extents, start, min(offset + PREFETCH_BYTES, self._end)):
            if not self._local.prefetch(extent, first, last):
                return
            self._prefetched_end += last - first

    async def _locate(self, extent: Extent, start: int, end: int) -> bool:
        """Return True if the files with a range of the extent are known, after asking for them if due."""
        local = self._local
        if local.is_located(extent, start, end):
            return True
        if (placement := self._placements.get(extent.chunk)) is None:
            return False
        now = self._caller.now()
        for shard, first, last in parts_of(extent, start, end):
            for disk in placement.disks if placement.k == 1 else (placement.disks[shard],):
                address = self._nodes.address_of_disk(disk)
                if address is None or not self._nodes.is_healthy(disk, now):
                    continue
                part = FragmentRange(disk, extent.chunk, extent.offset + first, last - first)
                if local.should_locate_first(address, part) or local.should_locate(address, part):
                    await local.find(address, part, now + LOCATE_SECONDS)
                    if local.is_located(extent, start, end):
                        return True
        return False
