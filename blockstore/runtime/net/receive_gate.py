"""Backpressure on the large payloads of a server's clients. This module is pure.

While unanswered requests hold `RECEIVED_BYTES_MAX`, further large payloads stay in their senders' queues.
Rejecting them after their arrival would make them cross the link twice. Payloads that are still arriving do
not count, because a few slow clients would then block all others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from blockstore.config import RECEIVED_BYTES_MAX
from blockstore.ids import MiB

GATED_BYTES_MIN: Final = 1 * MiB
"""This exceeds a batch for an owner, whose connection also carries lookups."""


class ReceiveGate:
    """The bytes that a server holds, and the connections that wait to send more, in FIFO order."""

    __slots__ = ("_waiting", "held_bytes", "n_steps")

    def __init__(self) -> None:
        self.held_bytes = 0
        self.n_steps = 0
        """Grows whenever the queue advances."""
        self._waiting: dict[Callable[[], None], int] = {}

    def enter(self, n_bytes: int, on_admitted: Callable[[], None]) -> bool:
        """Return True if a payload may be read now. Otherwise, `on_admitted` is called later."""
        if n_bytes < GATED_BYTES_MIN or (not self._waiting and self.held_bytes < RECEIVED_BYTES_MAX):
            return True
        self._waiting[on_admitted] = n_bytes
        return False

    def leave(self, on_admitted: Callable[[], None]) -> None:
        """Forget a connection that has ended."""
        self._waiting.pop(on_admitted, None)

    def release(self, n_bytes: int) -> None:
        """Record that a request was answered, and admit about as many bytes."""
        self.held_bytes -= n_bytes
        if self._waiting and n_bytes >= GATED_BYTES_MIN:
            self.n_steps += 1
            self.admit(n_bytes)

    def admit(self, bytes_max: int = RECEIVED_BYTES_MAX) -> None:
        """Admit the payloads for which there is room. Call this periodically."""
        room = min(bytes_max, RECEIVED_BYTES_MAX - self.held_bytes)
        while self._waiting and room > 0:
            on_admitted = next(iter(self._waiting))
            room -= self._waiting.pop(on_admitted)
            self.n_steps += 1
            on_admitted()
