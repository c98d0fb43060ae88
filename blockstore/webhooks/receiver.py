"""The HTTP connection to a webhook's receiver.

It connects directly, follows no redirect and discards response bodies. Its errors contain nothing that the
receiver sent except the status code, and no part of the URL, because all writers can see them.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from functools import cache
from typing import Final

import httptools
import trio

from blockstore.codec.webhook import ReceiverAddress
from blockstore.ids import KiB

RESPONSE_SECONDS = 30.0
"""The time for connecting, posting an event and receiving the response's headers."""
BODY_SECONDS: Final = 1.0
RESPONSE_BYTES_MAX: Final = 256 * KiB
"""A slower or larger body is not read, which costs the connection."""

_BROKEN: Final = (OSError, trio.BrokenResourceError)
_NOT_HTTP: Final = (httptools.HttpParserError, httptools.HttpParserUpgrade)


class PostFailed(Exception):
    """The receiver has not accepted the event."""


class _Response:
    """The parser's callbacks for the response to one request, after any interim responses."""

    def __init__(self) -> None:
        self.status = 0
        self.is_complete = self.keeps_alive = False
        self._parser, self._n_bytes = httptools.HttpResponseParser(self), 0

    async def receive_more(self, stream: trio.abc.Stream) -> None:
        if not (data := await stream.receive_some()):
            raise ConnectionResetError(0, "closed by the receiver")
        self._n_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except _NOT_HTTP:
            raise PostFailed("The receiver's response is not valid HTTP.") from None
        if self._n_bytes > RESPONSE_BYTES_MAX:
            raise PostFailed("The receiver's response is too large.")

    def on_message_begin(self) -> None:
        self.keeps_alive = False  # A surplus response must not confirm the next event.

    def on_headers_complete(self) -> None:
        if not self.status and (status := self._parser.get_status_code()) >= 200:
            self.status = status

    def on_message_complete(self) -> None:
        if self.status and not self.is_complete:
            self.is_complete, self.keeps_alive = True, self._parser.should_keep_alive()


class Receiver:
    def __init__(self, address: ReceiverAddress) -> None:
        self._address = address
        self._stream: trio.abc.Stream | None = None
        authorization = f"Authorization: {address.authorization}\r\n" if address.authorization else ""
        self._header = (
            f"POST {address.path} HTTP/1.1\r\nHost: {address.authority}\r\nUser-Agent: blockstore\r\n"
            f"{authorization}Content-Type: application/json\r\nContent-Length: "
        ).encode()

    async def post(self, event: bytes) -> None:
        """Post an event, and raise PostFailed unless the status is 2xx."""
        request, response = b"%b%d\r\n\r\n%b" % (self._header, len(event), event), _Response()
        try:
            with trio.fail_after(RESPONSE_SECONDS):
                if self._stream is not None:
                    with suppress(*_BROKEN):  # The receiver may have closed the idle connection.
                        await _exchange(self._stream, request, response)
                if not response.status:
                    await self.aclose()
                    self._stream, response = await self._connect(), _Response()
                    await _exchange(self._stream, request, response)
            if self._stream is not None and not response.is_complete:
                with trio.move_on_after(BODY_SECONDS), suppress(PostFailed, *_BROKEN):
                    while not response.is_complete:
                        await response.receive_more(self._stream)
        except trio.TooSlowError:
            raise PostFailed(f"The receiver did not respond within {RESPONSE_SECONDS:g} s.") from None
        except _BROKEN as error:
            raise PostFailed(f"The connection to the receiver failed: {_describe(error)}.") from None
        finally:
            if not response.keeps_alive:
                await self.aclose()
        if not 200 <= response.status < 300:
            note = " Redirects are not followed." if 300 <= response.status < 400 else ""
            raise PostFailed(f"The receiver responded with status {response.status}.{note}")

    async def _connect(self) -> trio.abc.Stream:
        address = self._address
        stream = await trio.open_tcp_stream(address.host, address.port)
        if address.scheme == "http":
            return stream
        return trio.SSLStream(
            stream, _load_tls_context(), server_hostname=address.host, https_compatible=True
        )

    async def aclose(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            await trio.aclose_forcefully(stream)


async def _exchange(stream: trio.abc.Stream, request: bytes, response: _Response) -> None:
    await stream.send_all(request)
    try:
        while not response.status:
            await response.receive_more(stream)
    except PostFailed:
        response.keeps_alive = False
        if not response.status:  # Otherwise, only the body is at fault.
            raise
        response.is_complete = True


@cache
def _load_tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


def _describe(error: BaseException) -> str:
    """Return the root cause, without the addresses that the outer messages contain."""
    if isinstance(error, BaseExceptionGroup):
        return _describe(error.exceptions[0])
    if error.__cause__ is not None:
        return _describe(error.__cause__)
    if isinstance(error, ssl.SSLError):
        return f"TLS error {error.reason}"
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or type(error).__name__
