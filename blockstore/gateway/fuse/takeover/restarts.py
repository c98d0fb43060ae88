"""When a supervisor starts the next server of a mount, and when it gives up."""

from __future__ import annotations

import signal

from blockstore.backoff import Backoff
from blockstore.errors import NotFound

FINISH_SIGNAL = signal.SIGUSR1
"""Makes a server hand over and then clean up as after an unmount, because it will have no successor."""
HANDOVER_SECONDS = 20.0
"""How long a handover may stall. It is shorter than the lifetime of a lock and than a pod's grace period."""
GIVE_UP_SECONDS = 300.0
"""How long callers wait without a working server. They wait as long for an unreachable store."""
HEALTHY_SECONDS = 10.0
"""A server that dies sooner is restarted with a growing delay."""
DELAY_SECONDS_MAX = 2.0
HOPELESS_ATTEMPTS = 3
"""The attempts after the tree was unmounted or found to be gone. An operator can correct all other errors."""


class RestartPolicy:
    def __init__(self, now: float, give_up_seconds: float = GIVE_UP_SECONDS) -> None:
        self._give_up_seconds = give_up_seconds
        self.deadline = now + give_up_seconds
        """The time by which a server must be ready."""
        self._backoff = Backoff(0.02, DELAY_SECONDS_MAX)
        self._n_hopeless = 0

    def next_delay(
        self, now: float, exit_code: int, served_seconds: float | None, *, is_unmounted: bool
    ) -> float | None:
        """Return the delay before the next server starts, or None to give up.

        Args:
            now: The time at which the server exited.
            exit_code: Its exit code, which is negative for a signal.
            served_seconds: How long it served, or None if it never became ready.
            is_unmounted: Whether the next server would only clean up.
        """
        if served_seconds is not None and not is_unmounted:
            self._n_hopeless = 0
            # A server that fails by itself right after every start does not help the callers.
            if served_seconds >= HEALTHY_SECONDS or exit_code <= 0:
                self.deadline = now + self._give_up_seconds
            if served_seconds >= HEALTHY_SECONDS or exit_code == 0:
                self._backoff.reset()
                return 0.0
        elif is_unmounted or exit_code == NotFound.exit_code:
            self._n_hopeless += 1
            if served_seconds is not None:
                self.deadline = now + self._give_up_seconds
        delay = self._backoff.next()
        return None if self._n_hopeless >= HOPELESS_ATTEMPTS or now + delay >= self.deadline else delay
