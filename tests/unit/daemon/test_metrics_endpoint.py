"""The metrics and health endpoints."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from blockstore.daemon.metrics_endpoint import MetricsEndpoint
from blockstore.daemon.network_backend import listen_http
from blockstore.ids import NodeId
from blockstore.metrics import gauge
from tests.unit.control.cluster_state import ControlStateHarness


class FakeHost:
    def metrics(self) -> Any:
        yield gauge("volumes_owned", "Volumes.", 1)

    def volumes_metrics(self) -> Any:
        yield [gauge("volume_keys", "Keys.", 5, volume="photos")]


def scraped(has_started: bool = True) -> MetricsEndpoint:
    async def fetch_verdict() -> Any:
        await trio.lowlevel.checkpoint()
        return SimpleNamespace(rebalancing=None, classes=(), space=())

    control = SimpleNamespace(
        me=NodeId(3),
        has_started=has_started,
        metrics=lambda health: (),
        fetch_health=fetch_verdict,
        last_known_views=ControlStateHarness(1).views,
    )
    return MetricsEndpoint(cast(Any, control), {}, cast(Any, FakeHost()), (), lambda: ())


async def fetch(request: bytes, **facts: bool) -> bytes:
    """Send a request to a real listener, and return the response without its `Date` header."""
    async with (
        listen_http("127.0.0.1", 0, scraped(**facts).respond) as address,
        await trio.open_tcp_stream("127.0.0.1", int(address.partition(":")[2])) as stream,
    ):
        await stream.send_all(request)
        return re.sub(rb"Date: .*\n", b"", b"".join([piece async for piece in stream]))


async def status_of(line: str, **facts: bool) -> int:
    answer = await fetch(f"{line}\r\n\r\n".encode(), **facts)
    return int(answer.split(b" ", 2)[1])


async def test_metrics_carry_node_label() -> None:
    answer = await fetch(b"GET /metrics HTTP/1.1\r\n\r\n")
    assert b"Content-Type: text/plain; version=0.0.4" in answer
    assert b'\nblockstore_volume_keys{node="3",volume="hidden:1"} 5\n' in answer


async def test_healthz_succeeds_once_node_has_started() -> None:
    assert await status_of("GET /healthz HTTP/1.1") == 200
    assert await status_of("GET /healthz HTTP/1.1", has_started=False) == 503


@pytest.mark.parametrize("target", ["/healthz", "/metrics", "http://x:7442/metrics?a=b", "HTTP://x/nothing"])
async def test_head_returns_same_headers_as_get(target: str) -> None:
    """Health probes use HEAD (RFC 9110, 9.3.2), and proxies send absolute URLs (RFC 9112, 3.2.2)."""
    response = await fetch(f"GET {target} HTTP/1.1\r\n\r\n".encode())
    head = await fetch(f"HEAD {target} HTTP/1.1\r\n\r\n".encode())
    assert head.endswith(b"\r\n\r\n")
    assert response.startswith(head)
    assert response != head


async def test_unsupported_method_gets_allow_header() -> None:
    assert b"\r\nAllow: GET, HEAD\r\n" in await fetch(b"POST /healthz HTTP/1.1\r\n\r\n")


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("GET / HTTP/1.1", 404),
        ("GET /metrics/../healthz HTTP/1.1", 404),
        ("GET http://x/other HTTP/1.1", 404),
        ("GET http://x HTTP/1.1", 404),
        ("POST /metrics HTTP/1.1", 405),
        ("DELETE /metrics HTTP/1.1", 405),
        ("POST * HTTP/1.1", 405),
        ("bslx", 400),
        ("get / HTTP/1.1", 400),
        ("GET / HTTP/2", 400),
        ("\x16\x03\x01", 400),
    ],
)
async def test_other_requests_are_rejected(line: str, status: int) -> None:
    assert await status_of(line) == status


@pytest.mark.parametrize(
    "head",
    [
        b"GET /metrics?name[]=up HTTP/1.0\n\n",
        b"GET /healthz HTTP/1.1\nHost: x\n\n",
        b"GET http://node:7442/metrics?x HTTP/1.1\r\n\r\n",
        b"HEAD HTTPS://node/healthz HTTP/1.1\r\n\r\n",
    ],
)
async def test_bare_line_feeds_and_absolute_targets_are_accepted(head: bytes) -> None:
    response = await fetch(head)
    assert response.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"\r\nConnection: close\r\n" in response
