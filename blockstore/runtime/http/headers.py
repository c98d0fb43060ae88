"""Encoding of HTTP response headers.

`encode_headers` replaces control characters in header values, so no value can end its line.
"""

from __future__ import annotations

import re
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from blockstore.runtime.http.messages import CHUNKED, UNTIL_CLOSED, HttpResponse

WITHOUT_BODY: Final = (204, 304)

is_token = re.compile(r"[!#-'*+.0-9A-Z^-z|~-]+").fullmatch
"""Matches a valid header name (RFC 9110, 5.6.2)."""

_NOT_IN_VALUES = re.compile(r"[^\t\x20-\x7e\x80-\xff]")
_STATUS_LINES = {int(status): f"HTTP/1.1 {status:d} {status.phrase}" for status in HTTPStatus}


def encode_headers(response: HttpResponse, now: float, *, keep_alive: bool) -> bytes:
    """Encode the status line and headers of a response."""
    lines = [_STATUS_LINES[response.status], f"Date: {http_date(int(now))}"]
    for name, value in response.headers.items():
        if not (value.isascii() and value.isprintable()):
            value = _NOT_IN_VALUES.sub("?", value)
        if _is_header_name(name):
            lines.append(f"{name}: {value}")
    if response.length == CHUNKED:
        lines.append("Transfer-Encoding: chunked")
    elif response.status not in WITHOUT_BODY and response.length != UNTIL_CLOSED:
        lines.append(f"Content-Length: {response.length}")
    lines.append("Connection: keep-alive\r\n\r\n" if keep_alive else "Connection: close\r\n\r\n")
    return "\r\n".join(lines).encode("latin-1")


@lru_cache(256)
def _is_header_name(name: str) -> bool:
    return is_token(name) is not None


@lru_cache(1_024)
def http_date(seconds: int) -> str:
    """Format Unix seconds as an HTTP date."""
    return formatdate(seconds, usegmt=True)
