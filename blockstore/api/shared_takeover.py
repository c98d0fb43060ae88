"""The state machine that decides which process serves a shared embedded directory.

    searching ──> serving     No server responded, and this process acquired the lock.
      │   ^
      v   │
     client                   Another process responded. When it exits, the search starts again.

This module performs no I/O. `shared_bridge.py` drives it with threads and `shared_opening.py` with trio.
docs/design/embedded.md describes what happens when a process dies in each state.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Protocol

from blockstore.errors import BlockStoreError, StoreLocked, Unavailable

SILENCE_SECONDS = 1.0
"""How long to wait for a server's greeting. A silent server may have released the lock in the meantime.

The server may also be slow, so a process that is opening the store waits twice as long each time.
"""

REACH_SECONDS = 0.5
"""How long a server gets to open a session, before the client checks whether it has exited."""

PREPARE_SECONDS = 1.0
"""A process that stays a client for this long imports the daemon, which saves 0.25 s at takeover. Most
commands exit sooner and never pay for the import."""

BUSY_SECONDS_MAX = 60.0
"""How long a search waits for one busy server. Each successor gets this time again."""

SEARCH_SECONDS_MAX = 600.0
"""How long a search waits for all busy servers together."""

RESPONSE_SECONDS = 5.0
"""How long a server gets to respond after it was last seen busy.

This equals the default timeout. A shorter timeout is never extended, because its caller wants to fail early.
"""


class SearchedDirectory(Protocol):
    """The methods of `SharedDirectory` that pace a search and report its failure."""

    def restart_search(self) -> None: ...
    def pause(self) -> float: ...
    def find_busy_server(self) -> int | None: ...
    def locked_error(self) -> StoreLocked: ...


class TakeoverDriver(Protocol):
    """The I/O that the state machine needs."""

    @property
    def is_closed(self) -> bool:
        """Whether the application has closed the store."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    async def sleep(self, seconds: float) -> None:
        """Wait before the next attempt."""

    async def find_server(self, deadline: float) -> bool:
        """Return whether another process serves the store, and if so keep a connection to it.

        Raises:
            StoreLocked: A process is listening but did not respond by the deadline.
        """

    async def serve(self) -> None:
        """Acquire the lock and run the node in this process.

        Raises:
            StoreLocked: Another process holds the lock or has priority for it.
        """

    async def wait_for_disconnect(self, timeout_seconds: float | None) -> bool:
        """Return whether the connection to the server ended in time. Closing the store also ends it."""

    async def import_daemon(self) -> None:
        """Import the modules that `serve` needs."""


class _SearchDeadline:
    """The end of a search, which a server postpones while it starts, greets, opens sessions or closes."""

    def __init__(self, now: float, timeout_seconds: float) -> None:
        self.at = now + timeout_seconds
        self._latest = now + SEARCH_SECONDS_MAX if timeout_seconds >= RESPONSE_SECONDS else self.at
        self._busy_until: dict[int, float] = {}

    def postpone(self, server: int | None, now: float, seconds: float = 0.0) -> None:
        """Leave the busy `server`, if there is one, time for a next attempt that takes `seconds`."""
        if server is not None and self.at < self._latest:
            busy_until = self._busy_until.setdefault(server, now + BUSY_SECONDS_MAX)
            self.at = max(self.at, min(now + max(seconds, RESPONSE_SECONDS), busy_until, self._latest))


async def serve_or_connect(
    directory: SearchedDirectory,
    driver: TakeoverDriver,
    connect: Callable[[float], Awaitable[None]],
    timeout_seconds: float,
    retry_on: tuple[type[BlockStoreError], ...] = (StoreLocked,),
) -> None:
    """Serve the store, or become a client of the process that serves it.

    Args:
        connect: Opens a client session with the server that the driver found, by the given deadline. It
            raises `Unavailable` if that server has since exited or stopped.
        retry_on: The errors of `find_server` and `serve` after which the search continues.

    Raises:
        StoreLocked: No server responded and the lock was not released by the deadline.
    """
    deadline = _SearchDeadline(driver.now(), timeout_seconds)
    session_seconds = RESPONSE_SECONDS
    while await _find_server_or_serve(directory, driver, deadline, retry_on):
        deadline.postpone(directory.find_busy_server(), driver.now(), session_seconds)
        try:
            await connect(deadline.at)
            return
        except Unavailable as error:
            if driver.now() >= deadline.at:
                session_seconds *= 4  # `reach_server` gives its longest attempt less than half of this.
            deadline.postpone(directory.find_busy_server(), driver.now())
            await _pause(directory, driver, deadline.at, cause=error)


async def reach_server[T](
    driver: TakeoverDriver,
    open_session: Callable[[float], Awaitable[T]],
    has_exited: Callable[[], bool],
    deadline: float,
) -> T:
    """Call `open_session` with a growing timeout, because a fixed one would never reach a slow server.

    Raises:
        Unavailable: The server has exited, or did not respond by the deadline.
    """
    timeout_seconds = REACH_SECONDS
    while True:
        slow_at = driver.now() + timeout_seconds / 2
        try:
            return await open_session(timeout_seconds)
        except Unavailable:
            # An early failure is not due to the timeout, so the search starts over after its pause.
            if has_exited() or not slow_at <= driver.now() < deadline:
                raise
        timeout_seconds = min(2 * timeout_seconds, deadline - driver.now())


async def stand_by(directory: SearchedDirectory, driver: TakeoverDriver, *, is_daemon_imported: bool) -> None:
    """Follow each server until it exits, and return once this process has taken over or the store is closed.

    Client sessions are not involved: they retry their requests against whichever process serves next.

    Raises:
        BlockStoreError: The takeover failed, for example because the directory was removed.
    """
    never = _SearchDeadline(driver.now(), math.inf)
    prepare_at = None if is_daemon_imported else driver.now() + PREPARE_SECONDS
    while not driver.is_closed:
        if prepare_at is not None:
            has_ended = await driver.wait_for_disconnect(max(0.0, prepare_at - driver.now()))
            if not has_ended:
                await driver.import_daemon()
                prepare_at = None
        await driver.wait_for_disconnect(None)
        if driver.is_closed:
            return
        directory.restart_search()
        if not await _find_server_or_serve(directory, driver, never, (StoreLocked,)):
            return


async def _find_server_or_serve(
    directory: SearchedDirectory,
    driver: TakeoverDriver,
    deadline: _SearchDeadline,
    retry_on: tuple[type[BlockStoreError], ...],
) -> bool:
    """Return True if another process serves the store. Otherwise serve it and return False."""
    silence_seconds = SILENCE_SECONDS
    while True:
        silent_at = driver.now() + silence_seconds
        try:
            if await driver.find_server(min(deadline.at, silent_at)):
                return True
            await driver.serve()
            return False
        except retry_on:
            # A standby has no deadline and must notice a close soon. Its sessions do not wait for it.
            if silent_at <= driver.now() and deadline.at < math.inf:
                silence_seconds *= 2
            deadline.postpone(directory.find_busy_server(), driver.now(), silence_seconds)
            await _pause(directory, driver, deadline.at)


async def _pause(
    directory: SearchedDirectory, driver: TakeoverDriver, deadline: float, cause: Unavailable | None = None
) -> None:
    """Wait before the next attempt, or raise `StoreLocked` if the deadline passed or the store was closed."""
    if driver.now() >= deadline:
        raise directory.locked_error() from cause
    await driver.sleep(directory.pause())
    if driver.is_closed:
        raise directory.locked_error() from cause
