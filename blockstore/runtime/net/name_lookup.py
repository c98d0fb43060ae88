"""Host name resolution in a thread, because a resolver can hang past any deadline.

`getaddrinfo(3)` cannot be interrupted, so a caller that gives up abandons the thread, which exits when the
resolver times out. Numeric addresses need neither a resolver nor a thread.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from blockstore.runtime.loop.lazy_trio import trio

AddressInfos = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]]
"""A non-empty result of `socket.getaddrinfo`."""


async def resolve_host(host: str, port: int) -> AddressInfos:
    """Resolve a host under trio. The call is cancellable and raises OSError on failure."""
    addresses = find_numeric(host, port)
    if addresses is None:
        # Use a separate limiter, so that a hanging resolver cannot exhaust trio's shared threads.
        addresses = await trio.to_thread.run_sync(
            _resolve, host, port, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
        )
    return addresses


class NameLookup:
    """A name lookup without an event loop. `sock` becomes readable when `result` is ready."""

    def __init__(self, host: str, port: int) -> None:
        self._outcome: AddressInfos | OSError | None = None
        self.sock, notify_socket = socket.socketpair()
        thread = threading.Thread(
            target=self._run, args=(notify_socket, host, port), name="look up", daemon=True
        )
        try:
            thread.start()
        except BaseException:
            notify_socket.close()
            self.close()
            raise

    def _run(self, notify_socket: socket.socket, host: str, port: int) -> None:
        """Resolve the name, store the outcome and wake the caller through the socket."""
        with notify_socket:
            try:
                self._outcome = _resolve(host, port)
            except OSError as error:
                self._outcome = error
            with suppress(OSError):  # the caller has stopped waiting
                notify_socket.send(b"\0")  # a close alone goes unnoticed if a forked child shares the socket

    def result(self) -> AddressInfos | None:
        """Return the addresses, or None if the lookup is still running. Raise OSError if it failed."""
        if isinstance(self._outcome, OSError):
            raise self._outcome
        return self._outcome

    def close(self) -> None:
        self.sock.close()


def find_numeric(host: str, port: int) -> AddressInfos | None:
    """Return the addresses for a numeric host, or None if `host` is a name."""
    try:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except (socket.gaierror, UnicodeError):
        return None


def _resolve(host: str, port: int) -> AddressInfos:
    """Return the host's TCP addresses from a blocking `getaddrinfo` call."""
    try:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # a label is empty or longer than 63 characters
        raise socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a valid host name") from error
