"""The invalidations of cached pages that are on their way to the kernel.

The kernel ignores the reply to a GETATTR that an invalidation overtakes, and uses the size that it had. So
`open` and `fsync` wait for these invalidations, or the caller's next read could stop at an old end of file.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import trio


class PageDrops:
    def __init__(self) -> None:
        self._nodes: dict[trio.Event, int] = {}

    @contextmanager
    def track(self, node: int) -> Generator[None]:
        """Count an invalidation of the node as running until the block exits."""
        ended = trio.Event()
        self._nodes[ended] = node
        try:
            yield
        finally:
            del self._nodes[ended]
            ended.set()

    async def wait(self, node: int) -> None:
        """Wait for the node's invalidations that are running now."""
        for ended in [event for event, number in self._nodes.items() if number == node]:
            await ended.wait()
