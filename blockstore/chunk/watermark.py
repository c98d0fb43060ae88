"""The oldest chunk that a session can still refer to. This module is pure.

An upload lasts from its first append until its commit has ended, whatever the outcome. It can use only chunks
that were open when it began or are granted later, and chunk IDs increase. Every request carries the
watermark, so each owner learns which uncommitted bytes are garbage. A watermark that is too high loses no
data, because an owner rejects references to bytes that it has released.
"""

from __future__ import annotations

from blockstore.ids import ChunkId


class ChunkWatermark:
    def __init__(self) -> None:
        self.oldest: ChunkId | None = None
        """No commit will refer to a lower chunk. None promises nothing."""
        self._floor: ChunkId | None = None  # The lowest chunk that a new upload can use.
        self._next: ChunkId | None = None  # A lower bound for the results of later requests for a grant.
        self._uploads: dict[object, ChunkId | None] = {}  # Their floors, in ascending order.

    def begin_upload(self, upload: object) -> None:
        self._uploads[upload] = self._floor

    def end_upload(self, upload: object) -> None:
        del self._uploads[upload]
        self.oldest = next(iter(self._uploads.values()), self._floor)

    def on_granted(self, chunk: ChunkId) -> None:
        following = ChunkId(chunk.volume, chunk.epoch, chunk.number + 1)
        self._next = max(following, self._next or following)

    def advance(self, open_chunks: list[ChunkId]) -> None:
        """Record the open chunks. No grant may be in flight, because responses can overtake each other."""
        self._floor = min(open_chunks, default=self._next)
        if not self._uploads:
            self.oldest = self._floor
