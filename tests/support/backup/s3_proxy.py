"""A loopback proxy in front of the real S3 server that imitates other servers and network faults."""

from __future__ import annotations

import http.client
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import unquote

import pytest

from blockstore.ids import KiB
from blockstore.s3_client.connection import S3Connection, S3Retry
from blockstore.s3_client.store import BucketStore
from tests.support.backup.s3_server import SeaweedServer

HOP = {"connection", "transfer-encoding", "content-length", "keep-alive", "date", "server"}
"""Response headers that the proxy writes itself."""

STEP_BYTES = 256 * KiB


class ProxyRequest(NamedTuple):
    method: str
    path: str  # decoded, including the query
    headers: http.client.HTTPMessage
    body: bytes


class ProxyResponse(NamedTuple):
    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()


RESET = ProxyResponse(0)
"""Resets the connection instead of responding."""

Rule = Callable[[ProxyRequest], ProxyResponse | None]
"""Returns a substitute response, or None to forward the request to the server."""


def error_response(status: int, code: str, message: str = "") -> ProxyResponse:
    text = f'<?xml version="1.0"?>\n<Error><Code>{code}</Code><Message>{message or code}</Message></Error>'
    return ProxyResponse(status, text.encode(), (("Content-Type", "application/xml"),))


def listing(keys: Iterable[str], more: str = "", etag: str = "1") -> ProxyResponse:
    """Return a listing page of one-byte objects. `more` is the continuation token, if any."""
    text = f"<ListBucketResult><IsTruncated>{'true' if more else 'false'}</IsTruncated>"
    text += f"<NextContinuationToken>{more}</NextContinuationToken>" if more else ""
    for key in keys:
        text += f"<Contents><Key>{key}</Key><LastModified>2026-12-22T16:00:00.000Z</LastModified>"
        text += f'<ETag>"{etag}"</ETag><Size>1</Size></Contents>'
    return ProxyResponse(200, f"{text}</ListBucketResult>".encode(), (("Content-Type", "application/xml"),))


class S3Proxy(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, real: SeaweedServer) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.real, self.rule = real, forward_request
        self.after: Callable[[ProxyRequest, ProxyResponse], ProxyResponse] = lambda request, answer: answer
        self.requests: list[ProxyRequest] = []
        self.bytes_per_second = 0  # upload rate limit; 0 is unlimited

    def settings(self) -> dict[str, str]:
        return self.real.settings(f"http://127.0.0.1:{self.server_address[1]}")

    def location(self, path: str, patience: S3Retry | None = None) -> BucketStore:
        return BucketStore(S3Connection(f"s3://backups/{path}", settings=self.settings(), retry=patience))

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors: tests disconnect early on purpose."""


def forward_request(request: ProxyRequest) -> None:
    return None


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: S3Proxy

    def log_message(self, *_: object) -> None:
        pass

    def _serve(self) -> None:
        body = b"".join(self._arriving(int(self.headers.get("Content-Length", 0))))
        request = ProxyRequest(self.command, unquote(self.path), self.headers, body)
        self.server.requests.append(request)
        response = self.server.rule(request)
        if response is None:
            response = self.server.after(request, self._forward(request))
        if response is RESET:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
            self.connection.close()
            return
        self.send_response(response.status)
        for name, value in response.headers:
            self.send_header(name, value)
        if self.command != "HEAD":
            self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.body)

    def _arriving(self, n_bytes: int) -> Iterator[bytes]:
        while n_bytes:
            part = self.rfile.read(min(n_bytes, STEP_BYTES))
            n_bytes -= len(part) or n_bytes
            yield part
            if speed := self.server.bytes_per_second:
                time.sleep(len(part) / speed)

    def _forward(self, request: ProxyRequest) -> ProxyResponse:
        server = http.client.HTTPConnection("127.0.0.1", self.server.real.port, timeout=60)
        try:
            server.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
            for name, value in request.headers.items():
                server.putheader(name, value)
            server.endheaders(request.body)
            with server.getresponse() as response:
                keep = {"content-length"} if self.command == "HEAD" else set[str]()
                headers = [header for header in response.getheaders() if header[0].lower() not in HOP - keep]
                return ProxyResponse(response.status, response.read(), tuple(headers))
        finally:
            server.close()

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _serve


@pytest.fixture
def proxy(s3: SeaweedServer) -> Iterator[S3Proxy]:
    with S3Proxy(s3) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
