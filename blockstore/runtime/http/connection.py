"""One HTTP client connection, whose requests are served sequentially.

While the connection waits for the client, `deadline` holds the deadline. The server enforces it, so a request
needs no timer. Data is received only on demand, so the reader of a body applies back-pressure to the client.
"""

from __future__ import annotations

import logging
import math
import socket
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import trio

from blockstore.errors import BlockStoreError
from blockstore.ids import KiB, MiB
from blockstore.runtime.http.headers import WITHOUT_BODY, encode_headers
from blockstore.runtime.http.messages import (
    CHUNKED,
    UNTIL_CLOSED,
    HttpDisconnect,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    text_response,
)
from blockstore.runtime.http.parsing import HttpParser, MalformedRequest
from blockstore.runtime.http.request_record import LoggedRequest, RequestRecorder, unparsed_record
from blockstore.runtime.net.sockets import linger

IDLE_SECONDS: Final = 75.0
"""The idle timeout between requests. Load balancers time out after 60 s and should close first."""
HEADER_SECONDS: Final = 10.0
"""The time allowed for the request line and headers, from their first byte."""
STALL_SECONDS: Final = 30.0
"""The longest allowed pause in a body."""
READER_BYTES_PER_SECOND_MIN: Final = 10_000
INTERIM_SECONDS: Final = 20.0
"""The interval of further `100 Continue` responses while a received body is being stored.

botocore repeats an upload after 60 s of silence. Other clients get none, because Go's accepts only five.
"""
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
DRAIN_BYTES_MAX: Final = 1 * MiB
"""Up to this much of an unread request body is discarded to keep the connection alive."""
JOINED_BYTES_MAX: Final = 128 * KiB
"""Up to this size, copying the body after the headers is cheaper than a second system call."""
FORWARDED_CHARS_MAX: Final = 256

log = logging.getLogger("blockstore.http")


