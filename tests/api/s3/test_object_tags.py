"""Object tags: they change nothing else about an object, and never disturb a concurrent write."""

from __future__ import annotations

import pytest

from blockstore.gateway.objects import expected_version
from blockstore.gateway.s3.objects import tagging
from blockstore.ids import MiB
from tests.support.s3 import harness
from tests.support.s3.harness import raises_s3_error
from tests.support.s3.interleaving import run_after


def tags_of(s3, bucket, name="x"):
    return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(Bucket=bucket.name, Key=name)["TagSet"]}


def put_tags(s3, bucket, name="x", **tags):
    tag_set = [{"Key": key, "Value": value} for key, value in tags.items()]
    s3.put_object_tagging(Bucket=bucket.name, Key=name, Tagging={"TagSet": tag_set})


def test_tags_of_a_put_can_be_replaced_and_deleted(s3, bucket):
    target = {"Bucket": bucket.name, "Key": "x"}
    s3.put_object(**target, Body=b"1", Tagging="b=%C3%BC+2&a=")
    assert tags_of(s3, bucket) == {"a": "", "b": "ü 2"}
    response = s3.get_object(**target)
    assert (response["TagCount"], response["Metadata"], response["Body"].read()) == (2, {}, b"1")
    put_tags(s3, bucket, c="3")
    assert tags_of(s3, bucket) == {"c": "3"}
    s3.delete_object_tagging(**target)
    assert tags_of(s3, bucket) == {}
    assert "TagCount" not in s3.head_object(**target)
    with raises_s3_error("NoSuchKey"):
        put_tags(s3, bucket, "missing", a="1")
    with raises_s3_error("InvalidTag"):
        s3.put_object(**target, Body=b"2", Tagging="a=1&a=2")
    assert bucket.get("x") == b"1"


@pytest.mark.parametrize("is_native", [False, True])
def test_changing_tags_keeps_the_etag_time_and_checksum(s3, bucket, is_native):
    target = {"Bucket": bucket.name, "Key": "x"}
    bucket.put("x", b"1") if is_native else s3.put_object(**target, Body=b"1")

    def describe():
        head = s3.head_object(**target, ChecksumMode="ENABLED")
        listed = s3.list_objects_v2(Bucket=bucket.name)["Contents"]
        return head["ETag"], head.get("ChecksumCRC32"), listed, bucket.stat("x").modified

    before = describe()
    for tags in ({"a": "1"}, {"a": "2"}, {}):
        put_tags(s3, bucket, **tags)
        assert describe() == before
    if is_native:
        etag = bucket.put("x", b"1", metadata=bucket.stat("x").metadata).etag
        assert s3.head_object(**target)["ETag"] == f'"{etag}"'


@pytest.mark.parametrize("is_deleted", [False, True])
def test_tagging_does_not_restore_a_replaced_object(s3, bucket, monkeypatch, is_deleted):
    bucket.put("x", b"old", metadata={"version": "old"})
    if is_deleted:
        run_after(monkeypatch, tagging, "stat_object", lambda: bucket.delete("x"))
        with raises_s3_error("NoSuchKey"):
            put_tags(s3, bucket, a="1")
        assert not bucket.exists("x")
        return
    run_after(monkeypatch, tagging, "stat_object", lambda: bucket.put("x", b"new", metadata={"v": "new"}))
    put_tags(s3, bucket, a="1")
    response = s3.get_object(Bucket=bucket.name, Key="x")
    assert (response["Body"].read(), response["Metadata"], response["TagCount"]) == (b"new", {"v": "new"}, 1)


@pytest.mark.parametrize("write", ["small", "large", "copy", "complete", "delete"])
def test_tagging_does_not_fail_a_conditional_write(s3, bucket, monkeypatch, write):
    target = {"Bucket": bucket.name, "Key": "x"}
    bucket.put("source", b"new")
    condition = {"IfMatch": f'"{bucket.put("x", b"old").etag}"'}
    upload = {**target, "UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"new")["ETag"]}]
    run_after(
        monkeypatch,
        "blockstore.gateway.s3.objects.conditions",
        "stat_object",
        lambda: put_tags(s3, bucket, a="1"),
    )
    if write == "delete":
        s3.delete_object(**target, **condition)
        assert not bucket.exists("x")
        return
    if write == "copy":
        s3.copy_object(**target, CopySource=f"{bucket.name}/source", **condition)
    elif write == "complete":
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **condition)
    else:
        s3.put_object(**target, Body=b"new" + bytes(MiB if write == "large" else 0), **condition)
    assert (bucket.get("x")[:3], tags_of(s3, bucket)) == (b"new", {})


