"""Read-ahead for large files that are read sequentially.

The kernel requests about 128 KiB at a time and waits for each reply. Every request involves the owner and a
node, so throughput would be a fraction of what the nodes can deliver. Once a process has read 1 MiB
sequentially, the following spans are prefetched, several at a time and at most twice as much as it has read.

Prefetched data belongs to one version of the file, and is served only while that is the latest version this
mount knows. Close-to-open consistency is therefore preserved. A process that already has the file open sees
later changes a few milliseconds later than without read-ahead, if they are not hidden by the kernel's cache
anyway.
"""

from __future__ import annotations

import logging
from collections.abc import Generator
from contextlib import contextmanager, suppress

import trio

from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.models.tree import SPAN_BYTES

log = logging.getLogger("blockstore.fuse")

SPANS_AHEAD = 8
"""Spans of 1 MiB to prefetch for one reader, in two requests of four spans."""

SPANS_MAX = 64
"""Total spans, shared equally among readers.

With more than half this many readers, nothing is prefetched, because their own requests keep the nodes busy.
"""

IDLE_SECONDS = 10.0
"""A reader that is idle for this long loses its share."""

OUT_OF_ORDER_BYTES = 512 * 1024
"""Offset tolerance for sequential reads. The kernel's concurrent requests arrive in any order."""


class SequentialReadDetector:
    """A detector of sequential reads on one file handle."""

    __slots__ = ("_end", "_start")

    def __init__(self) -> None:
        self._start = self._end = 0

    def read(self, start: int, end: int) -> int:
        """Record a read and return the number of spans to prefetch after `end`."""
        if abs(start - self._end) > OUT_OF_ORDER_BYTES:
            self._start = self._end = start
        self._end = max(self._end, end)
        sequential_bytes = self._end - self._start
        if self._start and sequential_bytes <= SPAN_BYTES:  # probably a random read of one record
            return 0
        return min(2 * sequential_bytes // SPAN_BYTES, SPANS_AHEAD)


class PrefetchedSpan:
    """One prefetched span: 1 MiB, or less at the end of the file."""

    __slots__ = ("data", "is_done", "version")

    def __init__(self) -> None:
        self.is_done = trio.Event()
        self.data: memoryview | None = None  # stays None if the fetch fails
        self.version = 0


class FileReadAhead:
    def __init__(self) -> None:
        self._pieces: dict[tuple[OpenFile[FuseNode], int], PrefetchedSpan] = {}
        self._read_at: dict[OpenFile[FuseNode], float] = {}  # ordered from least to most recently read
        self._waiting: list[tuple[OpenFile[FuseNode], int]] = []  # the file and offset of each blocked read
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Host the prefetch tasks until cancelled. Nothing is prefetched before this starts."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def prefetch(self, file: OpenFile[FuseNode], start: int, n_spans: int, read_bytes: int = 0) -> None:
        """Start prefetching up to `n_spans` spans for a sequential reader at offset `start`.

        The reader still needs the `read_bytes` before that offset.
        """
        n_spans = min(n_spans, self._share(file))
        pieces, end = self._pieces, -(-file.inode.size // SPAN_BYTES)
        first = max(1, start // SPAN_BYTES)  # the first span is fetched on open
        last = min(first + n_spans, end)
        while (file, first) in pieces:
            first += 1
        if self._nursery is None or first >= last or (last - first < n_spans // 2 and last < end):
            return
        needed = [offset for reader, offset in self._waiting if reader is file]
        self.drop(file, min(start - OUT_OF_ORDER_BYTES, start - read_bytes, *needed) // SPAN_BYTES)
        if len(pieces) + last - first > SPANS_MAX:
            return  # other readers temporarily exceed their share
        batch = [pieces.setdefault((file, span), PrefetchedSpan()) for span in range(first, last)]
        self._nursery.start_soon(self._fetch, file, first, batch)

    def _share(self, file: OpenFile[FuseNode]) -> int:
        """Mark the file as recently read, evict idle readers, and return how many spans it may prefetch."""
        now = trio.current_time()
        self._mark_read(file)
        while now - self._read_at[idle := next(iter(self._read_at))] > IDLE_SECONDS:
            if any(reader is idle for reader, _ in self._waiting):
                self._mark_read(idle)
            else:
                self.drop(idle)
        return SPANS_MAX // len(self._read_at) - 1  # one span is the one being read

    def _mark_read(self, file: OpenFile[FuseNode]) -> None:
        self._read_at.pop(file, None)
        self._read_at[file] = trio.current_time()

    async def _fetch(self, file: OpenFile[FuseNode], first: int, pieces: list[PrefetchedSpan]) -> None:
        """Prefetch consecutive spans into `pieces`, marking them done even on failure."""
        try:
            with suppress(OSError, BlockStoreError):  # the actual read will report the error
                end = min((first + len(pieces)) * SPAN_BYTES, file.inode.size)
                version, data = await file.fetch(first * SPAN_BYTES, end)
                for piece, span_data in zip(pieces, data, strict=False):
                    piece.data, piece.version = memoryview(span_data), version
        except Exception:  # a bug here must not terminate the mount
            log.exception("read_ahead_failed node=%d", file.node.id)
        finally:
            for piece in pieces:
                piece.is_done.set()

    def find(
        self, file: OpenFile[FuseNode], start: int, end: int, fetched_version: int | None = None
    ) -> list[bytes | memoryview] | None:
        """Return the byte range if it is prefetched and current, and otherwise None."""
        parts: list[bytes | memoryview] = []
        if (version := file.cached_version) is None:
            version = fetched_version
        for span in range(start // SPAN_BYTES, -(-end // SPAN_BYTES)):
            piece = self._pieces.get((file, span))
            if piece is None or not piece.is_done.is_set() or version is None:
                return None
            low, high = max(start - span * SPAN_BYTES, 0), min(end - span * SPAN_BYTES, SPAN_BYTES)
            if piece.version != version or piece.data is None or len(piece.data) < high:
                self.drop(file)
                return None
            parts.append(piece.data[low:high])
        return parts

    async def wait(self, file: OpenFile[FuseNode], start: int, end: int) -> int | None:
        """Wait for the prefetches that cover the range. Return the file's version if it had to be fetched."""
        for span in range(start // SPAN_BYTES, -(-end // SPAN_BYTES)):
            piece = self._pieces.get((file, span))
            if piece is None:
                return None
            await piece.is_done.wait()
        if start < end and file.cached_version is None:  # A congested link lets the cache's lease lapse.
            with suppress(OSError, BlockStoreError):  # the actual read will report the error
                return (await file.fetch(start, start + 1))[0]
        return None

    @contextmanager
    def reading(self, file: OpenFile[FuseNode], start: int) -> Generator[None]:
        """Keep the file's spans from `start` on while a read is blocked."""
        self._waiting.append((file, start))
        try:
            yield
        finally:
            self._waiting.remove((file, start))
            if file in self._read_at:
                self._mark_read(file)

    def drop(self, file: OpenFile[FuseNode], until: int | None = None) -> None:
        """Discard the file's spans before the index `until`, or by default all its read-ahead state."""
        if until is None:
            self._read_at.pop(file, None)
        for key in [key for key in self._pieces if key[0] is file and (until is None or key[1] < until)]:
            del self._pieces[key]
