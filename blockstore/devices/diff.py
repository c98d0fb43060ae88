"""The block ranges that differ between two points in time of a device, found by comparing changed spans."""

from __future__ import annotations

from blockstore.client.history import SnapshotSelector, fetch_changes
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.devices.reading import fetch_size, fetch_span, resolve_snapshot
from blockstore.models import block
from blockstore.models.block import RangeChange
from blockstore.models.span_merge import undo_merge

SPANS_PER_DIFF = 64
"""The maximum number of spans that are compared for one page."""


class RangeCursor:
    """The position of a paginated diff. It holds no session, so any session can fetch the next page."""

    def __init__(self, since: SnapshotSelector, until: SnapshotSelector | None) -> None:
        self._moments = since, until
        self._between: tuple[int, int] | None = None
        self._size = 0
        self._start: bytes = block.SPAN_PREFIX
        self._more = True

    @classmethod
    def between(cls, since: int, until: int, size: int, offset: int) -> RangeCursor:
        """Create a cursor between two sequences that starts at the span containing `offset`."""
        cursor = cls("", None)
        cursor._between, cursor._size = (since, until), size
        cursor._start = block.span_key(offset // block.SPAN_BYTES)
        return cursor

    @property
    def reached(self) -> int:
        """The offset up to which the device has been compared. Valid after the first page."""
        return block.span_of(self._start) * block.SPAN_BYTES if self._more else block.DEVICE_BYTES_MAX

    async def fetch(self, session: VolumeSession, timeout: TimeLimit) -> list[RangeChange]:
        """Return the next changed ranges in offset order, or an empty list at the end."""
        if self._between is None:
            since, until = self._moments
            old = (await resolve_snapshot(session, since, timeout)).sequence
            new = 0 if until is None else (await resolve_snapshot(session, until, timeout)).sequence
            self._size = await fetch_size(session, new, timeout)
            self._between = old, new
        while self._more:
            runs = await self._compare(session, *self._between, timeout)
            if runs:
                return runs
        return []

    async def _compare(
        self, session: VolumeSession, since: int, until: int, timeout: TimeLimit
    ) -> list[RangeChange]:
        """Return the changed ranges in the next page of spans, and advance the cursor."""
        page = await fetch_changes(session, since, until, self._start, block.SPANS_END, timeout)
        spans = sorted({block.span_of(change.key) for change in page.changes})
        self._more, self._start = bool(page.next), page.next
        if len(spans) > SPANS_PER_DIFF:
            del spans[SPANS_PER_DIFF:]
            self._more, self._start = True, block.span_key(spans[-1] + 1)
        elif self._more and spans:  # The last span is compared completely, so skip its remaining keys.
            self._start = max(self._start, block.span_key(spans[-1] + 1))
        changes: list[RangeChange] = []
        for span in spans:
            old = await fetch_span(session, since, span, timeout)
            new = await fetch_span(session, until, span, timeout)
            changes += block.span_changes(span, undo_merge(old, new), undo_merge(new, old))
        return block.merge_changes(changes, self._size)
