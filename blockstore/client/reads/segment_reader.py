"""Resolving byte ranges of segmented values (`codec/segments.py`) to the extents that store them.

A reference names one immutable segment, so a read that starts from one version's reference can never return
bytes of another version. If the version is deleted meanwhile, the read fails.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from blockstore.bounded_cache import BoundedDict
from blockstore.chunk.client import ValueRange
from blockstore.chunk.striping import pieces_of
from blockstore.client.owner_session import OwnerSession
from blockstore.client.reads.batch_read import unpack_lookup
from blockstore.codec.messages import Extent, Found, LookupMany, Placement
from blockstore.codec.segments import is_segmented, segment_key
from blockstore.errors import Corrupt, Unavailable
from blockstore.ids import ChunkId
from blockstore.runtime.deadlines import Deadline

SEGMENTS_CACHED_MAX = 32
"""Segments that a session caches. Each takes about 300 KB and covers 4 GiB."""


class SegmentReader:
    """A session's cache of segments, which it fetches from the owner on demand."""

    def __init__(self, session: OwnerSession) -> None:
        self._session = session
        self._cached = BoundedDict[Extent, Found](SEGMENTS_CACHED_MAX)

    async def locate(self, read: ValueRange, deadline: Deadline) -> ValueRange:
        """Return an equivalent read whose extents are locations.

        Raises:
            Unavailable: A segment is gone. Look the value up again.
        """
        extents, _, start, end = read
        if not is_segmented(extents):
            return read
        located: list[Extent] = []
        placements: dict[ChunkId, Placement] = {}
        n_skipped = await self._collect(extents, {}, start, end, located, placements, deadline)
        return located, placements, n_skipped, n_skipped + end - start

    async def fetch_chunks(self, extents: Sequence[Extent], deadline: Deadline) -> dict[ChunkId, None]:
        """Return the chunks that store a value, in order of their first use."""
        if not is_segmented(extents):
            return dict.fromkeys(extent.chunk for extent in extents)
        chunks: dict[ChunkId, None] = {}
        for reference in extents:
            segment = await self._fetch(reference, deadline)
            chunks |= await self.fetch_chunks(segment.entry.extents, deadline)
        return chunks

    def forget(self) -> None:
        """Empty the cache after a failed read, because the bytes may have moved."""
        self._cached.clear()

    async def _collect(
        self,
        extents: Sequence[Extent],
        source_placements: Mapping[ChunkId, Placement],
        start: int,
        end: int,
        located: list[Extent],
        placements: dict[ChunkId, Placement],
        deadline: Deadline,
    ) -> int:
        """Append the locations of bytes [start, end), and return the offset of `start` in the first one."""
        offsets: list[int] = []
        are_references = is_segmented(extents)
        for extent, first, last in pieces_of(extents, start, end):
            if are_references:
                segment = await self._fetch(extent, deadline)
                children = segment.entry.extents, segment.placements
                offsets.append(await self._collect(*children, first, last, located, placements, deadline))
            else:
                located.append(extent)
                placements[extent.chunk] = source_placements[extent.chunk]
                offsets.append(first)
        return offsets[0] if offsets else 0

    async def _fetch(self, reference: Extent, deadline: Deadline) -> Found:
        """Return the referenced segment with its placements."""
        segment = self._cached.get(reference)
        if segment is None:
            op = LookupMany((segment_key(reference),), want_data=False, reads_segments=True)
            response = await self._session.call(op, (), deadline)
            response.payload.release()
            result = unpack_lookup(op, response)
            (entry,) = result.entries
            if entry is None:
                raise Unavailable("The value was replaced during the read.").with_remedy("Read it again.")
            if (entry.size, entry.crc) != (reference.length, reference.crc):
                raise Corrupt("A segment of a large value", "it does not match its reference")
            segment = Found(entry, result.placements)
        self._cached.keep(reference, segment)
        return segment
