"""Ordering and coalescing of the writes to one device, across all its NBD connections.

Overlapping writes are applied in arrival order, including their retries. A write from before a client
reconnected therefore cannot take effect after a later write.

Only a complete span bypasses the journal and can be read back in one piece, but clients write a quarter of a
span at a time. Adjacent pending writes that fill a span are therefore merged, and each is acknowledged when
the merged write is durable. A write is delayed only if it continues from the previous span, and only while
more data may arrive.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.errors import PermissionDenied
from blockstore.ids import KiB
from blockstore.models.block import SPAN_BYTES

COALESCE_BYTES_MIN: Final = 64 * KiB
"""A shorter write does not start coalescing."""
POLL_SECONDS: Final = 0.002
N_QUIET_POLLS: Final = 3
"""Polls without new data after which coalescing stops.

Polls do not count while another span is being written, because the client may be waiting for that reply.
"""
WAIT_SECONDS_MAX: Final = 0.5
WRITERS_MAX: Final = 64
"""Number of sequential write streams that are tracked."""

Apply = Callable[[int, int, memoryview | None], Awaitable[None]]
"""A function that writes the data, or zeros for None, to the range [start, end)."""

Admit = Callable[[], Awaitable[None]]
"""A function that raises an error if a connection must not write."""


class NbdWrite:
    __slots__ = ("admit", "after", "data", "done", "end", "span", "start")

    def __init__(self, start: int, end: int, data: memoryview | None, after: list[trio.Event]) -> None:
        self.start, self.end, self.data, self.after = start, end, data, after
        self.done = trio.Event()
        self.span: _Span | None = None
        self.admit: Admit | None = None


class _Span:
    """Contiguous pending writes that begin at the first byte of a span."""

    def __init__(self) -> None:
        self.pieces: list[memoryview] = []
        self.end = 0
        self.full, self.finished = trio.Event(), trio.Event()
        self.is_written = False
        self.admits: set[Admit] = set()  # Those of all connections that contributed a piece.


async def _is_admitted(span: _Span) -> bool:
    """Return True if every piece may be written. Otherwise each write reports its own outcome."""
    try:
        for admit in span.admits:
            await admit()
    except PermissionDenied:
        return False
    return True


class NbdWriteQueue:
    def __init__(self, apply: Apply) -> None:
        self._apply = apply
        self._in_flight: set[NbdWrite] = set()
        self._filling: dict[int, _Span] = {}  # keyed by the offset of the next write
        self._ends = BoundedDict[int, None](WRITERS_MAX)
        self._n_spans_written = 0

    def enter(self, start: int, end: int, data: memoryview | None, admit: Admit | None = None) -> NbdWrite:
        """Register a write in arrival order. The caller must then pass it to `execute`.

        This is a separate step because tasks start in arbitrary order.
        """
        after = [pending.done for pending in self._in_flight if pending.start < end and start < pending.end]
        change = NbdWrite(start, end, data, after)
        change.admit = admit if start < end else None
        self._in_flight.add(change)
        if data is not None and data.nbytes:
            if not after:
                change.span = self._coalesce(start, end, data)
                if change.span is not None and admit is not None:
                    change.span.admits.add(admit)
            if not end % SPAN_BYTES:
                self._ends.keep(end, None)
        return change

    async def execute(self, change: NbdWrite) -> None:
        """Apply a registered write after all earlier writes that overlap it."""
        try:
            for done in change.after:
                await done.wait()
            span = change.span
            if span is not None and not change.start % SPAN_BYTES:
                await self._write_when_full(change.start, span)
            elif span is not None:
                await span.finished.wait()
            if span is None or not span.is_written:
                if change.admit is not None:
                    await change.admit()
                await self._apply(change.start, change.end, change.data)
        finally:
            self._in_flight.remove(change)
            change.done.set()

    def _coalesce(self, start: int, end: int, data: memoryview) -> _Span | None:
        """Add a write to a span that is being filled, and return that span or None."""
        if data.nbytes >= SPAN_BYTES or start // SPAN_BYTES != (end - 1) // SPAN_BYTES:
            return None
        if start % SPAN_BYTES:
            span = self._filling.pop(start, None)
        else:
            span = (
                _Span() if data.nbytes >= COALESCE_BYTES_MIN and (not start or start in self._ends) else None
            )
        if span is not None:
            span.pieces.append(data)
            span.end = end
            if end % SPAN_BYTES:
                self._filling[end] = span
            else:
                span.full.set()
        return span

    async def _write_when_full(self, start: int, span: _Span) -> None:
        """Write the span in one piece once it is full.

        If it does not fill up or the write fails, the other pieces are written individually.
        """
        try:
            await self._wait_for_rest(span)
            if span.full.is_set() and await _is_admitted(span):
                self._n_spans_written += 1
                try:
                    await self._apply(start, span.end, memoryview(b"".join(span.pieces)))
                finally:
                    self._n_spans_written -= 1
                span.is_written = True
        finally:
            if self._filling.get(span.end) is span:
                del self._filling[span.end]
            span.finished.set()

    async def _wait_for_rest(self, span: _Span) -> None:
        """Wait briefly for more writes, until the span is full or stops growing."""
        until, n_quiet = trio.current_time() + WAIT_SECONDS_MAX, 0
        while not span.full.is_set() and n_quiet < N_QUIET_POLLS and trio.current_time() < until:
            previous_end = span.end
            with trio.move_on_after(POLL_SECONDS):
                await span.full.wait()
            n_quiet = n_quiet + 1 if span.end == previous_end and not self._n_spans_written else 0
