"""Details of responses that applications written for Amazon S3 rely on."""

from __future__ import annotations

import time
from xml.etree import ElementTree

import pytest

from blockstore.models.multipart import new_keys
from blockstore.objects import multipart
from tests.support.s3.harness import DOMAIN, raises_s3_error


def test_buckets_are_listed_in_pages(s3, store):
    names = [store.create_bucket(f"paged-{letter}").name for letter in "abcde"]
    first = s3.list_buckets(Prefix="paged-", MaxBuckets=2)
    assert ([entry["Name"] for entry in first["Buckets"]], first["Prefix"]) == (names[:2], "paged-")
    store.delete_bucket(names[1])
    last = s3.list_buckets(Prefix="paged-", MaxBuckets=3, ContinuationToken=first["ContinuationToken"])
    assert [entry["Name"] for entry in last["Buckets"]] == names[2:]
    assert "ContinuationToken" not in last


@pytest.mark.parametrize("query", ["max-buckets=0", "max-buckets=10001", "continuation-token=%21"])
def test_invalid_bucket_paging_is_refused(send_signed, query):
    assert send_signed("GET", f"/?{query}").code == "InvalidArgument"


def test_bucket_has_a_creation_date_and_a_region(s3, store):
    before = int(time.time())
    store.create_bucket("dated")
    (entry,) = s3.list_buckets(Prefix="dated", BucketRegion="us-east-1")["Buckets"]
    assert before <= entry["CreationDate"].timestamp() <= time.time()
    assert entry["BucketRegion"] == s3.head_bucket(Bucket="dated")["BucketRegion"] == "us-east-1"
    assert s3.list_buckets(BucketRegion="eu-west-1")["Buckets"] == []


@pytest.mark.parametrize("selector", ["", "list-type=2&", "versions=&", "uploads=&"])
def test_prefix_is_url_encoded_on_request(send_signed, bucket, selector):
    response = send_signed("GET", f"/{bucket.name}?{selector}encoding-type=url&prefix=a%2Bb%01")
    assert ElementTree.fromstring(response.body).findtext("{*}Prefix") == "a%2Bb%01"


@pytest.mark.parametrize("is_hosted", [False, True])
def test_location_of_a_completed_upload_is_a_url(send_signed, s3, port, bucket, is_hosted):
    target = {"Bucket": bucket.name, "Key": "a b"}
    upload_id = s3.create_multipart_upload(**target)["UploadId"]
    etag = s3.upload_part(**target, UploadId=upload_id, PartNumber=1, Body=b"1")["ETag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    host = f"{bucket.name}.{DOMAIN}" if is_hosted else f"127.0.0.1:{port}"
    path = "/a%20b" if is_hosted else f"/{bucket.name}/a%20b"
    response = send_signed("POST", f"{path}?uploadId={upload_id}", body, {"Host": host})
    assert ElementTree.fromstring(response.body).findtext("{*}Location") == f"http://{host}{path}"


@pytest.mark.parametrize(("query", "expected"), [("", "max-age=60"), ("?response-cache-control=a", "a")])
def test_not_modified_repeats_the_caching_headers(send_signed, bucket, query, expected):
    path, expires = f"/{bucket.name}/x", "Fri, 01 Jan 2100 00:00:00 GMT"
    etag = send_signed("PUT", path, b"1", {"Cache-Control": "max-age=60", "Expires": expires}).headers["ETag"]
    response = send_signed("GET", path + query, headers={"If-None-Match": etag})
    assert response.status == 304
    assert (response.headers["Cache-Control"], response.headers["Expires"]) == (expected, expires)


@pytest.mark.parametrize(
    "name", ["a/ü & b" + "c" * 300, ".snapshots/s/a", ".snapshots/absent/a", ".snapshots/s"]
)
def test_no_such_key_names_the_key(s3, bucket, name):
    bucket.snapshot("s")
    with pytest.raises(s3.exceptions.NoSuchKey) as caught:
        s3.get_object(Bucket=bucket.name, Key=name)
    assert caught.value.response["Error"]["Key"] == name
    with pytest.raises(s3.exceptions.NoSuchKey) as caught:
        s3.copy_object(Bucket=bucket.name, Key="copy", CopySource={"Bucket": bucket.name, "Key": name})
    assert caught.value.response["Error"]["Key"] == name


@pytest.mark.parametrize(
    ("name", "media_type"),
    [
        ("site/app.CSS", "text/css"),
        ("app.mjs", "text/javascript"),
        ("data.tar.gz", "application/gzip"),
        ("png", "binary/octet-stream"),
        ("a.png/b", "binary/octet-stream"),
    ],
)
def test_missing_content_type_is_guessed_from_the_name(send_signed, bucket, name, media_type):
    bucket.put(name, b"1")
    headers = send_signed("GET", f"/{bucket.name}/{name}").headers
    assert (headers["Content-Type"], headers["Content-Encoding"]) == (media_type, None)


def test_stored_content_type_is_never_replaced(s3, bucket):
    s3.put_object(Bucket=bucket.name, Key="a.html", ContentType="application/octet-stream")
    assert s3.head_object(Bucket=bucket.name, Key="a.html")["ContentType"] == "application/octet-stream"


def test_snowball_archive_is_refused(s3, bucket):
    for begin in (s3.put_object, s3.create_multipart_upload):
        with raises_s3_error("NotImplemented"):
            begin(Bucket=bucket.name, Key="a.tar", Metadata={"Snowball-Auto-Extract": "true"})
    assert not bucket.exists("a.tar")


def test_uploads_of_one_key_are_listed_by_time_even_while_they_are_aborted(s3, bucket, monkeypatch):
    monkeypatch.setattr(multipart, "PAGE_KEYS", 3)
    begun = [
        (name, s3.create_multipart_upload(Bucket=bucket.name, Key=name)["UploadId"]) for name in "ba" * 6
    ]
    listed = []
    paginator = s3.get_paginator("list_multipart_uploads")
    for page in paginator.paginate(Bucket=bucket.name, PaginationConfig={"PageSize": 2}):
        listed += [(entry["Key"], entry["UploadId"]) for entry in page["Uploads"]]
        s3.abort_multipart_upload(Bucket=bucket.name, Key=listed[-1][0], UploadId=listed[-1][1])
    assert listed == begun[1::2] + begun[::2]


def test_unfinished_uploads_are_limited(s3, bucket, monkeypatch):
    monkeypatch.setattr(multipart, "UPLOADS_MAX", 5)
    monkeypatch.setattr(multipart, "PAGE_KEYS", 2)
    target = {"Bucket": bucket.name, "Key": "x"}
    upload_ids = [s3.create_multipart_upload(**target)["UploadId"] for _ in range(5)]
    with raises_s3_error("InvalidRequest"):
        s3.create_multipart_upload(**target)
    s3.abort_multipart_upload(**target, UploadId=upload_ids[0])
    s3.create_multipart_upload(**target)


def test_upload_limit_is_found_through_a_sample(send_signed, bucket, monkeypatch):
    """With 128 as the limit, the uploads are counted once the sample has one key."""
    numbers = iter([*range(1 << 63, (1 << 63) + 127), 1])
    monkeypatch.setattr(multipart, "UPLOADS_MAX", 128)
    monkeypatch.setattr(multipart, "new_keys", lambda volume, _: new_keys(volume, next(numbers)))
    assert [send_signed("POST", f"/{bucket.name}/x?uploads=").status for _ in range(129)] == [200] * 128 + [
        400
    ]
