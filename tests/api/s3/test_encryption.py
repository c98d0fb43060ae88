"""Server-side encryption through gateways with and without `--encrypted-disks`."""

from __future__ import annotations

from contextlib import closing

import pytest
from botocore.exceptions import ClientError

from tests.support.s3 import harness
from tests.support.s3.harness import raises_s3_error

FIELD, DEFAULT = "ServerSideEncryption", "ApplyServerSideEncryptionByDefault"
AES256 = {FIELD: "AES256"}
RULE = {DEFAULT: {"SSEAlgorithm": "AES256"}, "BucketKeyEnabled": False}


@pytest.fixture(scope="module")
def encrypted(store_path, key):
    with (
        harness.gateway(store_path, has_encrypted_disks=True) as port,
        closing(harness.client(port, key)) as client,
    ):
        yield client


def put_rules(s3, name, *rules):
    s3.put_bucket_encryption(Bucket=name, ServerSideEncryptionConfiguration={"Rules": rules})


def test_writes_accept_aes256_and_responses_report_it(encrypted, bucket):
    put, copy, upload = ({"Bucket": bucket.name, "Key": name} for name in ("put", "copy", "upload"))
    responses = [
        encrypted.put_object(**put, Body=b"data", **AES256),
        encrypted.copy_object(**copy, CopySource=put, **AES256),
        encrypted.head_object(**copy),
        encrypted.create_multipart_upload(**upload, **AES256),
    ]
    upload["UploadId"] = responses[-1]["UploadId"]
    responses.append(encrypted.upload_part_copy(**upload, PartNumber=1, CopySource=put))
    responses.append(encrypted.upload_part(**upload, PartNumber=1, Body=b"data"))
    parts = [{"PartNumber": 1, "ETag": responses[-1]["ETag"]}]
    responses.append(encrypted.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}))
    assert {response[FIELD] for response in responses} == {"AES256"}
    assert [bucket.get(info.name) for info in bucket.list()] == [b"data"] * 3


def test_copy_onto_itself_may_request_only_encryption(encrypted, bucket):
    target = {"Bucket": bucket.name, "Key": "x"}
    bucket.put("x", b"data")
    assert encrypted.copy_object(**target, CopySource=target, **AES256)[FIELD] == "AES256"
    assert bucket.get("x") == b"data"


def test_gateway_without_the_option_claims_no_encryption(s3, encrypted, bucket):
    put_rules(encrypted, bucket.name, RULE)
    encrypted.put_object(Bucket=bucket.name, Key="x", Body=b"old", **AES256)
    with pytest.raises(ClientError, match=r"NotImplemented.*--encrypted-disks"):
        s3.put_object(Bucket=bucket.name, Key="x", Body=b"new", **AES256)
    with pytest.raises(ClientError, match=r"NotImplemented.*--encrypted-disks"):
        put_rules(s3, bucket.name, RULE)
    with raises_s3_error("ServerSideEncryptionConfigurationNotFoundError"):
        s3.get_bucket_encryption(Bucket=bucket.name)
    assert FIELD not in s3.head_object(Bucket=bucket.name, Key="x")
    assert bucket.get("x") == b"old"


@pytest.mark.parametrize(
    "options",
    [
        {FIELD: "aws:kms"},
        AES256 | {"SSEKMSKeyId": "key"},
        {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
    ],
)
def test_customer_keys_and_kms_are_refused(encrypted, bucket, options):
    for write in (encrypted.put_object, encrypted.create_multipart_upload):
        with raises_s3_error("NotImplemented"):
            write(Bucket=bucket.name, Key="x", **options)
    assert list(bucket.list()) == []


def test_bucket_default_is_always_aes256(encrypted, bucket):
    put_rules(encrypted, bucket.name, RULE)
    for default in ({"SSEAlgorithm": "aws:kms"}, {"SSEAlgorithm": "AES256", "KMSMasterKeyID": "key"}):
        with raises_s3_error("NotImplemented"):
            put_rules(encrypted, bucket.name, {DEFAULT: default})
    for rules in ([], [{}], [RULE, RULE]):
        with raises_s3_error("MalformedXML"):
            put_rules(encrypted, bucket.name, *rules)
    with raises_s3_error("NoSuchBucket"):
        put_rules(encrypted, "absent", RULE)
    encrypted.delete_bucket_encryption(Bucket=bucket.name)
    response = encrypted.get_bucket_encryption(Bucket=bucket.name)
    assert response["ServerSideEncryptionConfiguration"] == {"Rules": [RULE]}
