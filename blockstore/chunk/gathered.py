"""A value that lies in several buffers, which `DataWriter` sends without concatenating them.

Concatenating 4 MiB costs a copy and a page fault for each page of the result.
"""

from __future__ import annotations

from collections.abc import Sequence


class GatheredValue:
    """The concatenation of equally long, nonempty byte views. It is sliced like a `memoryview`."""

    __slots__ = ("_part_bytes", "_parts", "nbytes")

    def __init__(self, parts: Sequence[memoryview]) -> None:
        self._parts = parts
        self._part_bytes = parts[0].nbytes
        assert all(part.nbytes == self._part_bytes for part in parts)
        self.nbytes = len(parts) * self._part_bytes

    def __getitem__(self, bounds: slice) -> memoryview:
        """Return a range of the value, which is copied only if it crosses from one part into the next."""
        start, end, _ = bounds.indices(self.nbytes)
        views = cut_parts(self._parts, self._part_bytes, start, end)
        return views[0] if len(views) == 1 else memoryview(b"".join(views))


def cut_parts(parts: Sequence[memoryview], part_bytes: int, start: int, end: int) -> list[memoryview]:
    """Return a range of the concatenated parts without a copy. Only the last part may be shorter."""
    return [
        parts[offset // part_bytes][max(start - offset, 0) : end - offset]
        for offset in range(start - start % part_bytes, end, part_bytes)
    ]


ValueView = memoryview | GatheredValue
