"""Decoding of the `x-amz-copy-source` header."""

from __future__ import annotations

import pytest


@pytest.fixture
def sources(bucket):
    for name in ("a b", "a+b", "a%2Bb"):
        bucket.put(name, name.encode())


@pytest.mark.parametrize(
    ("encoded", "name"),
    [("a+b", "a b"), ("a%20b", "a b"), ("a%2Bb", "a+b"), ("a%252Bb", "a%2Bb"), ("a+b?versionId=null", "a b")],
)
def test_copy_source_is_form_decoded(send_signed, bucket, sources, encoded, name):
    headers = {"x-amz-copy-source": f"{bucket.name}/{encoded}"}
    assert send_signed("PUT", f"/{bucket.name}/copy", headers=headers).status == 200
    assert bucket.get("copy") == name.encode()


def test_plus_is_a_space_in_the_source_of_a_part(send_signed, s3, bucket, sources):
    target = {"Bucket": bucket.name, "Key": "copy"}
    upload_id = s3.create_multipart_upload(**target)["UploadId"]
    headers = {"x-amz-copy-source": f"{bucket.name}/a+b"}
    assert (
        send_signed("PUT", f"/{bucket.name}/copy?partNumber=1&uploadId={upload_id}", headers=headers).status
        == 200
    )
    etag = s3.list_parts(**target, UploadId=upload_id)["Parts"][0]["ETag"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    s3.complete_multipart_upload(**target, UploadId=upload_id, MultipartUpload=parts)
    assert bucket.get("copy") == b"a b"


def test_plus_never_falls_back_to_the_literal_name(send_signed, bucket):
    bucket.put("a+b", b"another object")
    headers = {"x-amz-copy-source": f"{bucket.name}/a+b"}
    assert send_signed("PUT", f"/{bucket.name}/copy", headers=headers).code == "NoSuchKey"
