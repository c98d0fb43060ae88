"""Sending botocore's requests over reused connections, with timeouts that suit slow links.

A timeout limits a pause, not a transfer. An upload may sit in the buffers of sockets and proxies long after
it was sent, so the wait for its response grows with its size and shrinks with the measured throughput. TCP
keepalive detects a dead connection sooner.
"""

from __future__ import annotations

import http.client
import ipaddress
import os
import socket
import ssl
import threading
import urllib.request
from contextlib import suppress
from email.errors import MissingHeaderBodySeparatorDefect
from typing import Any, Final
from urllib.parse import urlsplit

from botocore.awsrequest import AWSHTTPConnection, AWSHTTPConnectionPool
from botocore.exceptions import BotoCoreError
from botocore.httpsession import URLLib3Session

from blockstore.errors import InvalidRequest
from blockstore.ids import KiB, MiB
from blockstore.runtime.machine.monotonic import monotonic
from blockstore.s3_client.responses import ERROR_BYTES_MAX, S3ErrorResponse
from blockstore.s3_client.settings import S3Settings

CONNECT_SECONDS = 10

REQUEST_SECONDS = 120
"""The longest pause in a response, or before the response to a small request."""

SMALL_BYTES_MAX: Final = 8 * KiB
"""A request of this size fits into a socket's buffer, so sending it never waits."""

INITIAL_BYTES_PER_SECOND: Final = 8 * KiB
"""The throughput of uploads that is assumed until it has been measured."""

SLOWDOWN_MARGIN: Final = 4
"""Timeouts allow for throughput to drop by this factor."""

SAMPLE_BYTES_MIN: Final = MiB // 4
"""Smaller uploads are not used to measure throughput."""

CONNECTIONS_MAX: Final = 32
"""The number of idle connections that each pool keeps."""

_KEEPALIVE: Final = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 4}
"""Each system has some of these options."""


class S3Transport:
    """The thread-safe connection pools of one endpoint."""

    def __init__(self, settings: S3Settings, ca_bundle: str) -> None:
        self._settings, self._ca_bundle = settings, ca_bundle
        self._seconds_per_byte = 1 / INITIAL_BYTES_PER_SECOND
        self._lock = threading.Lock()
        self._pools: dict[tuple[int, int], _ConnectionPool] = {}

    def send(self, request: Any) -> Any:
        """Send a signed request, and return the response."""
        n_bytes, started = int(request.headers.get("Content-Length", 0)), monotonic()
        request.stream_output = True  # The caller reads the body.
        try:
            response = self._find_pool(request.url, n_bytes).send(request)
        except BotoCoreError:
            if monotonic() - started >= REQUEST_SECONDS:
                self._seconds_per_byte = 1 / INITIAL_BYTES_PER_SECOND
            raise
        response.raw.enforce_content_length = True
        _check_headers(response)
        if n_bytes >= SAMPLE_BYTES_MIN and response.status_code == 200:
            self._seconds_per_byte = SLOWDOWN_MARGIN * (monotonic() - started) / n_bytes
        return response

    def _find_pool(self, url: str, n_bytes: int) -> _ConnectionPool:
        """Return the pool with the timeouts for a request. There are few, as each has its own connections."""
        timeouts = CONNECT_SECONDS, REQUEST_SECONDS
        if n_bytes > SMALL_BYTES_MAX:
            seconds = REQUEST_SECONDS
            while seconds < REQUEST_SECONDS + n_bytes * self._seconds_per_byte:
                seconds *= 2
            timeouts = seconds, seconds  # urllib3 also applies the first one to sending.
        with self._lock:
            if timeouts not in self._pools:
                self._pools[timeouts] = _ConnectionPool(self._settings, self._ca_bundle, url, timeouts)
            return self._pools[timeouts]


class _PlainResponse(http.client.HTTPResponse):
    """Accepts a reset as the end of an error body that has no length, and truncates a long one.

    A server with TLS resets the connection after it has refused a request without TLS.
    """

    _n_read = 0

    def read(self, amt: int | None = None) -> bytes:
        if self.status < 300 or self.chunked or self.length is not None:
            return super().read(amt)
        data = b""
        with suppress(ConnectionResetError):  # `read` would discard the bytes that precede the reset.
            data = self.read1(min(amt or ERROR_BYTES_MAX, ERROR_BYTES_MAX - self._n_read))
        self._n_read += len(data)
        if not data:
            self.close()
        return data


