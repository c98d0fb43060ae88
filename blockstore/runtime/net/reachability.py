"""Reachability check for a node's advertised address.

The node serves a token at the address, and sends the same token over another channel. The checker connects
and compares the two.

Clients also connect if the address belonged to a dead node. They are disconnected without the token, which
they would take for a cluster without TLS instead of trying their next seed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from blockstore.errors import AddressInUse, BlockStoreError, InvalidRequest
from blockstore.runtime.loop.owned_nursery import OwnedNursery
from blockstore.runtime.net.sockets import connect_tcp, listen_tcp

TOKEN_BYTES = 16
SECONDS_MAX = 3.0
REQUEST = b"?"
"""What a checker sends. No other protocol on a node's ports starts with this byte."""


@asynccontextmanager
async def serve_token(host: str, ports: Sequence[int], token: bytes) -> AsyncGenerator[None]:
    """Serve `token` to every checker on the ports until the block exits.

    Raises AddressInUse if a port is taken, and InvalidRequest if listening fails for another reason.
    """

    async def serve(stream: trio.SocketStream) -> None:
        with trio.move_on_after(SECONDS_MAX):
            try:
                if await stream.receive_some(1) != REQUEST:
                    return
                await stream.send_all(token)
                await stream.send_eof()
                await stream.receive_some(1)
            except trio.BrokenResourceError:
                pass  # the peer disconnected

    listeners = list[trio.SocketListener]()
    try:
        for port in ports:
            try:
                sock = await listen_tcp(host, port)
            except AddressInUse:
                raise
            except OSError as error:
                raise InvalidRequest(f"Cannot listen on {host}:{port}: {error.strerror}.") from error
            listeners.append(trio.SocketListener(trio.socket.from_stdlib_socket(sock)))
        tasks = OwnedNursery()
        await tasks.open()
        try:
            tasks.start_soon(partial(trio.serve_listeners, serve, listeners))
            yield
        finally:
            await tasks.close()
    finally:
        for listener in listeners:
            listener.socket.close()


async def probe_address(host: str, port: int, token: bytes) -> str:
    """Return "" if the address serves `token`, and otherwise the reason why the check failed."""
    received = b""
    with trio.move_on_after(SECONDS_MAX):
        try:
            async with trio.SocketStream(
                trio.socket.from_stdlib_socket(await connect_tcp(host, port))
            ) as stream:
                await stream.send_all(REQUEST)
                while len(received) < len(token) and (part := await stream.receive_some(len(token))):
                    received += part
        except OSError as error:
            return (error.strerror or str(error)).lower()
        except trio.BrokenResourceError:
            return "the connection was lost"
        return "" if received == token else "a different process is listening there"
    return "the connection timed out"


async def can_connect(host: str, port: int, timeout_seconds: float) -> bool:
    """Return True if the port accepts a new TCP connection in time."""
    with trio.move_on_after(timeout_seconds), suppress(OSError, BlockStoreError):
        (await connect_tcp(host, port)).close()
        return True
    return False
