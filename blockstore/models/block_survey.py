"""A writer's record of the spans that have no block keys, so that it can overwrite them without a listing.

One listing surveys a region of the device. The record is conservative: a span counts as free of block keys
only if the listing covered it and found none, and the writer has put none since before the listing began.

This class is not thread-safe. `BlockLocationCache` owns it and holds the lock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

REGION_SPANS: Final = 256

REGIONS_MAX: Final = 16 * 1024
"""This covers 4 TiB in about 3 MB. The oldest region is dropped first."""


class SurveyedRegion:
    """Consecutive spans, with one bit for each span that may have block keys."""

    __slots__ = ("_marks", "is_listed", "spans")

    def __init__(self, number: int) -> None:
        self.spans = range(number * REGION_SPANS, (number + 1) * REGION_SPANS)
        self.is_listed = False
        self._marks = 0

    def mark(self, span: int) -> None:
        """Record that the span may have block keys."""
        self._marks |= 1 << span - self.spans.start

    def finish(self, marked: Iterable[int]) -> None:
        """Record the spans that the listing found block keys in or did not reach."""
        for span in marked:
            self.mark(span)
        self.is_listed = True

    def is_free(self, span: int) -> bool:
        """Return True if the span is known to have no block keys."""
        return self.is_listed and not self._marks >> span - self.spans.start & 1


class BlockKeySurvey:
    """The regions that are listed or being listed."""

    def __init__(self) -> None:
        self._regions: dict[int, SurveyedRegion] = {}

    def begin(self, span: int) -> SurveyedRegion | None:
        """Start recording writes to the span's region and return it, or None if it is already listed."""
        number = span // REGION_SPANS
        if number not in self._regions and len(self._regions) >= REGIONS_MAX:
            del self._regions[next(iter(self._regions))]
        region = self._regions.setdefault(number, SurveyedRegion(number))
        return None if region.is_listed else region

    def mark(self, span: int) -> None:
        """Record that the writer has put a block key in the span."""
        if (region := self._regions.get(span // REGION_SPANS)) is not None:
            region.mark(span)

    def is_free(self, span: int) -> bool:
        """Return True if the span is known to have no block keys."""
        region = self._regions.get(span // REGION_SPANS)
        return region is not None and region.is_free(span)

    def clear(self) -> None:
        """Drop all regions, including those whose listing is in flight."""
        self._regions.clear()
