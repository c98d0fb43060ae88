"""A put with the bucket in the host name must never be taken for CreateBucket."""

from __future__ import annotations

import pytest

from blockstore.gateway.s3.request import parse_s3_request
from blockstore.ids import MiB
from blockstore.runtime.http.messages import HttpRequest
from tests.support.s3.harness import raises_s3_error, send, signed

UNKNOWN_HOST = {"Host": "photos.unknown.example.test"}


def bucket_names(store):
    return [view.name for view in store.buckets()]


@pytest.mark.parametrize(
    ("target", "body", "headers"),
    [
        ("/avatar.png", b"\x89PNG", {}),
        ("/feed.xml", b"<feed/>", {}),
        ("/newline.txt", b"\n", {}),
        ("/Not_A_Bucket_Name", b"1", {}),
        ("/large.bin", b"", {"Content-Length": str(3 * MiB), "Expect": "100-continue"}),
        ("/empty-boto3", b"", {"x-amz-checksum-crc32": "AAAAAA=="}),
        ("/empty-rclone", b"", {"x-amz-meta-mtime": "1"}),
        ("/empty-go?x-id=PutObject", b"", {}),
        ("/copy.png", b"", {"x-amz-copy-source": "photos/avatar.png"}),
    ],
)
def test_put_to_an_unknown_host_creates_no_bucket(send_signed, store, target, body, headers):
    before = bucket_names(store)
    response = send_signed("PUT", target, body, UNKNOWN_HOST | headers)
    assert response.status in (400, 501)
    assert b"--domain" in response.body
    assert bucket_names(store) == before


def test_put_named_like_an_existing_bucket_is_not_reported_as_already_owned(send_signed, bucket):
    """Clients treat BucketAlreadyOwnedByYou as success."""
    assert send_signed("PUT", f"/{bucket.name}", b"data", UNKNOWN_HOST).code == "MalformedXML"


def test_bucket_is_created_with_or_without_a_configuration(s3, port, key, store):
    s3.create_bucket(Bucket="no-body")
    s3.create_bucket(Bucket="with-region", CreateBucketConfiguration={"LocationConstraint": "eu-west-1"})
    headers = signed(port, key, "PUT", "/chunked-empty")
    assert send(port, "PUT", "/chunked-empty", iter(()), headers).status == 200
    assert {"no-body", "with-region", "chunked-empty"} <= set(bucket_names(store))


def test_unsupported_configuration_is_refused(s3, store):
    with raises_s3_error("NotImplemented"):
        s3.create_bucket(Bucket="directory", CreateBucketConfiguration={"Bucket": {"Type": "Directory"}})
    assert "directory" not in bucket_names(store)


@pytest.mark.parametrize(
    ("host", "domains", "expected"),
    [
        ("photos.s3.test:9000", ["s3.test:9000"], ("photos", "logs/x")),
        ("photos.s3.test.", ["s3.test"], ("photos", "logs/x")),
        ("photos.eu.s3.test", ["s3.test", "eu.s3.test"], ("photos", "logs/x")),
        ("eu.s3.test", ["s3.test", "eu.s3.test"], ("logs", "x")),
    ],
)
def test_host_is_matched_against_the_longest_domain(host, domains, expected):
    call = parse_s3_request(HttpRequest("PUT", b"/logs/x", "", {"host": host}, keep_alive=True), domains)
    assert (call.bucket, call.name) == expected


@pytest.mark.parametrize("query", ["encoding-type=url", "delimiter=%2F&prefix=a", "list-type=2"])
def test_object_listing_for_an_unknown_host_is_not_answered_with_buckets(send_signed, query):
    response = send_signed("GET", f"/?{query}", b"", UNKNOWN_HOST)
    assert response.status in (400, 501)
    assert b"--domain" in response.body
