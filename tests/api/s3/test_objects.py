"""Objects, buckets and copies, as boto3 sees them."""

from __future__ import annotations

import hashlib
import random
from datetime import UTC, datetime, timedelta

import pytest
import trio

from blockstore.codec.checksum import crc32c
from blockstore.errors import Unavailable
from blockstore.gateway.objects import buckets
from blockstore.ids import KiB, MiB
from tests.support.equal_checksums import with_own_crc
from tests.support.s3.harness import raises_s3_error, send, signed

NAMES = ["a b+c%20d", "über/ß//x", "../up", "/lead", "line\nbreak", "<&>\"'", "?#=;", "dir/", "é" * 512]


def get(s3, bucket, name, **options):
    return s3.get_object(Bucket=bucket.name, Key=name, **options)["Body"].read()


@pytest.mark.parametrize("size", [0, 1, 128 * KiB, 128 * KiB + 1, 4 * MiB, 9 * MiB + 5])
def test_put_and_get_with_md5_etag_and_ranges(s3, bucket, size):
    value = random.Random(size).randbytes(size)
    response = s3.put_object(Bucket=bucket.name, Key="x", Body=value)
    assert response["ETag"] == f'"{hashlib.md5(value).hexdigest()}"'
    assert get(s3, bucket, "x") == value == bucket.get("x")
    head = s3.head_object(Bucket=bucket.name, Key="x")
    assert (head["ETag"], head["ContentLength"]) == (response["ETag"], size)
    for text, part in {
        "0-0": value[:1],
        "0-": value,
        "-3": value[-3:],
        f"{size // 2}-99999999": value[size // 2 :],
    }.items():
        if size:
            assert get(s3, bucket, "x", Range=f"bytes={text}") == part
    for text in (f"{size}-", "-0"):
        with raises_s3_error("InvalidRange"):
            get(s3, bucket, "x", Range=f"bytes={text}")
    assert get(s3, bucket, "x", Range="bytes=5-2") == value  # An invalid range is ignored.


def test_special_characters_in_keys_are_preserved(s3, bucket):
    for name in NAMES:
        s3.put_object(Bucket=bucket.name, Key=name, Body=name.encode())
        s3.copy_object(Bucket=bucket.name, Key="copy", CopySource={"Bucket": bucket.name, "Key": name})
        assert get(s3, bucket, name) == bucket.get(name) == bucket.get("copy") == name.encode()
    s3.delete_object(Bucket=bucket.name, Key="copy")
    for listing in (s3.list_objects, s3.list_objects_v2):
        assert [entry["Key"] for entry in listing(Bucket=bucket.name)["Contents"]] == sorted(NAMES)
    response = s3.delete_objects(
        Bucket=bucket.name, Delete={"Objects": [{"Key": entry} for entry in [*NAMES, "none"]]}
    )
    assert [entry["Key"] for entry in response["Deleted"]] == [*NAMES, "none"]
    assert not list(bucket.list())
    with raises_s3_error("KeyTooLongError"):
        s3.put_object(Bucket=bucket.name, Key="é" * 513)


def test_headers_and_metadata_round_trip(s3, bucket):
    headers = {
        "ContentType": "text/csv",
        "CacheControl": "no-store",
        "ContentEncoding": "gzip",
        "Metadata": {"a": "1  2"},
    }
    s3.put_object(Bucket=bucket.name, Key="x", **headers)
    assert headers.items() <= s3.head_object(Bucket=bucket.name, Key="x").items()
    assert bucket.stat("x").metadata["a"] == "1  2"
    assert s3.get_object(Bucket=bucket.name, Key="x", ResponseContentType="a/b")["ContentType"] == "a/b"
    with raises_s3_error("MetadataTooLarge"):
        s3.put_object(Bucket=bucket.name, Key="x", Metadata={"a": "x" * 8_000})


def test_metadata_cannot_inject_headers(send_signed, bucket):
    bucket.put(
        "x",
        b"",
        metadata={"a": "1\r\nSet-Cookie: 1", "b\r\nSet-Cookie": "1", ":content-type": "\n", "c": "ü"},
    )
    response = send_signed("GET", f"/{bucket.name}/x?response-cache-control=%0D%0ASet-Cookie%3A%201")
    assert (response.status, response.headers["Set-Cookie"], response.headers["x-amz-missing-meta"]) == (
        200,
        None,
        "1",
    )
    assert response.headers["x-amz-meta-c"].encode("latin-1").decode() == "ü"


def test_stale_md5_is_not_used_as_etag(s3, bucket):
    s3.put_object(Bucket=bucket.name, Key="x", Body=b"1")
    bucket.put("x", b"2", metadata=bucket.stat("x").metadata)
    assert s3.head_object(Bucket=bucket.name, Key="x")["ETag"] == f'"{bucket.stat("x").etag}"'


@pytest.mark.parametrize("mode", ["r+b", "ab"])
def test_an_edit_that_keeps_the_crc_changes_the_etag(s3, bucket, mode):

    old = with_own_crc(b"old")
    etag = s3.put_object(Bucket=bucket.name, Key="x", Body=old, ContentType="a/b")["ETag"]
    with bucket.open("x", mode) as file:
        file.write(with_own_crc(b"new") if mode == "r+b" else with_own_crc(old)[len(old) :])
    assert crc32c(bucket.get("x")) == crc32c(old)
    head = s3.head_object(Bucket=bucket.name, Key="x")
    assert (head["ETag"] != etag, head["ContentType"]) == (True, "a/b")


def test_conditional_reads(s3, bucket):
    etag = s3.put_object(Bucket=bucket.name, Key="x", Body=b"1")["ETag"]
    before, after = (datetime.now(UTC) + timedelta(days=days) for days in (-1, 1))
    for condition in (
        {"IfMatch": etag},
        {"IfNoneMatch": '"0"'},
        {"IfModifiedSince": before},
        {"IfUnmodifiedSince": after},
    ):
        assert get(s3, bucket, "x", **condition) == b"1"
    for code, failing_condition in [
        ("PreconditionFailed", {"IfMatch": '"0"'}),
        ("PreconditionFailed", {"IfUnmodifiedSince": before}),
        ("304", {"IfNoneMatch": etag}),
        ("304", {"IfModifiedSince": after}),
    ]:
        with raises_s3_error(code):
            get(s3, bucket, "x", **failing_condition)


def test_if_range_resumes_only_same_version(send_signed, bucket):
    etag = send_signed("PUT", f"/{bucket.name}/x", b"12").headers["ETag"]
    rest = {"Range": "bytes=1-", "If-Range": etag}
    assert send_signed("GET", f"/{bucket.name}/x", headers=rest).body == b"2"
    bucket.put("x", b"34")
    assert send_signed("GET", f"/{bucket.name}/x", headers=rest).body == b"34"


def test_conditional_writes(s3, bucket):
    target = {"Bucket": bucket.name, "Key": "x"}
    with raises_s3_error("NoSuchKey"):
        s3.put_object(**target, IfMatch='"0"')
    etag = s3.put_object(**target, Body=b"1", IfNoneMatch="*")["ETag"]
    with raises_s3_error("PreconditionFailed"):
        s3.put_object(**target, Body=b"2", IfNoneMatch="*")
    s3.put_object(**target, Body=b"3", IfMatch=etag)
    for change in (s3.put_object, s3.delete_object):
        with raises_s3_error("PreconditionFailed"):
            change(**target, IfMatch=etag)
    assert bucket.get("x") == b"3"


@pytest.mark.parametrize("condition", [{"If-None-Match": "*"}, {"If-Match": "*"}])
def test_condition_is_rechecked_after_body_is_received(port, key, bucket, condition):
    if "If-Match" in condition:
        bucket.put("x", b"0")
    value, target = bytes(32 * MiB), f"/{bucket.name}/x"

    def pieces():
        yield value[:-1]  # This exceeds the socket buffers, so the condition was already checked.
        bucket.put("x", b"first")
        yield value[-1:]

    headers = signed(port, key, "PUT", target, value, {**condition, "Content-Length": str(len(value))})
    assert send(port, "PUT", target, pieces(), headers).code == "PreconditionFailed"
    assert bucket.get("x") == b"first"


@pytest.mark.parametrize("size", [10, 2 * MiB])
def test_copy_object(s3, store, bucket, size):
    value, second_bucket = random.Random(1).randbytes(size), store.create_bucket(f"{bucket.name}-other")
    etag = s3.put_object(Bucket=bucket.name, Key="x", Body=value, Metadata={"a": "1"})["ETag"]
    source = {"CopySource": f"{bucket.name}/x"}
    for target in (bucket, second_bucket):
        assert s3.copy_object(Bucket=target.name, Key="y", **source)["CopyObjectResult"]["ETag"] == etag
        head = s3.head_object(Bucket=target.name, Key="y")
        assert (target.get("y"), head["ETag"], head["Metadata"]) == (value, etag, {"a": "1"})
    with raises_s3_error("InvalidRequest"):
        s3.copy_object(Bucket=bucket.name, Key="x", **source)
    with raises_s3_error("PreconditionFailed"):
        s3.copy_object(Bucket=bucket.name, Key="z", CopySourceIfNoneMatch=etag, **source)
    s3.copy_object(Bucket=bucket.name, Key="x", MetadataDirective="REPLACE", Metadata={"b": "2"}, **source)
    head = s3.head_object(Bucket=bucket.name, Key="x")
    assert (bucket.get("x"), head["ETag"], head["Metadata"]) == (value, etag, {"b": "2"})
    with raises_s3_error("NoSuchBucket"):
        s3.copy_object(Bucket=bucket.name, Key="z", CopySource="nowhere/x")


@pytest.mark.parametrize("size", [10, 2 * MiB])
def test_snapshot_is_read_only_folder(s3, bucket, size):
    value, old = random.Random(1).randbytes(size), ".snapshots/monday/x"
    bucket.put("x", value)
    bucket.snapshot("monday")
    bucket.delete("x")
    assert get(s3, bucket, old) == value
    for change in (s3.put_object, s3.delete_object, s3.create_multipart_upload):
        with raises_s3_error("AccessDenied"):
            change(Bucket=bucket.name, Key=old)
    response = s3.delete_objects(Bucket=bucket.name, Delete={"Objects": [{"Key": old}]})
    assert [error["Code"] for error in response["Errors"]] == ["AccessDenied"]
    for missing in (".snapshots/sunday/x", ".snapshots/monday/", ".snapshots/monday/y"):
        with raises_s3_error("NoSuchKey"):
            get(s3, bucket, missing)
    s3.copy_object(Bucket=bucket.name, Key="x", CopySource=f"{bucket.name}/{old}")
    bucket.delete_snapshot("monday")
    assert bucket.get("x") == value


def test_bucket_with_objects_or_snapshots_cannot_be_deleted(s3, store):
    s3.create_bucket(Bucket="going")
    with raises_s3_error("BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket="going")
    bucket = store.bucket("going")
    bucket.put("x", b"1")
    with raises_s3_error("BucketNotEmpty"):
        s3.delete_bucket(Bucket="going")
    bucket.snapshot("monday")
    bucket.delete("x")
    with raises_s3_error("BucketNotEmpty"):
        s3.delete_bucket(Bucket="going")
    bucket.delete_snapshot("monday")
    s3.create_multipart_upload(Bucket="going", Key="never completed")
    s3.delete_bucket(Bucket="going")
    assert "going" not in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
    for operation in (s3.list_objects_v2, s3.delete_bucket, s3.get_bucket_location):
        with raises_s3_error("NoSuchBucket"):
            operation(Bucket="going")


def test_name_resolves_to_recreated_bucket(s3, store, bucket):
    for value in (b"1", b"2"):
        store.delete_bucket(bucket.name)
        store.create_bucket(bucket.name).put("x", value)
        assert get(s3, bucket, "x") == value
    store.delete_bucket(bucket.name)
    recreated = store.create_bucket(bucket.name)
    with raises_s3_error("ServiceUnavailable"):  # Clients retry this error.
        s3.put_object(Bucket=bucket.name, Key="x", Body=b"3")
    s3.put_object(Bucket=bucket.name, Key="x", Body=b"3")
    assert recreated.get("x") == b"3"


def test_file_tree_is_not_served_as_bucket(s3, store):
    store.create_file_tree("a-tree")
    with raises_s3_error("NoSuchBucket"):
        s3.list_objects_v2(Bucket="a-tree")
    with raises_s3_error("BucketAlreadyExists"):
        s3.create_bucket(Bucket="a-tree")


def test_unsupported_features_are_rejected(s3, bucket):
    target = {"Bucket": bucket.name, "Key": "x"}
    bucket.put("x", b"1")
    for options in (
        {"ServerSideEncryption": "AES256"},
        {"ACL": "public-read"},
        {"WriteOffsetBytes": 1},
    ):
        with raises_s3_error("NotImplemented"):
            s3.put_object(**target, Body=b"2", **options)
    with raises_s3_error("NotImplemented"):
        s3.put_bucket_versioning(
            Bucket=bucket.name, VersioningConfiguration={"Status": "Enabled", "MFADelete": "Enabled"}
        )
    with raises_s3_error("NoSuchVersion"):
        s3.delete_object(**target, VersionId="7")
    with raises_s3_error("NoSuchBucketPolicy"):
        s3.get_bucket_policy(Bucket=bucket.name)
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket.name)
    assert s3.get_object_tagging(**target)["TagSet"] == []
    assert s3.get_object_acl(**target)["Grants"][0]["Permission"] == "FULL_CONTROL"
    assert get(s3, bucket, "x", VersionId="null") == b"1"


@pytest.mark.parametrize(
    ("method", "target", "body", "headers", "code"),
    [
        ("GET", "/B/%ff", b"", {}, "InvalidURI"),
        ("GET", "/B/%00u", b"", {}, "InvalidURI"),
        ("GET", "/B?prefix=%00", b"", {}, "InvalidURI"),
        ("GET", "/B?max-keys=-1", b"", {}, "InvalidArgument"),
        ("GET", "/B?continuation-token=%C3%BC&list-type=2", b"", {}, "InvalidArgument"),
        ("GET", "/B?encoding-type=rot13", b"", {}, "InvalidArgument"),
        ("GET", "/B?acl=&uploads=", b"", {}, "InvalidRequest"),
        ("GET", "/B/%3Cx%3E%01", b"", {}, "NoSuchKey"),
        ("GET", "/%3Cx%3E/x", b"", {}, "NoSuchBucket"),
        ("PUT", "/a_b", b"", {}, "InvalidBucketName"),
        ("PATCH", "/B/x", b"", {}, "MethodNotAllowed"),
        ("DELETE", "/", b"", {}, "MethodNotAllowed"),
        ("POST", "/B?delete=", b"<Delete>", {}, "MalformedXML"),
        ("POST", "/B?delete=", b'<!DOCTYPE a [<!ENTITY b "c">]><Delete/>', {}, "MalformedXML"),
        ("POST", "/B?delete=", b"<Delete><Object/></Delete>", {}, "MalformedXML"),
        ("POST", "/B?delete=", b" " * (2 * MiB + 1), {}, "MaxMessageLengthExceeded"),
        ("PUT", "/B/x?partNumber=1", b"1", {}, "NotImplemented"),
        ("PUT", "/B/x?partNumber=1&uploadId=%3C", b"1", {}, "NoSuchUpload"),
        ("PUT", "/B/x", b"", {"x-amz-copy-source": "B"}, "InvalidArgument"),
        ("PUT", "/B/x", b"1", {"x-amz-meta-": "1"}, "InvalidArgument"),
        ("PUT", "/B/x", b"1", {"Content-MD5": "?"}, "InvalidDigest"),
        ("PUT", "/B/x", b"", {"Content-Length": str(6 << 30), "Expect": "100-continue"}, "EntityTooLarge"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_invalid_request_returns_s3_error_code(send_signed, store, method, target, body, headers, code):
    bucket = store.create_bucket("nonsense", exist_ok=True)
    assert send_signed(method, target.replace("/B", "/nonsense"), body, headers).code == code
    assert not list(bucket.list())


def test_a_put_that_races_with_deleting_its_bucket_is_not_acknowledged(s3, bucket, monkeypatch):
    check_empty, checks = buckets._check_empty, []

    async def put_after_the_last_look(session):
        await check_empty(session)
        checks.append(1)
        if len(checks) == 2:
            with pytest.raises(Unavailable):
                await trio.to_thread.run_sync(lambda: bucket.put("x", b"1", timeout=0.2))

    monkeypatch.setattr(buckets, "_check_empty", put_after_the_last_look)
    s3.delete_bucket(Bucket=bucket.name)
    assert len(checks) == 2
