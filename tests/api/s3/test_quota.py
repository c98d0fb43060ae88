"""Quota errors through the S3 gateway."""

from __future__ import annotations

import pytest
from botocore.exceptions import ClientError

from blockstore.api.bucket_totals import fetch_totals
from blockstore.ids import KiB, MiB
from blockstore_cli.volumes.quota import describe_quota
from tests.api.s3.test_multipart import BotoMultipartUpload
from tests.support.s3.harness import raises_s3_error


@pytest.mark.parametrize("n_bytes", [2 * KiB, 3 * MiB])
def test_put_beyond_the_quota_is_a_client_error(s3, bucket, n_bytes):
    bucket.set_quota(bytes=KiB)
    with pytest.raises(ClientError) as raised:
        s3.put_object(Bucket=bucket.name, Key="x", Body=bytes(n_bytes))
    response = raised.value.response
    assert (response["Error"]["Code"], response["ResponseMetadata"]["HTTPStatusCode"]) == (
        "QuotaExceeded",
        403,
    )
    assert list(bucket.list()) == []


def test_full_bucket_refuses_copies_and_parts_until_something_is_deleted(s3, bucket):
    bucket.set_quota(bytes=KiB)
    s3.put_object(Bucket=bucket.name, Key="a", Body=bytes(KiB))
    with raises_s3_error("QuotaExceeded"):
        s3.copy_object(Bucket=bucket.name, Key="b", CopySource=f"{bucket.name}/a")
    upload = BotoMultipartUpload(s3, bucket)
    with raises_s3_error("QuotaExceeded"):
        upload.put(1, bytes(KiB))
    s3.delete_object(Bucket=bucket.name, Key="a")
    upload.complete(upload.put(1, bytes(KiB)))
    assert bucket.get("x") == bytes(KiB)


def test_show_names_the_uploads_that_count(s3, bucket):
    bucket.set_quota(bytes=KiB)
    upload = BotoMultipartUpload(s3, bucket)
    part = upload.put(1, bytes(10))
    assert bucket.facts()["upload_bytes"] == 10
    assert "10 B of unfinished uploads" in describe_quota(bucket.facts())["size quota"]
    upload.complete(part)
    assert "uploads" not in describe_quota(bucket.facts())["size quota"]


def test_du_does_not_use_the_counter_during_an_upload(s3, bucket):
    upload = BotoMultipartUpload(s3, bucket)
    part = upload.put(1, bytes(10))
    assert bucket._run(lambda opened: fetch_totals(opened._session)) is None
    upload.complete(part)
    assert bucket._run(lambda opened: fetch_totals(opened._session)) == (1, 10)
