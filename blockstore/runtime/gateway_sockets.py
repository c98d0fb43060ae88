"""Listening sockets for gateways: binding and accepting connections."""

from __future__ import annotations

import errno
import ipaddress
import logging
import socket
from typing import Final

import trio

from blockstore.errors import AddressInUse, InvalidRequest

BACKLOG: Final = 1_024
PAUSE_SECONDS: Final = 0.5
"""The pause after `accept` fails for lack of descriptors or memory."""

log = logging.getLogger("blockstore.net")


def listen_at(host: str, port: int) -> socket.socket:
    """Return a TCP socket that listens on the address.

    This function needs no event loop, so worker processes can be forked afterwards and share the socket.

    Raises:
        AddressInUse: Another socket listens on the address.
        InvalidRequest: This machine cannot listen on the address.
    """
    try:
        family, _, _, _, sockaddr = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        return socket.create_server(sockaddr, family=family, backlog=BACKLOG)
    except (OSError, UnicodeError) as error:
        if getattr(error, "errno", 0) == errno.EADDRINUSE:
            raise AddressInUse(format_host_port(host, port)) from None
        reason = str(getattr(error, "strerror", error)).partition(" (while")[0]
        raise InvalidRequest(f"Cannot listen on {format_host_port(host, port)}: {reason}.") from None


def is_on_loopback(listening: socket.socket) -> bool:
    """Return True if only this machine can reach the socket."""
    return ipaddress.ip_address(listening.getsockname()[0]).is_loopback


def format_host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def accept(listening: socket.socket) -> socket.socket:
    """Accept the next connection and make it non-blocking. Other processes may share the listening socket."""
    return (await accept_with_host(listening))[0]


async def accept_with_host(listening: socket.socket) -> tuple[socket.socket, str]:
    """Like `accept`, but also return the client's IP address, which `getpeername` loses after a reset."""
    while True:
        await trio.lowlevel.wait_readable(listening)
        try:
            sock, address = listening.accept()
        except BlockingIOError, ConnectionError:
            continue
        except OSError as error:
            log.warning("accept_failed why=%r", str(error))
            await trio.sleep(PAUSE_SECONDS)
            continue
        sock.setblocking(False)
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        return sock, "" if sock.family == socket.AF_UNIX else address[0]
