"""Closing inherited descriptors in forked children.

An inherited listening socket would accept connections that are never served. An inherited connection would
hide the parent's exit from the client. An inherited lock would keep the store locked.

A fork in C runs no hooks. Its child calls `close_inherited` once it finds state of another process.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from blockstore.runtime.machine.process_id import process_id

no_forks = threading.RLock()
"""Held between opening a descriptor and registering it here."""

no_forks_in_imports = threading.RLock()
"""Held while a thread imports modules, because a child would deadlock on an unfinished import."""

_closers: dict[object, tuple[int, Callable[[], None]]] = {}
"""Each callback, with the process that registered it."""


def close_on_fork(owner: object, close: Callable[[], None]) -> None:
    """Call `close` first thing in every forked child, until `owner` is passed to `cancel_close_on_fork`.

    The child starts with no registrations, so it must register its own descriptors.
    """
    _closers[owner] = process_id(), close


def cancel_close_on_fork(owner: object) -> None:
    """Unregister the callback that would close `owner` in a forked child."""
    _closers.pop(owner, None)


def close_socket_on_fork(sock: socket.socket) -> None:
    """Close the socket in forked children until `cancel_close_on_fork` is called. The peer is unaffected."""
    close_on_fork(sock, lambda: _close_socket(sock))


def _close_socket(sock: socket.socket) -> None:
    """Detach the socket's descriptor and close it, if it is still open."""
    fd = sock.detach()
    if fd >= 0:
        os.close(fd)


def close_inherited() -> None:
    """Run each close callback that an ancestor of this process registered, once."""
    for owner, (registrant, close) in _closers.copy().items():
        if registrant != process_id() and _closers.pop(owner, None) is not None:
            close()


def _close_in_child() -> None:
    with suppress(RuntimeError):  # The hooks may have been registered after the fork had begun.
        _allow_forks()
    close_inherited()


def _stop_forks() -> None:
    """Acquire both locks that keep other threads from forking."""
    no_forks_in_imports.acquire()
    no_forks.acquire()


def _allow_forks() -> None:
    """Release the locks that `_stop_forks` acquired."""
    no_forks.release()
    no_forks_in_imports.release()


os.register_at_fork(before=_stop_forks, after_in_parent=_allow_forks, after_in_child=_close_in_child)
