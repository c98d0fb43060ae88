"""Chooses the session in which a large value is written whose sender may stop halfway.

An owner frees a chunk when each of its bytes has had its put, or when its session has been silent for
SESSION_IDLE_SECONDS. A server's session is never silent, so the bytes of its interrupted puts would stay for
ever. Such values are therefore written in sessions that do nothing else. After a put has failed in one, later
puts get a new one, and the former falls silent when its last put has ended.

This needs no message, so it holds for a task that is cancelled, for a commit whose outcome is unknown, and
with owners of every release."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Generic, TypeVar

from blockstore.config import SESSION_IDLE_SECONDS

SIGN_SECONDS = SESSION_IDLE_SECONDS / 6
"""A session with a put under way lets its owner hear of it this often. One that has rested for as long is not
used again: the owner may end its chunks before the next put is committed."""

SPOILED_SECONDS = 10.0
"""A session takes new puts until it is this old, even if one has failed. Each session leaves chunks that are
partly filled, so a sender that fails again and again must not get a new one each time."""

S = TypeVar("S")


@dataclass(slots=True)
class _Used(Generic[S]):
    session: S
    begun_at: float
    used_at: float
    n_puts: int = 0
    is_spoiled: bool = False  # it has bytes that no put may ever name

    def is_over(self, now: float) -> bool:
        if self.is_spoiled and now - self.begun_at >= SPOILED_SECONDS:
            return True
        return not self.n_puts and now - self.used_at >= SIGN_SECONDS


class StreamSessions(Generic[S]):
    def __init__(self, new_session: Callable[[], S], now: Callable[[], float]) -> None:
        self._new_session, self._now = new_session, now
        self._current: _Used[S] | None = None

    @contextmanager
    def use(self) -> Generator[S]:
        """Lend the session for one put. The put has failed if the block raises."""
        used, now = self._current, self._now()
        if used is None or used.is_over(now):
            used = self._current = _Used(self._new_session(), now, now)
        used.n_puts += 1
        try:
            yield used.session
        except BaseException:
            used.is_spoiled = True
            raise
        finally:
            used.n_puts -= 1
            used.used_at = self._now()
