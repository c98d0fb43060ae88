"""The dirty byte ranges of a file, which are written but not yet flushed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator


class DirtyRanges:
    """Sorted byte ranges with their data. Ranges that overlap or touch are merged."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._parts: list[bytearray] = []
        self.n_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __len__(self) -> int:
        return len(self._starts)

    def __iter__(self) -> Iterator[tuple[int, bytearray]]:
        return zip(self._starts, self._parts, strict=True)

    @property
    def end(self) -> int:
        """The offset after the last dirty byte, or 0 if there is none."""
        return self._starts[-1] + len(self._parts[-1]) if self._starts else 0

    def write(self, start: int, data: bytes | memoryview) -> None:
        """Add a range, overwriting older data where they overlap."""
        if self._starts and start == self.end:  # fast path for sequential writes
            self._parts[-1] += data
            self.n_bytes += len(data)
            return
        end = start + len(data)
        first = bisect_left(self._starts, start)
        if first and self._starts[first - 1] + len(self._parts[first - 1]) >= start:
            first -= 1
        last = first
        while last < len(self._starts) and self._starts[last] <= end:
            last += 1
        merged = bytearray(data)
        if first < last:
            before, after = self._starts[first], self._starts[last - 1] + len(self._parts[last - 1])
            if before < start:
                merged = self._parts[first][: start - before] + merged
                start = before
            if after > end:
                merged += self._parts[last - 1][end - self._starts[last - 1] :]
        self.n_bytes += len(merged) - sum(map(len, self._parts[first:last]))
        self._starts[first:last] = [start]
        self._parts[first:last] = [merged]

    def cut(self, size: int) -> None:
        """Discard all data beyond the offset `size`."""
        while self._starts and self.end > size:
            if self._starts[-1] >= size:
                self.n_bytes -= len(self._parts.pop())
                self._starts.pop()
            else:
                n_excess = self.end - size
                del self._parts[-1][-n_excess:]
                self.n_bytes -= n_excess

    def zero(self, start: int, end: int) -> None:
        """Replace the dirty bytes from `start` to `end` with zeros. No other byte becomes dirty."""
        for first, part in self:
            low, high = max(start - first, 0), min(end - first, len(part))
            if low < high:
                part[low:high] = bytes(high - low)

    def covers(self, start: int, end: int) -> bool:
        """Return True if every byte from `start` to `end` is dirty."""
        index = bisect_left(self._starts, start + 1) - 1
        return start >= end or (index >= 0 and self._starts[index] + len(self._parts[index]) >= end)

    def overlay(self, base: bytes, start: int) -> bytes:
        """Return `base`, the stored data at offset `start`, with the dirty ranges applied on top."""
        end = start + len(base)
        merged: bytearray | None = None
        for index in range(max(0, bisect_left(self._starts, start) - 1), len(self._starts)):
            first, part = self._starts[index], self._parts[index]
            if first >= end:
                break
            low, high = max(first, start), min(first + len(part), end)
            if low < high:
                merged = bytearray(base) if merged is None else merged
                merged[low - start : high - start] = part[low - first : high - first]
        return base if merged is None else bytes(merged)
