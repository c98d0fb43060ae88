"""The descriptors and the memory that a server's connections may use.

Clients get half of the process's descriptors. Handshakes and the reserve beyond that limit get up to a
sixteenth each, and disks a quarter (`disk/limits.py`). The rest remains for peers, which are never refused.
"""

from __future__ import annotations

import math
import resource
from collections.abc import Callable
from typing import Final

from blockstore.config import CONNECTION_BYTES, UNAUTHENTICATED_CONNECTIONS_MAX
from blockstore.errors import Busy
from blockstore.ids import MiB
from blockstore.runtime.handler_errors import log

REFUSAL_REPORT_SECONDS: Final = 60.0
"""How long the status reports a refusal, and how often refusals are logged."""

MEMORY_STEP_BYTES: Final = 8 * MiB
"""Smaller changes of the connections' memory are not worth resizing the caches."""


class ConnectionBudget:
    """The limits of one server. A node sets the two callbacks to tie them to its memory budget."""

    def __init__(self) -> None:
        self.find_bytes_max: Callable[[], float] = lambda: math.inf
        self.on_memory_changed: Callable[[int], None] = lambda _: None
        self.n_refusals = 0
        self._reported_bytes = 0
        self._refused_at = self._logged_at = -math.inf

    @property
    def clients_max(self) -> int:
        """The limit for the connections of clients."""
        return int(min(_find_descriptor_limit() // 2, self.find_bytes_max() / CONNECTION_BYTES))

    @property
    def transient_max(self) -> int:
        """The limit for handshakes, and the one for connections in the reserve."""
        return max(1, min(UNAUTHENTICATED_CONNECTIONS_MAX, _find_descriptor_limit() // 16))

    def refuse(self, peer: str, now: float) -> Busy:
        """Record that a client is beyond the limit, and return the error for it."""
        reason = f"the node has reached its limit of {self.clients_max:,} client connections"
        self.n_refusals += 1
        self._refused_at = now
        if now - self._logged_at >= REFUSAL_REPORT_SECONDS:
            self._logged_at = now
            log.warning("peer %s: refused, %s", peer, reason)
        error = Busy(reason)
        error.next_step = "Close some clients. `blockstore cluster status` shows how to raise the limit."
        return error

    def find_reached_limit(self, now: float) -> tuple[int, bool] | None:
        """Return the limit and whether memory determines it, or None if no client was refused recently."""
        if now - self._refused_at >= REFUSAL_REPORT_SECONDS:
            return None
        return self.clients_max, self.clients_max < _find_descriptor_limit() // 2

    def record_memory(self, n_bytes: int) -> bool:
        """Record the memory that connections use. Return True if it has dropped considerably."""
        growth = n_bytes - self._reported_bytes
        if abs(growth) < MEMORY_STEP_BYTES:
            return False
        self._reported_bytes = n_bytes
        self.on_memory_changed(n_bytes)
        return growth < 0


def _find_descriptor_limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 20 if soft == resource.RLIM_INFINITY else soft
