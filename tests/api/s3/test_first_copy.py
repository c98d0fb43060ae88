"""Every way to read a bucket whose first copy is not complete."""

from __future__ import annotations

import fsspec
import pytest

from blockstore.errors import InvalidRequest
from tests.support import volume_pair


def test_an_incomplete_mirror_never_looks_empty(store, store_path, bucket, s3, send_signed):
    store._bridge.run(lambda opened: volume_pair.create_mirror(opened, bucket.name, "incomplete"))
    for request in ("GET ", "GET ?list-type=2", "GET ?versions", "GET /key", "HEAD /key", "GET /key?tagging"):
        method, path = request.split(" ")
        assert send_signed(method, f"/incomplete{path}").status == 503, request
    copy, files = store.bucket("incomplete"), fsspec.filesystem("blockstore", store=str(store_path))
    for read in (
        lambda: copy.get("key"),
        lambda: copy.stat("key"),
        lambda: copy.log("key"),
        lambda: copy.read_many(["key"]),
        lambda: list(copy.list()),
        lambda: files.exists("incomplete/key"),
        lambda: files.find("incomplete"),
        lambda: list(files.walk("incomplete")),
    ):
        with pytest.raises(InvalidRequest, match="first copy"):
            read()
    assert "incomplete" in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
    assert "incomplete" in [view.name for view in store.status().volumes]
    assert send_signed("DELETE", "/incomplete").status == 204
