"""HTTP request and response types for handlers.

Header values are decoded as latin-1. Embedded stores import this module but serve no HTTP, so it must not
import the parser or the server.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from blockstore.runtime.http.request_record import LoggedRequest

Read = Callable[[], Awaitable[bytes]]
"""A function that returns the next available bytes of a stream, or b"" at its end."""

UNTIL_CLOSED = -1
"""The length of a body that ends with its connection.

Such a body yields regularly, if only b"", so that the connection notices when either side is closing.
"""

CHUNKED = -2
"""The length of a body that is sent in chunks, so that the client can tell its end from a failure."""


class HttpDisconnect(Exception):
    """The client disconnected or violated the protocol, so no response can be sent."""


class HttpRequest:
    """An HTTP request. `path` and `query` are still percent-encoded, and header names are in lower case."""

    __slots__ = ("headers", "is_secure", "keep_alive", "method", "path", "query", "read", "record")

    read: Read
    """Returns the next bytes of the body, or raises `HttpDisconnect`.

    The first call sends `100 Continue` if expected.
    """

    def __init__(
        self, method: str, path: bytes, query: str, headers: dict[str, str], keep_alive: bool
    ) -> None:
        self.method, self.path, self.query, self.headers = method, path, query, headers
        self.keep_alive = keep_alive
        self.is_secure = False
        self.record = LoggedRequest(method=method)
        """The handler adds what the access log should say about the request."""


class HttpResponse:
    """An HTTP response.

    A streamed `body` must yield exactly `length` bytes, and an error in it closes the connection. The
    response to HEAD has a `length` but no body.
    """

    __slots__ = ("body", "headers", "length", "status")

    def __init__(
        self,
        status: int = 200,
        headers: dict[str, str] | None = None,
        body: bytes | AsyncIterator[bytes] = b"",
        length: int | None = None,
    ) -> None:
        if length is None:
            assert isinstance(body, bytes), "pieces need a length"
            length = len(body)
        self.status, self.body, self.length = status, body, length
        self.headers = {} if headers is None else headers


HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]


def is_navigation(request: HttpRequest) -> bool:
    """Return True if a browser will show the response as a page. Some libraries also accept `text/html`."""
    return "application/xhtml+xml" in request.headers.get("accept", "")


def text_response(status: int, line: str) -> HttpResponse:
    """Return a response whose body is one line of plain text."""
    return HttpResponse(status, {"Content-Type": "text/plain; charset=utf-8"}, f"{line}\n".encode())
