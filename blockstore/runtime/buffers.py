"""A pool of page-aligned receive buffers for large payloads.

Touching fresh memory costs about 2.3 us per 4 KiB page, more than receiving into it, so released buffers are
reused in a few size classes. The pool bounds its idle memory; callers bound the memory in use. Direct I/O
requires the page alignment.
"""

from __future__ import annotations

import mmap
from functools import partial

from blockstore.config import BUFFER_POOL_BYTES_MAX
from blockstore.portability import prefer_huge_pages
from blockstore.runtime.interfaces import Payload


class BufferPool:
    """A buffer pool for one thread. Neither `take` nor releasing a payload is thread-safe."""

    __slots__ = ("_idle", "idle_bytes", "idle_bytes_max")

    def __init__(self, idle_bytes_max: int = BUFFER_POOL_BYTES_MAX) -> None:
        self.idle_bytes_max = idle_bytes_max
        self.idle_bytes = 0
        self._idle: dict[int, list[mmap.mmap]] = {}

    def take(self, length: int) -> Payload:
        """Return a writable, uninitialized payload of exactly `length` bytes (at least one)."""
        size = size_class(length)
        idle = self._idle.get(size)
        if idle:
            buffer = idle.pop()
            self.idle_bytes -= size
        else:
            # MAP_PRIVATE keeps a forked child from reading or overwriting what is received here later.
            buffer = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            if size >= _HUGE_PAGE_BYTES:  # Copies and checksums then miss the TLB less often.
                prefer_huge_pages(buffer)
        return Payload(memoryview(buffer)[:length], partial(self._recycle, size, buffer))

    def trim(self) -> bool:
        """Unmap one idle buffer if `idle_bytes_max` was lowered below the idle bytes. Return True if so."""
        if self.idle_bytes <= self.idle_bytes_max:
            return False
        size = max(size for size, idle in self._idle.items() if idle)
        self._idle[size].pop()
        self.idle_bytes -= size
        return True

    def _recycle(self, size: int, buffer: mmap.mmap) -> None:
        """Keep a released buffer for reuse if it fits, or if unmapping one of another size makes room.

        Otherwise a pool that an earlier workload filled would never keep the sizes in use now.
        """
        if size <= self.idle_bytes_max < self.idle_bytes + size:
            other = max((other for other, idle in self._idle.items() if idle and other != size), default=0)
            if other:
                self._idle[other].pop()
                self.idle_bytes -= other
        if self.idle_bytes + size <= self.idle_bytes_max:
            self.idle_bytes += size
            self._idle.setdefault(size, []).append(buffer)


def size_class(length: int) -> int:
    """Round `length` up to a buffer size.

    Sizes start at 16 KiB, with four classes per doubling. Above the minimum, at most a quarter is added.
    """
    if length <= _SMALLEST:
        return _SMALLEST
    step = 1 << (length - 1).bit_length() - 3
    return (length + step - 1) // step * step


_SMALLEST = 16 * 1024
_HUGE_PAGE_BYTES = 2 * 1024 * 1024
