"""The number of bytes that may be in flight on a link or a disk."""

from __future__ import annotations

import math

from blockstore.runtime.deadlines import Deadline, exclude
from blockstore.runtime.interfaces import Caller, Notifier

GROW_SECONDS = 0.25
SHRINK_SECONDS = 0.5


class ByteWindow:
    """A window that holds about half a second of data. More would only lengthen the queue."""

    __slots__ = ("_bytes_max", "_bytes_min", "n_bytes")

    def __init__(self, bytes_min: int, bytes_max: int) -> None:
        self.n_bytes = self._bytes_min = bytes_min
        self._bytes_max = bytes_max

    def on_completed(self, n_bytes: int, seconds: float) -> None:
        """Grow or shrink by the size of a transfer, according to its duration."""
        if seconds < GROW_SECONDS:
            self.n_bytes = min(self._bytes_max, self.n_bytes + n_bytes)
        elif seconds > SHRINK_SECONDS:
            self.n_bytes = max(self._bytes_min, self.n_bytes - n_bytes)


class SendWindow(ByteWindow):
    """A window in which a client's tasks wait for room, in FIFO order."""

    __slots__ = ("_caller", "_waiting", "in_flight_bytes", "moved_at")

    def __init__(self, caller: Caller, bytes_min: int, bytes_max: int) -> None:
        super().__init__(bytes_min, bytes_max)
        self.in_flight_bytes = 0
        self.moved_at = -math.inf
        """When the bytes in flight last made progress, which counts as progress of the waiting tasks."""
        self._caller = caller
        self._waiting: dict[object, Notifier] = {}

    @property
    def is_full(self) -> bool:
        """Whether a new transfer must wait."""
        return self.in_flight_bytes >= self.n_bytes or bool(self._waiting)

    async def wait(self, deadline: Deadline) -> bool:
        """Return True when the caller may add bytes before its next await, or False at the deadline."""
        caller, ticket, began = self._caller, object(), self._caller.now()
        try:
            while caller.now() < float(deadline):
                self._waiting[ticket] = notifier = caller.new_notifier()
                if next(iter(self._waiting)) is ticket and self.in_flight_bytes < self.n_bytes:
                    return True
                await notifier.wait(float(deadline))
                exclude(deadline, began, self.moved_at)
            return False
        finally:
            self._waiting.pop(ticket, None)
            self.release(0)

    def release(self, n_bytes: int) -> None:
        """Remove bytes from those in flight, and let the next task check for room."""
        self.in_flight_bytes -= n_bytes
        if self._waiting:
            next(iter(self._waiting.values())).notify()
