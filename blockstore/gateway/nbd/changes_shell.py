"""The changes of one device, from all its connections: in which order they happen, and which are joined.

Changes that overlap happen in the order of their arrival, retries included. So a write whose client has
reconnected and gone on cannot come true after a later one.

Only a whole span bypasses the journal and is read back in one piece, and clients write a quarter of one at a
time. Neighbours that fill a span while they wait become one write. Each is answered when that is durable.
Only a writer that comes from the span before is waited for, and only while more of it may come."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from blockstore.ids import KiB
from blockstore.kinds.block import SPAN_BYTES
from blockstore.recent import Latest

JOINED_BYTES_MIN: Final = 64 * KiB
"""A shorter piece does not begin a span."""
LOOK_SECONDS: Final = 0.002
N_QUIET_LOOKS: Final = 3
"""Then no more is coming, unless the client waits for a span that is being written."""
WAIT_SECONDS_MAX: Final = 0.5
WRITERS_MAX: Final = 64
"""Sequential writers that are told apart."""

Apply = Callable[[int, int, memoryview | None], Awaitable[None]]
"""Makes [start, end) these bytes, or zeros."""


class Change:
    __slots__ = ("after", "data", "done", "end", "span", "start")

    def __init__(self, start: int, end: int, data: memoryview | None, after: list[trio.Event]) -> None:
        self.start, self.end, self.data, self.after = start, end, data, after
        self.done = trio.Event()
        self.span: _Span | None = None


class _Span:
    """Pieces that follow each other from a span's first byte on."""

    def __init__(self) -> None:
        self.pieces: list[memoryview] = []
        self.end = 0
        self.full, self.over = trio.Event(), trio.Event()
        self.is_written = False


class Changes:
    def __init__(self, apply: Apply) -> None:
        self._apply = apply
        self._under_way: set[Change] = set()
        self._filling: dict[int, _Span] = {}  # by where the next piece begins
        self._ends = Latest[int, None](WRITERS_MAX)
        self._n_spans_written = 0

    def enter(self, start: int, end: int, data: memoryview | None) -> Change:
        """Note its arrival; `carry_out` must follow. Tasks start in any order, so this is no part of that."""
        after = [one.done for one in self._under_way if one.start < end and start < one.end]
        change = Change(start, end, data, after)
        self._under_way.add(change)
        if data is not None and data.nbytes:
            if not after:
                change.span = self._join(start, end, data)
            if not end % SPAN_BYTES:
                self._ends.keep(end, None)
        return change

    async def carry_out(self, change: Change) -> None:
        try:
            for done in change.after:
                await done.wait()
            span = change.span
            if span is not None and not change.start % SPAN_BYTES:
                await self._write_when_full(change.start, span)
            elif span is not None:
                await span.over.wait()
            if span is None or not span.is_written:
                await self._apply(change.start, change.end, change.data)
        finally:
            self._under_way.remove(change)
            change.done.set()

    def _join(self, start: int, end: int, data: memoryview) -> _Span | None:
        if data.nbytes >= SPAN_BYTES or start // SPAN_BYTES != (end - 1) // SPAN_BYTES:
            return None
        if start % SPAN_BYTES:
            span = self._filling.pop(start, None)
        else:
            span = _Span() if data.nbytes >= JOINED_BYTES_MIN and (not start or start in self._ends) else None
        if span is not None:
            span.pieces.append(data)
            span.end = end
            if end % SPAN_BYTES:
                self._filling[end] = span
            else:
                span.full.set()
        return span

    async def _write_when_full(self, start: int, span: _Span) -> None:
        """If it does not fill, or this fails, the other pieces are written each by itself."""
        try:
            await self._wait_for_rest(span)
            if span.full.is_set():
                self._n_spans_written += 1
                try:
                    await self._apply(start, span.end, memoryview(b"".join(span.pieces)))
                finally:
                    self._n_spans_written -= 1
                span.is_written = True
        finally:
            if self._filling.get(span.end) is span:
                del self._filling[span.end]
            span.over.set()

    async def _wait_for_rest(self, span: _Span) -> None:
        until, n_quiet = trio.current_time() + WAIT_SECONDS_MAX, 0
        while not span.full.is_set() and n_quiet < N_QUIET_LOOKS and trio.current_time() < until:
            known = span.end
            with trio.move_on_after(LOOK_SECONDS):
                await span.full.wait()
            n_quiet = n_quiet + 1 if span.end == known and not self._n_spans_written else 0
