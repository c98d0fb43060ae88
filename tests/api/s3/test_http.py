"""The HTTP server and upload buffering in isolation, with real sockets and a mock clock."""

from __future__ import annotations

import socket
from contextlib import asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from blockstore.chunk.writer_driver import BYTES_IN_FLIGHT_MAX
from blockstore.errors import Unavailable
from blockstore.gateway.objects import upload_buffer
from blockstore.gateway.objects.upload_buffer import (
    PIECE_BYTES_MAX,
    PIECE_BYTES_MIN,
    SHARED_BYTES_MAX,
    UploadBudget,
    WriteWindow,
)
from blockstore.ids import KiB, MiB
from blockstore.runtime.http import connection, server
from blockstore.runtime.http.messages import HttpResponse
from blockstore.runtime.http.parsing import HttpParser
from blockstore.runtime.http.server import serve_http
from tests.support.s3 import harness
from tests.support.waiting import async_wait_until

GET = b"GET / HTTP/1.1\r\n\r\n"
LARGE_BYTES = 16 * MiB  # more than the socket buffers hold
OFFER = b"PUT / HTTP/1.1\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n"


async def respond(request):
    if request.path == b"/refuse":
        return HttpResponse(403)
    if request.path == b"/mistake":
        raise RuntimeError("ours")
    if request.path == b"/large":
        return HttpResponse(200, {}, large_body(), LARGE_BYTES)
    if request.path == b"/cut":
        return HttpResponse(200, {}, failing_body(), 2)
    body = b""
    while piece := await request.read():
        body += piece
    return HttpResponse(200, {"Seen": ",".join(request.headers)}, b"<%s>" % body)


async def large_body():
    for _ in range(LARGE_BYTES // (64 * KiB)):
        yield bytes(64 * KiB)


async def failing_body():
    yield b"1"
    raise Unavailable("gone")


@asynccontextmanager
async def connected():
    listening = socket.create_server(("127.0.0.1", 0))
    async with serve_http(listening, respond), await trio.open_tcp_stream(*listening.getsockname()) as stream:
        yield stream


async def read_until(stream, end=None):
    """Read until the data ends with `end` or the peer closes the connection."""
    data = b""
    while not (end and data.endswith(end)) and (piece := await stream.receive_some()):
        data += piece
    return data


async def test_pipelined_requests():
    async with connected() as stream:
        await stream.send_all(
            b"PUT /refuse HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc"
            b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\nLate: 1\r\n\r\n"
            b"HEAD / HTTP/1.1\r\nConnection: close\r\n\r\n"
        )
        refusal, put, head = (await read_until(stream)).split(b"HTTP/1.1 ")[1:]
    assert refusal.startswith(b"403")
    assert put.endswith(b"<x>")
    assert b"Seen: transfer-encoding\r\n" in put  # Trailers are not treated as headers.
    assert head.endswith(b"Content-Length: 2\r\nConnection: close\r\n\r\n")


async def test_100_continue_is_sent_only_if_body_is_read():
    head = b"PUT %s HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n"
    async with connected() as stream:
        await stream.send_all(head % b"/")
        assert await read_until(stream, b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        await stream.send_all(b"x")
        assert (await read_until(stream, b"<x>")).startswith(b"HTTP/1.1 200")
        await stream.send_all(head % b"/refuse")
        assert (await read_until(stream)).startswith(b"HTTP/1.1 403")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01 hello", 400),
        (b"PUT / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n", 400),
        (OFFER + b"Transfer-Encoding: chunked\r\n\r\nxyz\r\n", 400),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 33 * KiB, 431),
        (b"GET /" + b"a" * 33 * KiB + b" HTTP/1.1\r\n\r\n", 431),
        (b"GET /mistake HTTP/1.0\r\n\r\n", 500),
        (b"PUT / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", 501),
    ],
    ids=range(8),
)
async def test_malformed_request_gets_one_error_response(sent, status):
    async with connected() as stream:
        await stream.send_all(sent)
        response = await read_until(stream)
    assert response.startswith(b"HTTP/1.1 %d" % status)
    assert response.count(b"\r\nDate: ") == 1


async def test_upgrade_header_is_ignored():
    async with connected() as stream:
        for sent in (b"GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n", GET):
            await stream.send_all(sent)
            assert (await read_until(stream, b"<>")).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(("step", "n_requests"), [(1, 2), (7, 2), (1_000_000, 1_500)])
@pytest.mark.parametrize(
    "framing", [b"Content-Length: 18\r\n\r\n%s", b"Transfer-Encoding: chunked\r\n\r\n12\r\n%s\r\n0\r\n\r\n"]
)
def test_body_after_an_upgrade_offer_is_intact(framing, step, n_requests):
    parser, sent = HttpParser(), (OFFER + framing % GET) * n_requests
    for at in range(0, len(sent), step):
        parser.feed(memoryview(sent[at : at + step]))
    seen = [(event or b"|") if isinstance(event, bytes) else event.method.encode() for event in parser.events]
    assert b"".join(seen) == b"PUT%s|" % GET * n_requests


async def test_failed_response_body_closes_connection():
    async with connected() as stream:
        await stream.send_all(b"GET /cut HTTP/1.1\r\n\r\n" + GET)
        assert (await read_until(stream)).endswith(b"Content-Length: 2\r\nConnection: keep-alive\r\n\r\n1")


