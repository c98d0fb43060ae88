"""`blockstore import` from S3 buckets with SSE-KMS objects, unusual keys and directory markers."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import Unavailable
from blockstore.objects.s3_import import ImportResult, import_objects
from tests.support.backup.s3_proxy import ProxyRequest, ProxyResponse, S3Proxy, error_response, listing
from tests.support.backup.s3_server import needs_server

pytestmark = needs_server

Import = Callable[[], ImportResult]


@pytest.fixture
def bucket(tmp_path: Path) -> Iterator[blockstore.Bucket]:
    with blockstore.open(tmp_path / "store") as store:
        yield store.create_bucket("birds")


@pytest.fixture
def bring(proxy: S3Proxy, bucket: blockstore.Bucket) -> Import:
    return lambda: import_objects("s3://backups/in", bucket, "", lambda *_: None, settings=proxy.settings())


def serve(proxy: S3Proxy, objects: dict[str, bytes], etag: str = "0" * 32) -> list[str]:
    """Serve these one-byte objects, and return a list that records the requested paths."""
    requested: list[str] = []

    def answer(request: ProxyRequest) -> ProxyResponse:
        path, _, query = request.path.partition("?")
        if "list-type" in query:
            return listing(objects, etag=etag)
        requested.append(path)
        headers = (("ETag", f'"{etag}"'), ("Content-Range", "bytes 0-0/1"))
        return ProxyResponse(206, objects[path.removeprefix("/backups/")], headers)

    proxy.rule = answer
    return requested


def test_non_md5_etag_is_not_treated_as_corruption(
    proxy: S3Proxy, bucket: blockstore.Bucket, bring: Import
) -> None:
    """Objects encrypted with SSE-KMS have such etags."""
    serve(proxy, {"in/x": b"1"})
    assert bring() == (1, 1, 0, {})
    assert bucket.get("x") == b"1"


def test_corruption_in_transit_is_detected(proxy: S3Proxy, bucket: blockstore.Bucket, bring: Import) -> None:
    objects = {"in/x": b"1"}
    requested = serve(proxy, objects, hashlib.md5(b"1").hexdigest())
    proxy.rule = _flipping(proxy.rule, requested)
    assert list(bring().left_out) == ["x"]
    assert not list(bucket.list())


def _flipping(
    rule: Callable[[ProxyRequest], ProxyResponse | None], requested: list[str]
) -> Callable[[ProxyRequest], ProxyResponse | None]:
    def answer(request: ProxyRequest) -> ProxyResponse | None:
        response = rule(request)
        return response._replace(body=b"0") if response and len(requested) == 1 else response

    return answer


def test_keys_that_are_not_valid_paths_are_imported(
    proxy: S3Proxy, bucket: blockstore.Bucket, bring: Import
) -> None:
    objects = {"in/a//b": b"1", "in//c": b"2", "in/d": b"3", "in/e/": b"4", "in/f\tg ü+%": b"5"}
    serve(proxy, objects)
    assert bring() == (5, 5, 0, {})
    assert {entry.name: bucket.get(entry.name) for entry in bucket.list()} == {
        name.removeprefix("in/"): value for name, value in objects.items()
    }


def test_only_the_key_without_a_valid_url_is_skipped(proxy: S3Proxy, bring: Import) -> None:
    serve(proxy, {"in/a/../b": b"1", "in/c": b"2"})
    result = bring()
    assert (result.copied, list(result.left_out)) == (1, ["a/../b"])


def test_only_the_archived_object_is_skipped(proxy: S3Proxy, bring: Import) -> None:
    serve(proxy, {"in/cold": b"1", "in/warm": b"2"})
    rule = proxy.rule
    archived = error_response(403, "InvalidObjectState", "The operation is not valid for its storage class")
    proxy.rule = lambda request: archived if request.path.endswith("/cold") else rule(request)
    result = bring()
    assert (result.copied, list(result.left_out)) == (1, ["cold"])
    assert "archive storage class" in result.left_out["cold"]


def test_directory_markers_are_not_imported(proxy: S3Proxy, bucket: blockstore.Bucket, bring: Import) -> None:
    proxy.rule = lambda request: ProxyResponse(
        200, listing(["in/", "in/empty/"]).body.replace(b"<Size>1<", b"<Size>0<")
    )
    assert bring() == (0, 0, 0, {})
    assert not list(bucket.list())


def test_listing_continues_when_only_the_token_marks_it_incomplete(proxy: S3Proxy, bring: Import) -> None:
    serve(proxy, {"in/a": b"1", "in/b": b"2"})
    rule = proxy.rule
    first = ProxyResponse(
        200, listing(["in/a"], "next").body.replace(b"<IsTruncated>true</IsTruncated>", b"")
    )

    def answer(request: ProxyRequest) -> ProxyResponse | None:
        if "list-type" not in request.path:
            return rule(request)
        return listing(["in/b"]) if "continuation-token=next" in request.path else first

    proxy.rule = answer
    assert bring().copied == 2


def test_incomplete_listing_without_a_token_fails(proxy: S3Proxy, bring: Import) -> None:
    pages = [listing([]), ProxyResponse(200, listing([]).body.replace(b">false<", b">true<"))]
    proxy.rule = lambda request: pages.pop()
    with pytest.raises(Unavailable):
        bring()
