"""S3 multipart uploads."""

from __future__ import annotations

import base64
import hashlib
import random
import zlib
from contextlib import closing

import pytest
import trio

from blockstore import aio
from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.s3.multipart import uploads as multipart
from blockstore.gateway.s3.multipart.cleanup import delete_abandoned_uploads
from blockstore.ids import MiB
from tests.support.s3.harness import client, gateway, raises_s3_error


class BotoMultipartUpload:
    def __init__(self, s3, bucket, name="x", **options):
        self.s3, self.identifiers = s3, {"Bucket": bucket.name, "Key": name}
        self.identifiers["UploadId"] = s3.create_multipart_upload(**self.identifiers, **options)["UploadId"]

    def put(self, number, value, s3=None):
        response = (s3 or self.s3).upload_part(**self.identifiers, PartNumber=number, Body=value)
        return {"PartNumber": number, "ETag": response["ETag"], "ChecksumCRC32": response["ChecksumCRC32"]}

    def complete(self, *parts, **options):
        return self.s3.complete_multipart_upload(
            **self.identifiers, MultipartUpload={"Parts": parts}, **options
        )["ETag"]


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(multipart, "PART_BYTES_MIN", 1)


def test_parts_through_two_gateways_become_one_object(s3, store_path, key, bucket):
    values = [random.Random(1).randbytes(5 * MiB), b"the end"]
    upload = BotoMultipartUpload(s3, bucket, ContentType="a/b", Metadata={"a": "1"})
    upload.put(1, b"replaced")
    upload.put(5, b"left out")
    with gateway(store_path) as port, closing(client(port, key)) as second_client:
        parts = [upload.put(1, values[0], second_client), upload.put(7, values[1])]
    assert not list(bucket.list())
    assert [
        part["PartNumber"] for part in s3.list_parts(**upload.identifiers, PartNumberMarker=1)["Parts"]
    ] == [
        5,
        7,
    ]
    etag = f'"{hashlib.md5(b"".join(hashlib.md5(part).digest() for part in values)).hexdigest()}-2"'
    assert upload.complete(*parts) == etag == upload.complete(*parts)  # Completion is idempotent.
    response = s3.get_object(Bucket=bucket.name, Key="x")
    assert (response["ETag"], response["ContentType"], response["Metadata"]) == (etag, "a/b", {"a": "1"})
    assert response["Body"].read() == b"".join(values)
    with raises_s3_error("NoSuchUpload"):
        upload.put(1, b"late")


def test_completion_validates_parts_and_conditions(s3, bucket):
    upload = BotoMultipartUpload(s3, bucket)
    first, second = upload.put(1, b"1"), upload.put(2, b"2")
    for code, parts in [
        ("EntityTooSmall", [first, second]),
        ("InvalidPartOrder", [second, first]),
        ("InvalidPart", [{**first, "PartNumber": 3}]),
        ("InvalidPart", [{**first, "ETag": second["ETag"]}]),
        ("InvalidPart", [{**first, "ChecksumCRC32": second["ChecksumCRC32"]}]),
        ("MalformedXML", []),
    ]:
        with raises_s3_error(code):
            upload.complete(*parts)
    with raises_s3_error("InvalidArgument"):
        upload.put(10_001, b"")
    with raises_s3_error("NoSuchUpload"):
        s3.abort_multipart_upload(**{**upload.identifiers, "Key": "another"})
    bucket.put("x", b"0")
    with raises_s3_error("PreconditionFailed"):
        upload.complete(second, IfNoneMatch="*")
    assert bucket.get("x") == b"0"
    upload.complete(second)
    assert bucket.get("x") == b"2"


def test_repeated_completion_with_other_parts_fails(s3, bucket, small_parts):
    upload = BotoMultipartUpload(s3, bucket)
    first, second = upload.put(1, b"1"), upload.put(2, b"2")
    upload.complete(first)
    for parts in ([first, second], [second], [{**first, "ETag": "not hexadecimal"}]):
        with raises_s3_error("NoSuchUpload"):
            upload.complete(*parts)
    assert bucket.get("x") == b"1"


def test_full_object_checksum_is_verified(s3, bucket, small_parts):
    upload = BotoMultipartUpload(s3, bucket, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    parts = upload.put(1, b"hello "), upload.put(2, b"world")
    with raises_s3_error("BadDigest"):
        upload.complete(*parts, ChecksumCRC32=parts[0]["ChecksumCRC32"])
    with raises_s3_error("InvalidRequest"):
        upload.complete(*parts, MpuObjectSize=10)
    upload.complete(*parts, ChecksumCRC32=base64.b64encode(zlib.crc32(b"hello world").to_bytes(4)).decode())
    assert bucket.get("x") == b"hello world"


@pytest.mark.parametrize("size", [100, 3 * MiB])
def test_upload_part_copy(s3, bucket, small_parts, size):
    value = random.Random(2).randbytes(size)
    bucket.put("source", value)
    upload = BotoMultipartUpload(s3, bucket)

    def copy(number, **options):
        response = s3.upload_part_copy(
            **upload.identifiers, PartNumber=number, CopySource=f"{bucket.name}/source", **options
        )
        return {"PartNumber": number, "ETag": response["CopyPartResult"]["ETag"]}

    with raises_s3_error("InvalidRange"):
        copy(1, CopySourceRange=f"bytes=0-{size}")
    upload.complete(copy(1, CopySourceRange=f"bytes=10-{size - 2}"), copy(2))
    assert bucket.get("x") == value[10:-1] + value


def test_uploads_are_listed_until_aborted_or_expired(s3, store_path, bucket):
    uploads = [BotoMultipartUpload(s3, bucket, name) for name in ("a", "a", "b/1", "b/2", "c")]

    def listed(**options):
        pages = s3.get_paginator("list_multipart_uploads")
        result = pages.paginate(
            Bucket=bucket.name, PaginationConfig={"PageSize": 1}, **options
        ).build_full_result()
        return [
            entry.get("Key") or entry["Prefix"]
            for entry in result.get("Uploads", []) + result.get("CommonPrefixes", [])
        ]

    async def clear_older_than(seconds):
        async with aio.open(store_path) as store:
            await delete_abandoned_uploads(store, BucketCache(store), seconds)

    assert listed() == ["a", "a", "b/1", "b/2", "c"]
    assert listed(Delimiter="/") == ["a", "a", "c", "b/"]
    s3.abort_multipart_upload(**uploads[2].identifiers)
    trio.run(clear_older_than, 3_600)
    assert listed(Prefix="b") == ["b/2"]
    trio.run(clear_older_than, 0)
    assert listed() == []