class _PlainConnection(AWSHTTPConnection):  # type: ignore[misc]
    response_class = _PlainResponse


class _PlainPool(AWSHTTPConnectionPool):  # type: ignore[misc]
    ConnectionCls = _PlainConnection


class _ConnectionPool(URLLib3Session):  # type: ignore[misc]
    """Also trusts the system's certificate authorities, which botocore alone ignores."""

    def __init__(self, settings: S3Settings, ca_bundle: str, url: str, timeouts: tuple[int, int]) -> None:
        self._ca_bundle, self._ca_text = ca_bundle, settings.variables.get("AWS_PROXY_CA_CERTIFICATE")
        self._is_plain = url.startswith("http://")
        options = [(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1), (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)]
        options += [
            (socket.IPPROTO_TCP, getattr(socket, name), value)
            for name, value in _KEEPALIVE.items()
            if hasattr(socket, name)
        ]
        super().__init__(
            verify=settings.verifies_certificates,
            proxies=_choose_proxies(settings, url),
            timeout=timeouts,
            max_pool_connections=CONNECTIONS_MAX,
            socket_options=options,
        )
        self._pool_classes_by_scheme["http"] = _PlainPool

    def _get_ssl_context(self) -> ssl.SSLContext:
        context: ssl.SSLContext = super()._get_ssl_context()
        if self._is_plain:
            return context
        context.load_default_certs()
        # A schedule may have saved the path of a file that this node lacks. That matters only if the
        # server's certificate is then refused, and that error names the file.
        with suppress(OSError):
            if self._ca_bundle:
                context.load_verify_locations(os.path.expanduser(self._ca_bundle))
        with suppress(OSError):
            if self._ca_text:
                context.load_verify_locations(cadata=self._ca_text)
        return context


def _check_headers(response: Any) -> None:
    """Refuse a response with an invalid header name, because Python drops that header and all later ones."""
    message = getattr(getattr(response.raw, "_original_response", None), "msg", None)
    if any(isinstance(each, MissingHeaderBodySeparatorDefect) for each in getattr(message, "defects", ())):
        response.raw.close()
        raise S3ErrorResponse(431, "InvalidHeader", "The response has a header name that HTTP does not allow")


def _choose_proxies(settings: S3Settings, url: str) -> dict[str, str]:
    """Return the proxy for the URL's scheme, from the settings or from `HTTPS_PROXY` and its relatives.

    Raises:
        InvalidRequest: The proxy does not use HTTP. A direct connection could leak what it is meant to hide.
    """
    parts, proxies = urlsplit(url), urllib.request.getproxies()
    if proxy := settings.variables.get("AWS_PROXY_URL"):
        proxies = {"all": proxy, "no": settings.variables.get("AWS_PROXY_EXCLUDES", "")}
    proxy, excluded = proxies.get(parts.scheme) or proxies.get("all"), proxies.get("no", "")
    is_excluded = urllib.request.proxy_bypass_environment(parts.netloc, {"no": excluded})  # type: ignore[attr-defined]
    for network in excluded.split(","):  # The standard library does not match networks such as 10.0.0.0/8.
        with suppress(ValueError):
            address = ipaddress.ip_address(parts.hostname or "")
            is_excluded |= address in ipaddress.ip_network(network.strip(), strict=False)
    if not proxy or is_excluded:
        return {}
    scheme, separator, address_text = proxy.partition("://")
    if separator and scheme.lower() not in ("http", "https"):
        raise InvalidRequest(
            f"Cannot reach {parts.hostname} through a {scheme} proxy. The S3 client needs an HTTP proxy."
        ).with_remedy(
            f"Set {parts.scheme.upper()}_PROXY to an HTTP proxy, unset ALL_PROXY, or add {parts.hostname} to "
            "NO_PROXY."
        )
    return {parts.scheme: scheme.lower() + separator + address_text if separator else proxy}
