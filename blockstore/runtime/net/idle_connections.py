"""The choice of the idle connections that a server closes.

Only closing a connection frees what a large transfer has added: the client's second connection and, with
ordinary TLS, the buffers that OpenSSL never shrinks.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator

from blockstore.config import IDLE_CONNECTION_SECONDS, IDLE_TLS_BYTES_MAX


class IdleConnections[C]:
    """Idle connections, oldest first. No operation takes longer if there are more."""

    def __init__(self) -> None:
        self._expiries = OrderedDict[C, float]()
        self._grown = OrderedDict[C, int]()
        self._grown_bytes = 0

    @property
    def next_expiry(self) -> float:
        return next(iter(self._expiries.values()), math.inf)

    def add(self, connection: C, grown_bytes: int, now: float) -> None:
        """Record that a connection has become idle, with the memory that large transfers have added."""
        self._expiries[connection] = now + IDLE_CONNECTION_SECONDS
        if grown_bytes:
            self._grown[connection] = grown_bytes
            self._grown_bytes += grown_bytes

    def discard(self, connection: C) -> None:
        self._expiries.pop(connection, None)
        self._grown_bytes -= self._grown.pop(connection, 0)

    def take_excess(self, now: float) -> Iterator[C]:
        """Remove and yield the expired connections, and those whose added memory exceeds the limit."""
        while (has_expired := self.next_expiry <= now) or self._grown_bytes > IDLE_TLS_BYTES_MAX:
            oldest = next(iter(self._expiries if has_expired else self._grown))
            self.discard(oldest)
            yield oldest
