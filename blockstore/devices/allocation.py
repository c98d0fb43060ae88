"""Allocation queries for clients that walk a device one extent at a time, as qemu does.

A snapshot is answered from the last page of keys. On the live device that page only predicts where a hole
ends, and the hole is reported from a new listing up to that point, so no acknowledged write of any client is
missed. Reporting data is always safe, so the data that follows the hole needs no further request.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.devices.reading import DataRuns, fetch_data_runs
from blockstore.models.block import BLOCKS_PER_SPAN, SPAN_BYTES

PAGE_KEYS_MIN: Final = 32
"""The page size after a seek. It doubles while the client consumes entire pages."""

PAGE_KEYS_MAX: Final = 1_000

FOLLOWING_DATA_SECONDS: Final = 1.0
"""The data that follows a hole is reported without a request for this long."""


class AllocationCursor:
    """A position in the snapshot with the sequence `at`, or in the live device if `at` is 0."""

    def __init__(self, session: VolumeSession, at: int) -> None:
        self._session, self._at = session, at
        self._page = DataRuns([], range(0))
        self._page_keys = PAGE_KEYS_MIN
        self._following: tuple[DataRuns, float] | None = None  # The data after the last hole, and its expiry.

    async def fetch_next(self, start: int, end: int, timeout: TimeLimit) -> DataRuns:
        """Return the first run of data that ends after `start`, if any. It may be incomplete."""
        session, now = self._session, self._session.cluster.caller.now()
        following, self._following = self._following, None
        if following is not None and following[0].runs[0][0] == start and now < following[1]:
            return following[0]
        if start not in self._page.covered:
            is_consumed = 0 <= start - self._page.covered.stop < SPAN_BYTES
            self._page_keys = min(2 * self._page_keys, PAGE_KEYS_MAX) if is_consumed else PAGE_KEYS_MIN
            listing = await fetch_data_runs(session, self._at, start, end, timeout, self._page_keys)
            self._page = listing
        elif self._at:
            listing = self._page
        else:
            until = min(end, _find_next(self._page, start).covered.stop)
            listing = await fetch_data_runs(session, 0, start, until, timeout, BLOCKS_PER_SPAN + 1)
        result = _find_next(listing, start)
        if result.runs and result.runs[0][0] > start:
            self._following = result, now + FOLLOWING_DATA_SECONDS
        return result


def _find_next(listing: DataRuns, start: int) -> DataRuns:
    """Return the part of a listing from `start` to the end of the next run of data."""
    index = bisect_right(listing.runs, start, key=lambda run: run[1])
    runs = listing.runs[index : index + 1]
    return DataRuns(runs, range(start, runs[0][1] if runs else listing.covered.stop))
