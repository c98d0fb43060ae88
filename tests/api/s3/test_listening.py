"""ListenBucketNotification."""

from __future__ import annotations

import http.client
import json
from contextlib import ExitStack, closing, contextmanager

import pytest

from blockstore.gateway.objects import access_keys
from blockstore.gateway.s3.buckets import listening
from tests.support.s3 import harness
from tests.support.waiting import LIMIT_SECONDS, wait_until

EVENTS = "&".join(f"events=s3%3AObject{name}%3A%2A" for name in ("Accessed", "Created", "Removed"))


@contextmanager
def listen(port, key, bucket, query=""):
    target = f"/{bucket.name}?{EVENTS}{query}"
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=LIMIT_SECONDS)) as connection:
        connection.request("GET", target, headers=harness.signed(port, key, "GET", target))
        with connection.getresponse() as response:
            yield response


def read_event(response):
    (record,) = json.loads(response.readline())["Records"]
    return record["eventName"], record["s3"]["object"]["key"]


def test_stream_has_events_and_ends_its_subscription(port, key, bucket):
    bucket.put("in/old.txt", b"")
    with listen(port, key, bucket, "&prefix=in%2F&suffix=.txt") as response:
        for name in ("out/a.txt", "in/a.jpg", "in/a b.txt"):
            bucket.put(name, b"")
        bucket.delete("in/old.txt")
        assert read_event(response) == ("s3:ObjectCreated:Put", "in/a b.txt")
        assert read_event(response) == ("s3:ObjectRemoved:Delete", "in/old.txt")
        assert len(bucket.subscriptions()) == 1
    wait_until(lambda: not bucket.subscriptions())


@pytest.mark.parametrize(("query", "expected"), [("", b" "), ("&ping=10", b'{"Records":null}\n')])
def test_idle_stream_has_keep_alives(port, key, bucket, monkeypatch, query, expected):
    monkeypatch.setattr(listening, "KEEP_ALIVE_SECONDS", 0.1)
    with listen(port, key, bucket, query) as response:
        assert response.read(len(expected)) == expected


def test_limited_key_sees_only_its_names_until_it_is_revoked(port, store, bucket, monkeypatch):
    monkeypatch.setattr(access_keys, "CACHE_SECONDS", 0.0)
    key = store.create_access_key("reader", "read", prefixes=[(bucket.name, "u/1/"), (bucket.name, "u/3/")])
    for prefix in ("u%2F2%2F", ".snapshots%2Fs%2Fu%2F1%2F"):
        with listen(port, key, bucket, f"&prefix={prefix}") as response:
            assert response.status == 403
    with listen(port, key, bucket) as response:
        for name in ("other", "u/1/a", "u/2/a", "u/3/a"):
            bucket.put(name, b"")
        assert [read_event(response)[1] for _ in range(2)] == ["u/1/a", "u/3/a"]
        store.revoke_credential("reader")
        bucket.put("u/1/late", b"")
        assert response.read().strip() == b""


def test_public_bucket_has_no_anonymous_listeners(port, store):
    store.create_bucket(harness.PUBLIC).put("page", b"1")
    assert harness.send(port, "GET", f"/{harness.PUBLIC}?{EVENTS}").status == 403
    assert harness.send(port, "GET", f"/{harness.PUBLIC}/page?events=1").body == b"1"


def test_stopping_gateway_ends_its_streams(store_path, key, bucket):
    with ExitStack() as stack:
        with harness.gateway(store_path) as port:
            response = stack.enter_context(listen(port, key, bucket))
        assert (response.read(), bucket.subscriptions()) == (b"", [])
