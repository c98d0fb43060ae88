from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
import trio

from blockstore.config import HTTP_CONNECTIONS_MAX, HTTP_HEADER_BYTES_MAX
from blockstore.daemon import network_backend
from blockstore.daemon.network_backend import listen_http
from blockstore.errors import AddressInUse, InvalidRequest
from blockstore.runtime.http.messages import HttpRequest, HttpResponse


async def echo(request: HttpRequest) -> HttpResponse:
    if request.path == b"/bad":
        raise ValueError("no answer to that")
    return HttpResponse(body=request.path)


@asynccontextmanager
async def listening() -> AsyncGenerator[int]:
    async with listen_http("127.0.0.1", 0, echo) as address:
        host, _, port = address.partition(":")
        assert host == "127.0.0.1"
        yield int(port)


async def ask(port: int, *parts: bytes) -> bytes:
    """Send the parts and return everything received until the connection closes."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        answer = b""
        try:
            for part in parts:
                await stream.send_all(part)
            async for piece in stream:
                answer += piece
        except trio.BrokenResourceError:
            pass  # the server closed with unread data
        return answer


async def test_a_request_in_pieces_is_answered_once() -> None:
    async with listening() as port:
        assert (await ask(port, b"GET / HT", b"TP/1.1\r", b"\nHost: x\r\n", b"\r\n")).endswith(b"\r\n\r\n/")


async def test_used_port_raises_address_in_use() -> None:
    async with listening() as port:
        with pytest.raises(AddressInUse, match=str(port)):
            async with listen_http("127.0.0.1", port, echo):
                pass


async def test_unassigned_address_is_rejected() -> None:
    unassigned_address = "192.0.2.1"  # RFC 5737
    with pytest.raises(InvalidRequest, match=r"192\."):
        async with listen_http(unassigned_address, 7442, echo):
            pass


@pytest.mark.parametrize("end", [b"", b"\r\n\r\n"])
async def test_oversized_header_is_rejected(end: bytes) -> None:
    async with listening() as port:
        response = await ask(port, b"GET / HTTP/1.1\r\nCookie: " + b"x" * HTTP_HEADER_BYTES_MAX + end)
        assert response.startswith(b"HTTP/1.1 431 ")


async def test_idle_connections_time_out_and_free_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_backend, "HTTP_SECONDS_MAX", 0.2)
    async with listening() as port:
        silent = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(HTTP_CONNECTIONS_MAX)]
        assert await ask(port, b"GET / HTTP/1.1\r\n\r\n") == b""  # one too many
        for stream in silent:
            assert await stream.receive_some() == b""
            await stream.aclose()
        assert (await ask(port, b"GET / HTTP/1.1\r\n\r\n")).endswith(b"\r\n\r\n/")


async def test_handler_error_closes_only_its_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with listening() as port:
        assert await ask(port, b"GET /bad HTTP/1.1\r\n\r\n") == b""
        assert any(record.exc_info for record in caplog.records)
        assert (await ask(port, b"GET /good HTTP/1.1\r\n\r\n")).endswith(b"/good")


async def test_a_connection_serves_only_one_request() -> None:
    async with listening() as port:
        assert (await ask(port, 2 * b"GET / HTTP/1.1\r\n\r\n")).count(b"200 OK") == 1
