"""Read-ahead for large files that are read sequentially.

The kernel requests about 128 KiB at a time and waits for each reply. Every request involves the owner and a
node, so throughput would be a fraction of what the nodes can deliver. Once a process has read 1 MiB
sequentially, the following spans are prefetched, several at a time and at most twice as much as it has read.

The spans after the end of each sequential run may be wasted. A handle with many short runs, such as a mapping
of a model's tensors, therefore prefetches only a quarter of a long run, and nothing for a short one.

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

RUNS_MAX = 8
"""Sequential runs to follow on one handle, which the threads that use a memory mapping share."""

RISKED_SHARE = 1 / 8
"""The share of a handle's bytes that its other runs may have overshot before a run prefetches cautiously."""

HEADER_SPANS = 2
"""The overshoot after reading a file's header, which does not count toward that share."""

RECORD_BYTES_MAX = 4 * SPAN_BYTES
"""A run of up to this size, on a handle that has read elsewhere, is probably a random read of one record."""

LONG_RUN_BYTES = 8 * SPAN_BYTES
"""The length from which a cautious run prefetches."""

UNUSED_BYTES_MAX = RUNS_MAX * (SPANS_AHEAD + 2) * SPAN_BYTES
"""A span counts as abandoned when this much of its file has been read since it was prefetched."""


class SequentialRun:
    """A range that was read sequentially, and the most spans that were to be prefetched after it."""

    __slots__ = ("end", "n_spans", "start")

    def __init__(self, start: int) -> None:
        self.start = self.end = start
        self.n_spans = 0


class SequentialReadDetector:
    """A detector of sequential reads on one file handle."""

    __slots__ = ("_n_risked_spans", "_read_bytes", "_runs")

    def __init__(self) -> None:
        self._runs: list[SequentialRun] = []  # ordered from most to least recently read
        self._read_bytes = 0
        self._n_risked_spans = 0  # the sum of `n_spans` over all runs, including forgotten ones

    @property
    def run_start(self) -> int:
        """The offset at which the run of the last read began."""
        return self._runs[0].start

    def read(self, start: int, end: int) -> int:
        """Record a read and return the number of spans to prefetch after `end`."""
        run = self._continue_run(start)
        run.end = max(run.end, end)
        self._read_bytes += max(0, end - start)
        n_risked_by_others = self._n_risked_spans - run.n_spans
        run_bytes = run.end - run.start
        if run.start and run_bytes <= (RECORD_BYTES_MAX if len(self._runs) > 1 else SPAN_BYTES):
            return 0
        if (n_risked_by_others - HEADER_SPANS) * SPAN_BYTES <= RISKED_SHARE * self._read_bytes:
            n_spans = 2 * run_bytes // SPAN_BYTES
        else:
            n_spans = run_bytes // (4 * SPAN_BYTES) if run_bytes >= LONG_RUN_BYTES else 0
        run.n_spans = max(run.n_spans, min(n_spans, SPANS_AHEAD))
        self._n_risked_spans = n_risked_by_others + run.n_spans
        return run.n_spans

    def _continue_run(self, start: int) -> SequentialRun:
        """Return the run that a read at `start` continues, or a new one, and make it the most recent."""
        for run in self._runs:
            if abs(start - run.end) <= OUT_OF_ORDER_BYTES:
                self._runs.remove(run)
                break
        else:
            run = SequentialRun(start if start > OUT_OF_ORDER_BYTES else 0)
        self._runs = [run, *self._runs[: RUNS_MAX - 1]]
        return run


class PrefetchedSpan:
    """One prefetched span: 1 MiB, or less at the end of the file."""

    __slots__ = ("data", "is_done", "progress", "version")

    def __init__(self, progress: int) -> None:
        self.progress = progress  # that of its file when the prefetch began
        self.is_done = trio.Event()
        self.data: memoryview | None = None  # stays None if the fetch fails
        self.version = 0


class FileReadAhead:
    def __init__(self) -> None:
        self._pieces: dict[tuple[OpenFile[FuseNode], int], PrefetchedSpan] = {}
        self._read_at: dict[OpenFile[FuseNode], float] = {}  # ordered from least to most recently read
        self._progress: dict[OpenFile[FuseNode], int] = {}  # the bytes read since the first prefetch
        self._waiting: list[tuple[OpenFile[FuseNode], int]] = []  # the file and offset of each blocked read
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Host the prefetch tasks until cancelled. Nothing is prefetched before this starts."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def note_read(self, file: OpenFile[FuseNode], n_bytes: int) -> None:
        """Count a read, which ages the file's prefetched spans."""
        if file in self._progress:
            self._progress[file] += n_bytes

    def prefetch(
        self, file: OpenFile[FuseNode], start: int, n_spans: int, read_bytes: int = 0, run_start: int = 0
    ) -> None:
        """Start prefetching up to `n_spans` spans for a sequential reader at offset `start`.

        The reader still needs the `read_bytes` before that offset. Spans before `run_start` are not its own.
        """
        n_spans = min(n_spans, self._share(file))
        pieces, end = self._pieces, -(-file.inode.size // SPAN_BYTES)
        first = max(1, start // SPAN_BYTES)  # the first span is fetched on open
        last = min(first + n_spans, end)
        while (file, first) in pieces:
            first += 1
        if self._nursery is None or first >= last or (last - first < n_spans // 2 and last < end):
            return
        last = next((span for span in range(first, last) if (file, span) in pieces), last)
        progress = self._progress.setdefault(file, 0)
        needed_from = start - max(OUT_OF_ORDER_BYTES, read_bytes)
        self._evict(file, range(run_start // SPAN_BYTES, needed_from // SPAN_BYTES))
        if len(pieces) + last - first > SPANS_MAX:
            return  # other readers temporarily exceed their share
        batch = [pieces.setdefault((file, span), PrefetchedSpan(progress)) for span in range(first, last)]
        self._nursery.start_soon(self._fetch, file, first, batch)

    def _evict(self, file: OpenFile[FuseNode], consumed: range) -> None:
        """Discard the file's consumed and abandoned spans, except those that a blocked read may need."""
        blocked = {offset // SPAN_BYTES for reader, offset in self._waiting if reader is file}
        oldest = self._progress[file] - UNUSED_BYTES_MAX
        for (reader, span), piece in list(self._pieces.items()):
            is_obsolete = reader is file and (span in consumed or piece.progress < oldest)
            if is_obsolete and blocked.isdisjoint((span - 1, span)):  # a read covers at most two spans
                del self._pieces[file, span]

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
        """Keep the spans of a read at `start` while it is blocked."""
        self._waiting.append((file, start))
        try:
            yield
        finally:
            self._waiting.remove((file, start))
            if file in self._read_at:
                self._mark_read(file)

    def drop(self, file: OpenFile[FuseNode]) -> None:
        """Discard all read-ahead state of the file."""
        self._read_at.pop(file, None)
        self._progress.pop(file, None)
        for key in [key for key in self._pieces if key[0] is file]:
            del self._pieces[key]
