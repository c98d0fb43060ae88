"""The connection to a webhook's receiver, against servers on loopback."""

from __future__ import annotations

import socket
import ssl
from contextlib import aclosing, suppress
from functools import partial

import pytest
import trio

from blockstore.codec.messages import WebhookTarget
from blockstore.codec.webhook import parse_receiver
from blockstore.errors import InvalidRequest
from blockstore.webhooks import receiver as receiver_module
from blockstore.webhooks.receiver import PostFailed, Receiver
from tests.support.s3.certificate import write_certificate
from tests.support.webhooks import EventReceiver

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


def connect(url):
    return aclosing(Receiver(parse_receiver(WebhookTarget(url, "", "*"))))


async def serve_once_per_connection(nursery, response):
    async def respond(stream):
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
            await stream.send_all(response)

    (listener,) = await nursery.start(partial(trio.serve_tcp, respond, 0, host="127.0.0.1"))
    return f"http://127.0.0.1:{listener.socket.getsockname()[1]}"


@pytest.mark.trio
@pytest.mark.parametrize(
    "response",
    [OK, OK + OK, b"HTTP/1.1 100 Continue\r\n\r\n" + OK, b"HTTP/1.0 202 Accepted\r\n\r\n" + bytes(2**20)],
    ids=["closed", "surplus", "interim", "large"],
)
async def test_any_success_counts_and_a_closed_connection_is_replaced(nursery, response):
    async with connect(await serve_once_per_connection(nursery, response)) as receiver:
        for _ in range(3):
            await receiver.post(b"{}")


@pytest.mark.trio
@pytest.mark.parametrize("response", [b"", b"SECRET\r\n", b"HTTP/1.1 100 SECRET\r\n\r\n"])
async def test_response_without_a_status_fails(nursery, response):
    async with connect(await serve_once_per_connection(nursery, response)) as receiver:
        with pytest.raises(PostFailed, check=lambda error: "SECRET" not in str(error)):
            await receiver.post(b"{}")


@pytest.mark.trio
async def test_silent_receiver_times_out(monkeypatch):
    monkeypatch.setattr(receiver_module, "RESPONSE_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with connect(f"http://127.0.0.1:{silent.getsockname()[1]}") as receiver:
            with pytest.raises(PostFailed):
                await receiver.post(b"{}")


@pytest.mark.trio
async def test_certificate_is_verified(tmp_path, monkeypatch):
    own, trusted = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own)
    monkeypatch.setattr(receiver_module, "_load_tls_context", receiver_module._load_tls_context.__wrapped__)
    with EventReceiver(tls=context) as server:
        async with connect(server.url) as receiver:
            with pytest.raises(PostFailed, match="CERTIFICATE_VERIFY_FAILED"):
                await receiver.post(b"1")
            monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
            await receiver.post(b"2")
        assert server.documents == [2]


@pytest.mark.parametrize(
    ("url", "token"),
    [
        ("http://127.0.0.1/SECRET\r\nA: b", ""),
        ("http://127.0.0.1:SECRET/", ""),
        ("http:///SECRET", ""),
        ("http://127.0.0.1/#SECRET", ""),
        ("http://127.0.0.1/", "SECRET\nA:b"),
        ("http://me:SECRET@127.0.0.1/", "SECRET"),
    ],
)
def test_invalid_target_is_refused_without_being_repeated(url, token):
    with pytest.raises(InvalidRequest, check=lambda error: "SECRET" not in str(error)):
        parse_receiver(WebhookTarget(url, token, "*"))