def test_conditional_put_fails_after_a_put_of_the_same_bytes(s3, bucket, monkeypatch):
    target = {"Bucket": bucket.name, "Key": "x"}
    etag = s3.put_object(**target, Body=b"old")["ETag"]
    run_after(
        monkeypatch,
        "blockstore.gateway.s3.objects.conditions",
        "stat_object",
        lambda: s3.put_object(**target, Body=b"old"),
    )
    with raises_s3_error("PreconditionFailed"):
        s3.put_object(**target, Body=b"new", IfMatch=etag)


def test_large_put_is_retryable_if_tags_change_just_before_its_commit(s3, bucket, monkeypatch):
    put = {"Bucket": bucket.name, "Key": "x", "Body": bytes(MiB), "IfMatch": bucket.put("x", b"old").etag}
    run_after(monkeypatch, expected_version, "stat_object", lambda: put_tags(s3, bucket, a="1"))
    with raises_s3_error("ServiceUnavailable"):
        s3.put_object(**put)
    s3.put_object(**put)


@pytest.mark.parametrize("is_same_bucket", [True, False])
def test_copy_follows_the_tagging_directive(s3, store, bucket, is_same_bucket):
    other = bucket if is_same_bucket else store.create_bucket(f"{bucket.name}-other")
    s3.put_object(Bucket=bucket.name, Key="x", Body=b"1", Tagging="a=1")
    copy = {"Bucket": other.name, "Key": "y", "CopySource": f"{bucket.name}/x"}
    for options, tags in [
        ({}, {"a": "1"}),
        ({"MetadataDirective": "REPLACE"}, {"a": "1"}),
        ({"TaggingDirective": "REPLACE", "Tagging": "b=2"}, {"b": "2"}),
        ({"TaggingDirective": "REPLACE"}, {}),
    ]:
        s3.copy_object(**copy, **options)
        assert tags_of(s3, other, "y") == tags
    with raises_s3_error("InvalidRequest"):
        s3.copy_object(**copy, Tagging="b=2")


def test_tags_are_hidden_from_public_readers(s3, store, port, bucket):
    public = store.create_bucket(harness.PUBLIC)
    public.put("untagged", b"1")
    for target, status in {"/untagged?tagging": 200, "?tagging": 404, "?cors": 404, "?policy": 404}.items():
        assert harness.send(port, "GET", f"/{public.name}{target}").status == status  # as in release 0.2.0
    s3.put_object(Bucket=public.name, Key="x", Body=b"1", Tagging="secret=1")
    response = harness.send(port, "GET", f"/{public.name}/x")
    assert (response.status, response.headers.get("x-amz-tagging-count")) == (200, None)
    assert harness.send(port, "GET", f"/{public.name}/x?tagging").status == 403
    stranger = harness.client(port, store.create_access_key("stranger", "edit", buckets=[bucket.name]))
    assert "TagCount" not in stranger.head_object(Bucket=public.name, Key="x")
    stranger.copy_object(Bucket=bucket.name, Key="x", CopySource=f"{public.name}/x")
    stranger.close()
    assert tags_of(s3, bucket) == {}


def test_tags_that_do_not_fit_are_refused(s3, bucket):
    info = bucket.put("x", b"1", metadata={"a": "x" * 8_100})
    with raises_s3_error("MetadataTooLarge"):
        put_tags(s3, bucket, a="y" * 200)
    assert bucket.stat("x") == info


def test_tags_are_refused_where_they_have_no_effect(send_signed, bucket):
    assert send_signed("PUT", "/tagged-bucket", headers={"x-amz-tagging": "a=1"}).status == 501
