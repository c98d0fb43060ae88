"""Signature version 2 in the `Authorization` header, and what its unsigned parts must not change."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from botocore.auth import HmacV1Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from blockstore.gateway.s3 import service
from blockstore.gateway.s3.auth.signature import parse_signature
from blockstore.runtime.http.messages import HttpRequest
from tests.support.s3.harness import DOMAIN, client, raises_s3_error, send


def sign(key, method, target, headers=None):
    request = AWSRequest(method, f"http://host{target}", dict(headers or {}))
    HmacV1Auth(Credentials(key.name, key.secret)).add_auth(request)
    return dict(request.headers)


def test_client_works_with_version_2(port, key, bucket):
    target = {"Bucket": bucket.name, "Key": "ü +%/x"}
    with closing(client(port, key, signature_version="s3")) as s3:
        s3.put_object(**target, Body=b"1", ContentType="text/plain", Metadata={"a": "b"})
        assert s3.get_object(**target)["Body"].read() == b"1"
        assert s3.list_objects_v2(Bucket=bucket.name)["KeyCount"] == 1
        target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=b"2")["ETag"]}
        s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [part]})
    assert bucket.get(target["Key"]) == b"2"
    wrong = client(port, replace(key, secret="guessed"), signature_version="s3")
    with closing(wrong), raises_s3_error("SignatureDoesNotMatch"):
        wrong.list_buckets()


def test_bucket_in_the_host_is_signed(port, key, bucket):
    headers = sign(key, "PUT", f"/{bucket.name}/x")
    assert send(port, "PUT", "/x", b"1", headers | {"Host": f"other.{DOMAIN}"}).status == 403
    assert send(port, "PUT", "/x", b"1", headers | {"Host": f"{bucket.name}.{DOMAIN}"}).status == 200


@pytest.mark.parametrize("seconds", [-1_000, 1_000])
def test_old_or_future_signature_is_refused(port, key, monkeypatch, seconds):
    monkeypatch.setattr(service, "time", SimpleNamespace(time=lambda: time.time() + seconds))
    assert send(port, "GET", "/", None, sign(key, "GET", "/")).code == "RequestTimeTooSkewed"


def test_amz_date_replaces_the_date_and_headers_are_signed_as_bytes():
    signer = HmacV1Auth(Credentials("key", "secret"))
    date = "Tue, 27 Mar 2007 21:20:26 +0000"
    signature = signer.sign_string(f"PUT\n\n\n\nx-amz-date:{date}\nx-amz-meta-a:ü\n/b/x")
    headers = {"date": "ignored", "x-amz-date": date, "x-amz-meta-a": "ü".encode().decode("latin-1")}
    request = HttpRequest("PUT", b"/b/x", "", headers | {"authorization": f"AWS key:{signature}"}, True)
    parse_signature(request, {}, "").verify(request, "secret", 1_175_030_426)


@pytest.mark.parametrize(
    "added",
    [
        "acl",
        "cors",
        "policy",
        "tagging",
        "partNumber=1",
        "uploadId=1",
        "x-amz-copy-source=a/b",
        "content-type=a",
    ],
)
def test_added_parameter_invalidates_the_signature(port, key, bucket, added):
    target = f"/{bucket.name}/x"
    response = send(port, "PUT", f"{target}?{added}", b"", sign(key, "PUT", target))
    assert response.code == "SignatureDoesNotMatch"


@pytest.mark.parametrize("added", ["attributes", "policyStatus", "publicAccessBlock"])
def test_operation_that_version_2_does_not_sign_is_refused(port, key, bucket, added):
    target = f"/{bucket.name}/x" if added == "attributes" else f"/{bucket.name}"
    response = send(port, "GET", f"{target}?{added}", None, sign(key, "GET", target))
    assert response.code == "InvalidRequest"
    assert b"AWS4-HMAC-SHA256" in response.body


def test_signed_header_cannot_be_hidden_in_another(port, key, bucket):
    target = f"/{bucket.name}/x"
    headers = sign(key, "PUT", target, {"x-amz-meta-a": "1", "x-amz-meta-b": "2"})
    del headers["x-amz-meta-a"], headers["x-amz-meta-b"]
    assert send(port, "PUT", f"{target}?x-amz-meta-a=1%0Ax-amz-meta-b:2", b"", headers).status == 403
