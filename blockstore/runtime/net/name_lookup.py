"""Host name resolution in a thread, because a resolver can hang past any deadline.

`getaddrinfo(3)` cannot be interrupted, so a caller that gives up abandons the thread, which exits when the
resolver times out. Numeric addresses need neither a resolver nor a thread.

A process runs at most one query per name, and remembers its result even if no caller waits for it any more.
While the name server is slow or unavailable, callers get the last known addresses.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

import msgspec

from blockstore.runtime.loop.lazy_trio import trio
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.runtime.machine.process_id import process_id
from blockstore.runtime.machine.reentrancy import new_client_lock, run_inside

AddressInfos = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]]
"""A non-empty result of `socket.getaddrinfo`."""

FRESH_RESULT_SECONDS = 0.1
"""How long a query may run before the last known addresses are used."""
NAMES_MAX = 1_024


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
    except socket.gaierror, UnicodeError:
        return None


class _Query(msgspec.Struct):
    started_at: float
    is_done: threading.Event = msgspec.field(default_factory=threading.Event)
    error: OSError | None = None


class NameCache:
    """The last known addresses of host names, and the queries in progress. It is thread-safe."""

    def __init__(self) -> None:
        self._addresses: dict[str, AddressInfos] = {}
        # Locks and queries are kept by process, because their threads do not survive a fork.
        self._locks: dict[int, AbstractContextManager[object]] = {}
        self._queries: dict[tuple[int, str], _Query] = {}

    @property
    def _lock(self) -> AbstractContextManager[object]:
        return self._locks.get(process_id()) or self._locks.setdefault(process_id(), new_client_lock())

    def resolve(self, host: str) -> AddressInfos:
        """Return the host's TCP addresses with port 0, or raise OSError. This blocks."""
        with self._lock:
            query = self._queries.get((process_id(), host)) or self._start_query(host)
            is_known = bool(self._addresses.get(host))
        query.is_done.wait(query.started_at + FRESH_RESULT_SECONDS - monotonic() if is_known else None)
        if addresses := self._addresses.get(host):
            return addresses
        raise socket.gaierror(
            *(query.error.args if query.error else (socket.EAI_AGAIN, "Name lookup failed"))
        )

    def _start_query(self, host: str) -> _Query:
        query = _Query(monotonic())
        try:
            work = partial(self._run, host, query)
            threading.Thread(target=run_inside, args=(work,), name="name query", daemon=True).start()
        except RuntimeError as error:
            raise socket.gaierror(socket.EAI_AGAIN, f"Cannot look up {host!r}: {error}") from error
        self._queries[process_id(), host] = query
        return query

    def _run(self, host: str, query: _Query) -> None:
        addresses: AddressInfos = ()
        try:
            addresses = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        except UnicodeError:  # a label is empty or longer than 63 characters
            query.error = socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a valid host name")
        except OSError as error:
            query.error = error
        finally:
            with self._lock:
                if query.error is None or query.error.errno == socket.EAI_NONAME:
                    self._replace(host, addresses)
                del self._queries[process_id(), host]
            query.is_done.set()

    def _replace(self, host: str, addresses: AddressInfos) -> None:
        self._addresses[host] = addresses
        if len(self._addresses) > NAMES_MAX:
            del self._addresses[next(iter(self._addresses))]


_cache = NameCache()


def _resolve(host: str, port: int) -> AddressInfos:
    """Return the host's TCP addresses. This blocks."""
    return [
        (family, kind, protocol, name, (address[0], port, *address[2:]))
        for family, kind, protocol, name, address in _cache.resolve(host)
    ]
