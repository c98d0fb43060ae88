"""The appends that wait for room in one disk's write queue.

An append has crossed the network, so it waits instead of being rejected. The server bounds the waiting bytes
by no longer reading (`runtime/net/receive_gate.py`). The disk gets about half a second of large appends at a
time. Its syncs thus stay short, which shows that it is alive, and small appends do not wait long.

Appends to one chunk stay in order. Fences and seals may overtake them, as they may on the network, because
the disk checks an append only when it starts.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Final

from blockstore import config
from blockstore.ids import ChunkId, KiB, MiB
from blockstore.runtime.window import ByteWindow

LARGE_BYTES_MIN: Final = 256 * KiB
WINDOW_BYTES_MIN: Final = 8 * MiB
WINDOW_BYTES_MAX: Final = config.DISK_QUEUED_BYTES_MAX * 3 // 4
"""The rest of the disk's queue is left to small appends and repairs."""

StartAppend = Callable[[Callable[[], None]], None]
"""Starts an append, and calls its argument when the append has ended."""


class AppendQueue:
    """The admission of appends to one disk, in FIFO order."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.chunks = Counter[ChunkId]()
        """The chunks with waiting appends, whose small appends must also be submitted here."""
        self._now = now
        self._window = ByteWindow(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
        self._waiting = deque[tuple[ChunkId, int, StartAppend]]()
        self._started_bytes = 0
        self._is_starting = False

    @property
    def is_full(self) -> bool:
        return len(self._waiting) >= config.DISK_QUEUED_APPENDS_MAX

    def submit(self, chunk: ChunkId, n_bytes: int, start: StartAppend) -> None:
        """Start an append now, or when it is its turn."""
        self._waiting.append((chunk, n_bytes, start))
        self.chunks[chunk] += 1
        self._start_waiting()

    def _start_waiting(self) -> None:
        if self._is_starting:  # A rejected append ends synchronously.
            return
        self._is_starting = True
        try:
            while self._waiting and self._started_bytes < self._window.n_bytes:
                chunk, n_bytes, start = self._waiting.popleft()
                self.chunks[chunk] -= 1
                if not self.chunks[chunk]:
                    del self.chunks[chunk]
                self._started_bytes += n_bytes
                start(partial(self._on_ended, n_bytes, self._now()))
        finally:
            self._is_starting = False

    def _on_ended(self, n_bytes: int, started: float) -> None:
        self._started_bytes -= n_bytes
        self._window.on_completed(n_bytes, self._now() - started)
        self._start_waiting()
