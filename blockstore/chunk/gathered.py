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
        size = self._part_bytes
        views = [
            self._parts[offset // size][max(start - offset, 0) : end - offset]
            for offset in range(start - start % size, end, size)
        ]
        return views[0] if len(views) == 1 else memoryview(b"".join(views))


ValueView = memoryview | GatheredValue
