"""The listening sockets of an RPC server: TCP, a Unix socket, or both.

Forked children inherit neither these nor the accepted connections (`fork_safety.py`).
"""

from __future__ import annotations

import logging
import os
import socket
from contextlib import suppress
from dataclasses import replace
from typing import Any

from blockstore.errors import NO_SPACE
from blockstore.runtime.interfaces import Address
from blockstore.runtime.machine.fork_safety import cancel_close_on_fork, close_socket_on_fork, no_forks
from blockstore.runtime.net.sockets import listen_tcp, listen_unix

log = logging.getLogger(__name__)


class ListeningSockets:
    def __init__(self) -> None:
        self.all: list[socket.socket] = []
        self._unix_path = ""
        self._unix_inode = (0, 0)
        self.owner = 0
        """The UID that owns the Unix socket's directory and can therefore access its files."""

    async def open(self, address: Address, *, has_tcp: bool) -> Address:
        """Start listening and return the address with its actual port. Raise AddressInUse or OSError."""
        try:
            if has_tcp:
                self.all.append(await listen_tcp(address.host, address.port))
                address = replace(address, port=self.all[0].getsockname()[1])
            if address.unix:
                try:
                    self._open_unix(address.unix)
                except OSError as error:
                    if not has_tcp or error.errno not in NO_SPACE:
                        raise
                    # A full XFS creates no inode. Local clients fall back to TCP.
                    log.warning("unix_socket_skipped path=%s why=%s", address.unix, error.strerror)
        except BaseException:
            self.close()
            raise
        return address

    def _open_unix(self, path: str) -> None:
        with no_forks:
            self.all.append(listen_unix(path))
            close_socket_on_fork(self.all[-1])
        self._unix_path, self._unix_inode = path, _inode(path)
        self.owner = os.stat(os.path.dirname(path)).st_uid

    def accept(self, listening: socket.socket) -> tuple[socket.socket, Any]:
        """Accept a connection, which the caller must close with `close_socket`."""
        with no_forks:
            sock, sockaddr = listening.accept()
            close_socket_on_fork(sock)
        return sock, sockaddr

    def close(self, *, leaves_file: bool = False) -> None:
        """Close the sockets, and remove the Unix socket's file unless `leaves_file` is set."""
        for sock in self.all:
            close_socket(sock)
        if self._unix_path and not leaves_file:
            with suppress(OSError):
                if _inode(self._unix_path) == self._unix_inode:  # otherwise a successor has replaced it
                    os.unlink(self._unix_path)


def close_socket(sock: socket.socket) -> None:
    """Close a socket and cancel its close-on-fork registration."""
    cancel_close_on_fork(sock)
    sock.close()


def _inode(path: str) -> tuple[int, int]:
    """Return the device and inode numbers of `path`."""
    stat_result = os.stat(path)
    return stat_result.st_dev, stat_result.st_ino