@pytest.mark.parametrize(
    ("sent", "seconds"), [(b"", 75), (b"GET / HT", 10), (b"PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\n1", 30)]
)
async def test_idle_client_is_disconnected(sent, seconds, mock_clock):
    async with connected() as stream:
        await stream.send_all(GET + sent)
        await read_until(stream, b"<>")
        mock_clock.autojump_threshold = 0
        with trio.move_on_after(seconds - 1):
            await read_until(stream)
            pytest.fail("it was let go too early")
        mock_clock.autojump_threshold = 600
        mock_clock.jump(3)
        assert await read_until(stream) == b""


@pytest.mark.parametrize(("bytes_per_second", "is_complete"), [(10_000, True), (20_000, True), (100, False)])
async def test_download_must_sustain_the_minimum_rate(bytes_per_second, is_complete, mock_clock):
    n_bytes = 0
    async with connected() as stream:
        await stream.send_all(b"GET /large HTTP/1.1\r\nConnection: close\r\n\r\n")
        while piece := await stream.receive_some(64 * KiB):
            n_bytes += piece.count(0)
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(len(piece) / bytes_per_second)
    assert (n_bytes == LARGE_BYTES) == is_complete


async def test_shutdown_finishes_active_request_and_closes_idle(nursery):
    listening = socket.create_server(("127.0.0.1", 0))
    address, stop, stopped = listening.getsockname(), trio.Event(), trio.Event()

    async def serve():
        async with serve_http(listening, respond):
            await stop.wait()
        stopped.set()

    nursery.start_soon(serve)
    async with await trio.open_tcp_stream(*address) as idle, await trio.open_tcp_stream(*address) as busy:
        await idle.send_all(GET)
        await read_until(idle, b"<>")
        await busy.send_all(b"PUT / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        await read_until(busy, b"\r\n\r\n")
        stop.set()
        assert await read_until(idle) == b""
        await busy.send_all(b"x")
        assert (await read_until(busy)).endswith(b"Connection: close\r\n\r\n<x>")
    await stopped.wait()


async def test_slow_uploads_use_bounded_memory_without_blocking(nursery, monkeypatch):
    monkeypatch.setattr(upload_buffer, "THREAD_BYTES_MIN", PIECE_BYTES_MAX)
    intake, window, held, block = UploadBudget(), WriteWindow(), [0] * 40, bytes(128 * KiB)

    async def stall(number):
        n_sent = 0

        async def read():
            nonlocal n_sent
            if n_sent == PIECE_BYTES_MAX - len(block):
                await trio.sleep_forever()
            n_sent += len(block)
            held[number] += len(block)
            return block

        async with intake.gather(read, window) as pieces:
            while True:
                n_written = len(await pieces.next())
                held[number] -= n_written

    async def quick():
        return block

    for number in range(len(held)):
        nursery.start_soon(stall, number)
    await trio.testing.wait_all_tasks_blocked()
    assert SHARED_BYTES_MAX <= sum(held) <= SHARED_BYTES_MAX + len(held) * PIECE_BYTES_MIN
    async with intake.gather(quick, window) as pieces:
        assert len(await pieces.next()) >= PIECE_BYTES_MIN
    nursery.cancel_scope.cancel()
    with trio.CancelScope(shield=True):
        await trio.testing.wait_all_tasks_blocked()
    assert intake.n_shared_left == SHARED_BYTES_MAX


async def test_uploads_queue_fairly_when_store_is_slow(nursery, monkeypatch):
    monkeypatch.setattr(upload_buffer, "THREAD_BYTES_MIN", PIECE_BYTES_MAX)
    intake, window, block = UploadBudget(), WriteWindow(), bytes(PIECE_BYTES_MAX)
    n_concurrent, admitted, disk, scopes = BYTES_IN_FLIGHT_MAX // len(block), [], trio.Semaphore(0), []

    async def endless():
        return block

    async def upload(number):
        with trio.CancelScope() as scope:
            scopes.append(scope)
            async with intake.gather(endless, window) as pieces:
                while await pieces.next():
                    admitted.append(number)
                    await disk.acquire()

    n_uploads = n_concurrent + 3
    for number in range(n_uploads):
        nursery.start_soon(upload, number)
        await trio.testing.wait_all_tasks_blocked()
    assert admitted == list(range(n_concurrent))
    for _ in range(n_uploads):  # An upload that has just written rejoins the back of the queue.
        disk.release()
        await trio.testing.wait_all_tasks_blocked()
    assert admitted == [*range(n_uploads), *range(n_concurrent)]

    scopes[n_concurrent].cancel()  # The head of the queue.
    scopes[0].cancel()  # An upload that is being written.
    await trio.testing.wait_all_tasks_blocked()
    assert admitted[-2:] == [n_concurrent - 1, n_concurrent + 1]


async def test_boto3_gets_interim_responses_while_its_upload_is_stored(monkeypatch):
    monkeypatch.setattr(connection, "INTERIM_SECONDS", 0.0)
    monkeypatch.setattr(server, "TIMEOUT_CHECK_SECONDS", 0.01)
    sent, send = [], connection.HttpConnection.send_interim
    monkeypatch.setattr(connection.HttpConnection, "send_interim", lambda *args: sent.append(send(*args)))

    async def store_slowly(request):
        await respond(request)
        sent.clear()
        await async_wait_until(lambda: len(sent) > 7)
        return HttpResponse(200, {"ETag": '"stored"'})

    listening = socket.create_server(("127.0.0.1", 0))
    async with serve_http(listening, store_slowly):
        with closing(harness.client(listening.getsockname()[1], SimpleNamespace(name="a", secret="b"))) as s3:
            for _ in range(2):
                put = partial(s3.put_object, Bucket="bucket", Key="key", Body=b"data")
                assert (await trio.to_thread.run_sync(put))["ETag"] == '"stored"'
