"""Who asks, from which site, and what a browser may do with the answer. Pure.

The login is HTTP Basic (RFC 7617). A browser keeps it for one host and port, whereas it would send a cookie
to every port of the host, the one that serves uploaded HTML to S3 clients included. A browser also sends the
login with requests that other sites cause, so an upload must prove where it comes from.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Final

CHALLENGE: Final = {"WWW-Authenticate": 'Basic realm="blockstore", charset="UTF-8"'}

EVERY_ANSWER: Final = {
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",  # other sites embed no file as a picture or script
    "Referrer-Policy": "same-origin",  # under `no-referrer` our own form would send `Origin: null`
    "Cache-Control": "no-store",
}

PAGE_POLICY: Final = (
    "default-src 'none'; style-src 'self'; img-src 'self' data:; media-src 'self'; form-action 'self'; "
    "base-uri 'none'; frame-ancestors 'none'"
)
"""A page runs no script, loads nothing from elsewhere, and stands in no other site's frame."""

FILE_POLICY: Final = (
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
)
"""A file that is opened belongs to no site, runs no script, sends no form and loads nothing."""


def login_of(headers: Mapping[str, str]) -> tuple[str, str] | None:
    """Returns the name and the secret that the browser sent; None if it sent none that can be read."""
    scheme, _, encoded = headers.get("authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, colon, secret = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        return None
    return (name.strip(), secret.strip()) if colon else None  # people paste them with blanks


def is_from_here(headers: Mapping[str, str]) -> bool:
    """Tells whether one of these pages caused the request. Another port of this host is another site.

    Browsers send `Sec-Fetch-Site` over TLS and to loopback, and `Origin` with every form; no page can set
    either. A request with neither is refused."""
    if (site := headers.get("sec-fetch-site")) is not None:
        return site == "same-origin"
    host = headers.get("origin", "").partition("://")[2]
    return bool(host) and host.lower() == headers.get("host", "").lower()
