"""The web UI of a real store, served from a thread on loopback, and a plain HTTP client for it."""

from __future__ import annotations

import base64
import http.client
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass
from html.parser import HTMLParser

import trio

from blockstore import aio
from blockstore.gateway.s3_server import S3GatewayConfig, serve_s3
from tests.support.s3.snapshots import time_name

BOUNDARY = "----FormBoundary7MA4YWxkTrZu0gW"
FORM = f"multipart/form-data; boundary={BOUNDARY}"

BROWSER_ACCEPT = "text/html,application/xhtml+xml,*/*;q=0.8"

PUBLIC = "downloads"
"""The bucket that the gateway serves with `--public`."""

ODD_NAMES = [
    "a//b", "/first", "..", ".", "up/../down", "here/./x", "dots/..", "100%", "%2e%2e/x", "%41", "a+b c",
    "#1", "what?x=1&y", "line\nbreak", "two\r\nlines/x", "../new\nline/x", "Grüße/Übung.txt", "back\\slash",
    " blank ", "a@b/c", "ends/with/", "<img src=x>/\"quoted\" 'too'",
]  # fmt: skip


class WebUiResponse(HTMLParser):
    """A response, with the elements and the text of its page."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        super().__init__()
        self.status, self.headers, self.body = response.status, response.headers, response.read()
        self.elements: list[tuple[str, dict]] = []
        self.text = ""
        if self.headers.get_content_type() == "text/html":
            self.feed(self.body.decode())

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, dict(attrs)))

    def handle_data(self, data):
        self.text += data

    def all(self, tag: str, **required: str) -> list[dict]:
        return [
            attributes
            for name, attributes in self.elements
            if name == tag and required.items() <= attributes.items()
        ]

    def links(self, kind: str) -> list[str]:
        return [
            attributes["href"] for attributes in self.all("a") if kind in attributes.get("class", "").split()
        ]


@dataclass
class WebUiServer:
    store: aio.Store
    port: int
    token: trio.lowlevel.TrioToken
    s3_port: int

    @property
    def origin(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def do(self, function, *arguments, **options):
        """Await a call in the store's thread."""

        async def call():
            return await function(*arguments, **options)

        return trio.from_thread.run(call, trio_token=self.token)

    def login(self, name: str, role: str, buckets=(), prefixes=(), **scope) -> WebUiClient:
        key = self.do(self.store.create_access_key, name, role, buckets=buckets, prefixes=prefixes, **scope)
        return WebUiClient(self, name, key.secret)

    def bucket(self, name: str, objects: dict[str, bytes] | None = None) -> aio.Bucket:
        bucket = self.do(self.store.create_bucket, name)
        batch = bucket.batch()
        for object_name, data in (objects or {}).items():
            batch.put(object_name, data)
        if objects:
            self.do(batch.commit)
        return bucket

    def time_of(self, bucket: aio.Bucket, snapshot: str) -> str:
        """Return the name under which a key for a prefix sees a snapshot."""
        return time_name(self.do(bucket.snapshots), snapshot)

    def contents(self, bucket: aio.Bucket) -> dict[str, bytes]:
        async def read():
            return {info.name: await bucket.get(info.name) async for info in bucket.list()}

        return self.do(read)


@dataclass
class WebUiClient:
    server: WebUiServer
    name: str
    secret: str

    @property
    def authorization(self) -> str:
        return "Basic " + base64.b64encode(f"{self.name}:{self.secret}".encode()).decode()

    def ask(self, method: str, address: str, headers=None, body=None) -> WebUiResponse:
        """Send a request. Headers whose value is None are omitted."""
        headers = {"Authorization": self.authorization, **(headers or {})}
        with closing(http.client.HTTPConnection("127.0.0.1", self.server.port)) as connection:
            sent = {name: value for name, value in headers.items() if value is not None}
            connection.request(method, address, body, sent)
            return WebUiResponse(connection.getresponse())

    def get(self, address: str, headers=None) -> WebUiResponse:
        return self.ask("GET", address, headers)

    def post(self, address: str, body, headers=None) -> WebUiResponse:
        """Send a form as a browser does, and follow the redirect to its result."""
        own = {
            "Content-Type": FORM,
            "Origin": self.server.origin,
            "Sec-Fetch-Site": "same-origin",
            "Accept": BROWSER_ACCEPT,
        }
        headers = own | (headers or {})
        response = self.ask("POST", address, headers, body)
        location = response.headers.get("Location", "")
        assert len(location) < 8_000
        is_result = location.startswith("/result?") or "share=" in location
        return self.get(location) if is_result and headers["Accept"] else response

    def submit(self, address: str, headers=None, **fields: str) -> WebUiResponse:
        return self.post(address, form({}, **fields), headers)

    def confirm(self, page: WebUiResponse, **fields: str) -> WebUiResponse:
        """Submit the form of a confirmation page."""
        (target,) = page.all("form", method="post")
        sent = [field for field in page.all("input") if field["type"] != "checkbox" or "checked" in field]
        prefilled = {field["name"]: field.get("value", "on") for field in sent}
        return self.submit(target["action"], **prefilled | fields)

    def undo(self, result: WebUiResponse) -> WebUiResponse:
        (button,) = result.all("form", id="undo")
        return self.submit(button["action"])

    def upload(self, address: str, files: dict[str, bytes], headers=None, **fields: str) -> WebUiResponse:
        return self.post(address, form(files, **fields), headers)


def part_header(field: str, file_name: str | None = None) -> bytes:
    """Return the header of a multipart form part, as a browser writes it."""
    named = ""
    if file_name is not None:
        escaped = file_name.replace('"', "%22").replace("\r", "%0D").replace("\n", "%0A")
        named = f'; filename="{escaped}"\r\nContent-Type: application/octet-stream'
    text = f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{field}"{named}\r\n\r\n'
    return text.encode(errors="surrogateescape")


END = f"--{BOUNDARY}--\r\n".encode()


def form(files: dict[str, bytes], **fields: str) -> bytes:
    parts = [part_header(name) + value.encode() for name, value in fields.items()]
    parts += [part_header("files", name) + data for name, data in files.items()]
    return b"".join(part + b"\r\n" for part in parts) + END


@contextmanager
def serve(location, access_log=None, **options) -> Iterator[WebUiServer]:
    ready: Future[WebUiServer] = Future()
    ended: Future[None] = Future()
    stop = trio.Event()

    async def run() -> None:
        async with aio.open(location, **options) as store:
            s3, web = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
            port = web.getsockname()[1]
            config = S3GatewayConfig(s3, web, public=(PUBLIC,), allows_policies=True, access_log=access_log)
            async with serve_s3(store, config):
                ready.set_result(
                    WebUiServer(store, port, trio.lowlevel.current_trio_token(), s3.getsockname()[1])
                )
                await stop.wait()

    def work() -> None:
        try:
            ended.set_result(trio.run(run))
        except BaseException as error:
            (ended if ready.done() else ready).set_exception(error)

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    served = ready.result()
    try:
        yield served
    finally:
        if not ended.done():
            served.token.run_sync_soon(stop.set)
        thread.join()
        ended.result()