class HttpConnection:
    def __init__(
        self,
        sock: socket.socket,
        buffer: memoryview,
        parser: HttpParser,
        *,
        keep_alive: bool,
        client: str,
        recorder: RequestRecorder | None,
    ) -> None:
        """Wrap a socket. Connections may share `buffer`, because it is consumed before any `await`."""
        self.deadline = self.interim_at = math.inf
        self.is_idle = False
        self.is_closing = False
        """If set, the connection closes after the current request."""
        self._socket, self._buffer = sock, buffer
        self._is_secure = isinstance(sock, ssl.SSLSocket)
        self._parser = parser
        self._keep_alive = keep_alive
        self._is_read = True
        self._request_headers: Mapping[str, str] = {}
        self._awaits_continue = False
        self._client, self._recorder = client, recorder
        self._record = LoggedRequest()  # of the current request

    async def serve_requests(self, respond: HttpHandler) -> None:
        """Serve requests until either side ends the connection."""
        with suppress(HttpDisconnect):
            while not self.is_closing:
                request = await self._next_request()
                if isinstance(request, MalformedRequest):
                    await self._refuse_malformed(request)
                    break
                if not await self._serve_recorded(request, respond):
                    break
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)
                await linger(self._socket)

    async def _refuse_malformed(self, request: MalformedRequest) -> None:
        self._record = unparsed_record(self._client, request.status, "MalformedRequest")
        try:
            await self._send_response(text_response(request.status, request.reason), "GET", keep_alive=False)
        finally:
            if self._recorder is not None:
                self._recorder(self._record)

    async def _serve_recorded(self, request: HttpRequest, respond: HttpHandler) -> bool:
        """Serve one request, and record it exactly once, however it ends."""
        self._record = record = request.record
        if self._recorder is None:
            return await self._serve_request(request, respond)
        record.time, record.client, started = datetime.now(UTC), self._client, time.monotonic()
        if "x-forwarded-for" in request.headers:  # Proxies append, so only the end is trustworthy.
            record.forwarded_for = request.headers["x-forwarded-for"][-FORWARDED_CHARS_MAX:]
        try:
            return await self._serve_request(request, respond)
        except BaseException:
            record.aborted = True
            raise
        finally:
            record.duration_ms = int((time.monotonic() - started) * 1e6) / 1e3
            self._recorder(record)

    async def _serve_request(self, request: HttpRequest, respond: HttpHandler) -> bool:
        """Serve one request. Return True if the connection can be reused."""
        self._is_read, self._request_headers = False, request.headers
        self._awaits_continue = request.headers.get("expect", "").lower() == "100-continue"
        request.read, request.is_secure = self._read, self._is_secure
        try:
            response = await respond(request)
        except HttpDisconnect:
            raise
        except Exception:
            log.exception("request_failed method=%s path=%r", request.method, request.path)
            response = text_response(500, "Internal error. See the gateway's log for details.")
        request.record.status = response.status  # The request has taken effect, even if the client is gone.
        is_drained = response.length != UNTIL_CLOSED and await self._drain()
        keep_alive = is_drained and self._keep_alive and request.keep_alive and not self.is_closing
        await self._send_response(response, request.method, keep_alive=keep_alive)
        return keep_alive

    # --- receiving

    async def _next_request(self) -> HttpRequest | MalformedRequest:
        """Receive the next request's headers within the idle and header timeouts."""
        parser = self._parser
        if parser.events:
            await trio.lowlevel.checkpoint()  # a pipelining client must not starve the others
        elif parser.is_between_requests:
            self.is_idle = True
            await self._receive(trio.current_time() + IDLE_SECONDS)
            self.is_idle = False
        if not parser.events:
            until = trio.current_time() + HEADER_SECONDS
            try:
                while not parser.events:
                    await self._receive(until)
            except BaseException:
                if self._recorder is not None and not parser.is_between_requests:
                    self._recorder(unparsed_record(self._client, None, "IncompleteRequest"))
                raise
        event = parser.events.popleft()
        assert not isinstance(event, bytes), "the former body was read to its end"
        return event

    async def _read(self) -> bytes:
        """Return the next piece of the request body, or b"" at its end."""
        if self._is_read:
            return b""
        events = self._parser.events
        if self._awaits_continue:
            self._awaits_continue = False
            await self._send(_CONTINUE, len(_CONTINUE))
            agent = self._request_headers.get("user-agent", "").lower()
            if "botocore/" in agent or agent.startswith("aws-cli/"):
                self.interim_at = trio.current_time() + INTERIM_SECONDS
        while not events:
            await self._receive(trio.current_time() + STALL_SECONDS)
        event = events.popleft()
        if not isinstance(event, bytes):
            if self._record.status is None:
                self._record.status, self._record.error = 400, "MalformedRequest"
            await self._send_response(
                text_response(400, "The chunked encoding of the request body is malformed."),
                "",
                keep_alive=False,
            )
            raise HttpDisconnect
        self._is_read = not event
        self._record.bytes_in += len(event)
        return event

    async def _drain(self) -> bool:
        """Discard the rest of the body, up to `DRAIN_BYTES_MAX`. Return True if its end was reached."""
        if self._awaits_continue:
            return False  # without `100 Continue`, the client may or may not send the body
        n_bytes = 0
        while not self._is_read and n_bytes <= DRAIN_BYTES_MAX:
            n_bytes += len(await self._read())
        return self._is_read

    async def _receive(self, until: float) -> None:
        """Receive available bytes and feed them to the parser, with `until` as the deadline."""
        sock = self._socket
        self.deadline = until
        if not (isinstance(sock, ssl.SSLSocket) and sock.pending()):
            await trio.lowlevel.wait_readable(sock)
        while True:
            try:
                n_bytes = sock.recv_into(self._buffer)
                break
            except BlockingIOError, ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(sock)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(sock)
            except OSError:
                raise HttpDisconnect from None
        if not n_bytes:
            raise HttpDisconnect
        if self._is_secure:
            n_bytes = self._receive_records(n_bytes)
        self.deadline = math.inf
        self._parser.feed(self._buffer[:n_bytes])

    def _receive_records(self, n_bytes: int) -> int:
        """Read more TLS records (16 KiB per call) and return the new total.

        An error recurs on the next call.
        """
        with suppress(OSError):
            while n_bytes < len(self._buffer) and (n_more := self._socket.recv_into(self._buffer[n_bytes:])):
                n_bytes += n_more
        return n_bytes

    # --- sending

    def send_interim(self, now: float) -> None:
        """Tell a client that awaits its response that the request is still in progress."""
        if self.deadline == math.inf:  # Otherwise, the server is waiting for the client.
            self.interim_at = now + INTERIM_SECONDS
            with suppress(OSError):
                if self._socket.send(_CONTINUE) == len(_CONTINUE):
                    return
            self.deadline = -math.inf

    async def _send_response(self, response: HttpResponse, method: str, *, keep_alive: bool) -> None:
        """Send the response headers, and the body if the method and status allow one."""
        self.interim_at = math.inf
        head, body = encode_headers(response, time.time(), keep_alive=keep_alive), response.body
        has_body = method != "HEAD" and response.status not in WITHOUT_BODY
        if not isinstance(body, bytes):
            try:
                await self._send(head, len(head))
                if has_body and response.length == UNTIL_CLOSED:
                    await self._send_until_closed(body)
                elif has_body and response.length == CHUNKED:
                    await self._send_chunks(body)
                elif has_body:
                    await self._send_pieces(body, response.length)
            finally:
                if close := getattr(body, "aclose", None):
                    await close()
        elif not has_body:
            await self._send(head, len(head))
        elif len(body) <= JOINED_BYTES_MAX:
            await self._send(head + body, len(head))
        else:
            await self._send(head, len(head))
            await self._send(body)

    async def _send_pieces(self, pieces: AsyncIterator[bytes], n_left: int) -> None:
        """Stream a response body, and disconnect if it ends before `n_left` bytes."""
        try:
            async for piece in pieces:
                n_left -= len(piece)
                assert n_left >= 0, "the body is longer than its head said"
                await self._send(piece)
        except BlockStoreError as error:
            log.warning("download_aborted bytes_left=%d why=%r", n_left, str(error))
        if n_left:
            raise HttpDisconnect

    async def _send_chunks(self, pieces: AsyncIterator[bytes]) -> None:
        """Stream a response body of unknown length, and disconnect without the last chunk if it fails."""
        separator = b""
        try:
            async for piece in pieces:
                if piece:
                    head, separator = b"%s%x\r\n" % (separator, len(piece)), b"\r\n"
                    await self._send(head + piece, len(head))
        except BlockStoreError as error:
            log.warning("download_aborted why=%r", str(error))
            raise HttpDisconnect from None
        end = separator + b"0\r\n\r\n"
        await self._send(end, len(end))

    async def _send_until_closed(self, pieces: AsyncIterator[bytes]) -> None:
        """Stream a response body until it ends, the client disconnects or the server stops."""
        async for piece in pieces:
            await self._send(piece)
            if self.is_closing or self._has_client_left():
                return

    def _has_client_left(self) -> bool:
        """Discard what the client has sent, and return True at the end of its stream."""
        try:
            return not self._socket.recv_into(self._buffer)
        except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return False
        except OSError:
            return True

    async def _send(self, data: bytes, head_bytes: int = 0) -> None:
        """Send all of `data`, with a stall deadline if the socket blocks. The body follows `head_bytes`."""
        sock, rest, record = self._socket, memoryview(data), self._record
        earlier_bytes, body_bytes = record.bytes_out, len(data) - head_bytes
        while rest:
            try:
                rest = rest[sock.send(rest) :]
                if len(rest) < body_bytes:
                    record.bytes_out = earlier_bytes + body_bytes - len(rest)
                continue
            except BlockingIOError, ssl.SSLWantWriteError:
                wait = trio.lowlevel.wait_writable
            except ssl.SSLWantReadError:
                wait = trio.lowlevel.wait_readable
            except OSError:
                raise HttpDisconnect from None
            if self.deadline == math.inf:
                # The socket becomes writable only after the client has read much of the kernel's buffer.
                n_unread = len(rest) + sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
                self.deadline = trio.current_time() + STALL_SECONDS + n_unread / READER_BYTES_PER_SECOND_MIN
            await wait(sock)
        self.deadline = math.inf
