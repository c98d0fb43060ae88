"""How `nbd forget` learns whether a gateway has clients that are connected or retrying.

A running gateway locks the file `running` in its state directory, which holds a random ID of the process. In
`NAME.clients` it publishes that ID, the number of connections to the device, and a counter of connection
attempts. These files describe a running process, so they are never synced.
"""

from __future__ import annotations

import fcntl
import logging
import os
import secrets
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from blockstore.errors import PreconditionFailed, of_path
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore

WATCH_SECONDS: Final = 20
"""Longer than the 16 s that qemu waits at most between two attempts to reconnect."""

log = logging.getLogger("blockstore.nbd")


class ClientPresence:
    """The gateway's side, which publishes its connections."""

    def __init__(self, tokens: WriterTokenStore) -> None:
        self._tokens = tokens
        self._id = secrets.token_hex(8)
        self._open = Counter[str]()
        self._n_events = 0
        self._lock: int | None = None

    @contextmanager
    def running(self) -> Generator[None]:
        """Mark the gateway as running for the duration of the block."""
        try:
            try:
                self._lock = os.open(self._tokens.directory / "running", os.O_RDWR | os.O_CREAT, 0o600)
                os.pwrite(self._lock, self._id.encode(), 0)
                fcntl.flock(self._lock, fcntl.LOCK_EX)  # `nbd forget` holds the lock only for an instant.
            except OSError as error:
                self._withdraw(error)
            yield
        finally:
            self._withdraw(None)

    @contextmanager
    def connected(self, name: str) -> Generator[None]:
        """Count a connection to a device, or an attempt at one, for the duration of the block."""
        self._open[name] += 1
        try:
            self._publish(name)
            yield
        finally:
            self._open[name] -= 1
            self._publish(name)
            if not self._open[name]:
                del self._open[name]

    def _publish(self, name: str) -> None:
        self._n_events += 1
        line = f"{self._id} {self._open[name]:08x} {self._n_events:016x}\n"
        try:
            fd = os.open(self._tokens.path(name, "clients"), os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.pwrite(fd, line.encode(), 0)
            finally:
                os.close(fd)
        except OSError as error:
            self._withdraw(error)

    def _withdraw(self, error: OSError | None) -> None:
        """Give up the lock, so that `nbd forget` no longer trusts the published counts."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
            if error is not None:
                log.warning("state_not_writable why=%r", str(error))


def forget_when_idle(
    tokens: WriterTokenStore,
    name: str,
    on_progress: Callable[[int], None],
    sleep: Callable[[float], None] = time.sleep,
) -> bool:
    """Forget a device once no client has used it for `WATCH_SECONDS`.

    Args:
        on_progress: Called every second with the number of seconds that remain.

    Returns:
        False if the gateway is not running. It then accepts the device only after an unforced takeover.

    Raises:
        PreconditionFailed: A client is connected or retrying, or that cannot be ruled out.
    """
    first = _read_presence(tokens, name)
    if first is None:
        if tokens.path(name, "fence").exists():
            raise _unwatched(name)
        tokens.forget_unwatched(name)
        return False
    process, line = first
    if line.startswith(process) and line.split()[1:2] != [b"00000000"]:
        raise _has_client(name, "is connected to")
    for remaining in range(WATCH_SECONDS, 0, -1):
        on_progress(remaining)
        sleep(1)
        current = _read_presence(tokens, name)
        if current is None or current[0] != process:
            raise _unwatched(name)
        if current != first:
            raise _has_client(name, "is trying to connect to")
    tokens.forget(name)
    return True


def _read_presence(tokens: WriterTokenStore, name: str) -> tuple[bytes, bytes] | None:
    """Return the ID of the gateway process and its line for the device, or None if it is not running."""
    try:
        with (tokens.directory / "running").open("rb") as running:
            try:
                fcntl.flock(running, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                clients = tokens.path(name, "clients")
                return running.read(), clients.read_bytes() if clients.exists() else b""
    except FileNotFoundError:
        pass
    except OSError as error:
        raise of_path(error, str(tokens.directory)) from None
    return None


def _has_client(name: str, activity: str) -> PreconditionFailed:
    error = PreconditionFailed(f"An NBD client {activity} block device {name!r}, so it was not forgotten.")
    error.next_step = "Stop that client, because it would corrupt the device if it resumed. Then try again."
    return error


def _unwatched(name: str) -> PreconditionFailed:
    error = PreconditionFailed(
        f"Cannot tell whether a client is waiting for block device {name!r}, because the gateway is stopped "
        "or was restarted."
    )
    error.next_step = "Start the gateway, then try again. The gateway keeps refusing the device until then."
    return error
