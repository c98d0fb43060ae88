"""Requests that the gateway does not implement must fail without changing anything."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.s3.harness import client, raises_s3_error, send


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize("query", ["annotation=", "future=1", "Tagging=", "uploadid=1", "x-id=CopyObject"])
def test_unknown_parameter_leaves_the_object_alone(send_signed, bucket, method, query):
    bucket.put("x", b"original")
    assert send_signed(method, f"/{bucket.name}/x?{query}").status == 501
    assert bucket.get("x") == b"original"


def test_unknown_parameter_neither_creates_nor_deletes_a_bucket(send_signed, store, bucket):
    before = store.buckets()
    assert send_signed("PUT", "/absent?future=").status == 501
    assert send_signed("DELETE", f"/{bucket.name}?future=").status == 501
    assert [view.name for view in store.buckets()] == [view.name for view in before]


def test_deleting_one_part_does_not_abort_the_upload(send_signed, s3, bucket):
    upload_id = s3.create_multipart_upload(Bucket=bucket.name, Key="x")["UploadId"]
    assert send_signed("DELETE", f"/{bucket.name}/x?partNumber=1&uploadId={upload_id}").status == 501
    assert len(s3.list_multipart_uploads(Bucket=bucket.name)["Uploads"]) == 1


@pytest.mark.parametrize(
    ("method", "header", "value"),
    [
        ("PUT", "x-amz-rename-source", "/bucket/y"),
        ("PUT", "x-amz-copy-source-range", "bytes=0-1"),
        ("PUT", "x-amz-if-match-size", "1"),
        ("PUT", "x-amz-future", "1"),
        ("PUT", "Content-Range", "bytes 0-0/8"),
        ("PUT", "If-Modified-Since", "Fri, 01 Jan 2100 00:00:00 GMT"),
        ("DELETE", "x-amz-copy-source", "/bucket/y"),
        ("DELETE", "x-amz-if-match-future", "1"),
    ],
)
def test_unknown_header_leaves_the_object_alone(send_signed, bucket, method, header, value):
    bucket.put("x", b"original")
    assert send_signed(method, f"/{bucket.name}/x", headers={header: value}).status == 501
    assert send_signed(method, f"/{bucket.name}/x?{header.lower()}=1").status == 501
    assert bucket.get("x") == b"original"


def test_copy_of_a_range_is_refused(send_signed, bucket):
    bucket.put("x", b"original")
    headers = {"x-amz-copy-source": f"{bucket.name}/x", "x-amz-copy-source-range": "bytes=0-1"}
    assert send_signed("PUT", f"/{bucket.name}/y", headers=headers).status == 501


def test_expected_owner_is_checked(s3, bucket):
    bucket.put("x", b"original")
    with raises_s3_error("AccessDenied"):
        s3.delete_object(Bucket=bucket.name, Key="x", ExpectedBucketOwner="111122223333")
    assert bucket.exists("x")
    s3.delete_object(Bucket=bucket.name, Key="x", ExpectedBucketOwner=s3.list_buckets()["Owner"]["ID"])
    assert not bucket.exists("x")


def test_requests_with_x_id_work(port, key, bucket):
    def append_x_id(params, model, **_):
        params["url"] += f"{'&' if '?' in params['url'] else '?'}x-id={model.name}"

    target = {"Bucket": bucket.name, "Key": "x"}
    with closing(client(port, key)) as s3:
        s3.meta.events.register("before-call.s3", append_x_id)
        s3.put_object(Bucket=bucket.name, Key="source", Body=b"1", StorageClass="STANDARD")
        s3.copy_object(**target, CopySource=f"{bucket.name}/source")
        s3.delete_object(**target, VersionId="null")
        s3.abort_multipart_upload(**target, UploadId=s3.create_multipart_upload(**target)["UploadId"])
        target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
        s3.upload_part(**target, PartNumber=1, Body=b"2")
        part = s3.upload_part_copy(**target, PartNumber=1, CopySource=f"{bucket.name}/source")
        parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
        s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})
        s3.delete_objects(Bucket=bucket.name, Delete={"Objects": [{"Key": "source"}]})
    assert {info.name: bucket.get(info.name) for info in bucket.list()} == {"x": b"1"}


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_presigned_urls_work(s3, port, key, bucket, version):
    target = {"Bucket": bucket.name, "Key": "x"}
    part = {**target, "UploadId": s3.create_multipart_upload(**target)["UploadId"], "PartNumber": 1}
    with closing(client(port, key, signature_version=version)) as signer:
        assert send(port, "PUT", signer.generate_presigned_url("upload_part", part), b"1").status == 200
        assert send(port, "PUT", signer.generate_presigned_url("put_object", target), b"1").status == 200
        assert send(port, "DELETE", signer.generate_presigned_url("delete_object", target)).status == 204
    assert not bucket.exists("x")


def test_headers_in_the_query_take_effect(send_signed, bucket):
    assert send_signed("PUT", f"/{bucket.name}/x?Cache-Control=no-store&x-amz-meta-a=1", b"1").status == 200
    headers = send_signed("HEAD", f"/{bucket.name}/x").headers
    assert (headers["Cache-Control"], headers["x-amz-meta-a"]) == ("no-store", "1")


def test_reads_ignore_unknown_parameters(send_signed, bucket):
    bucket.put("x", b"original")
    assert send_signed("GET", f"/{bucket.name}/x?cache-buster=1").body == b"original"
