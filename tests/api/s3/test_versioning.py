"""Versions and delete markers through the S3 API."""

from __future__ import annotations

import base64
from contextlib import closing

import pytest

from blockstore.gateway.objects import writing
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.s3.objects import deleting, get_put
from blockstore.models.bucket import encode_meta
from tests.support.s3 import harness
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import PUBLIC, raises_s3_error, send, signed
from tests.support.s3.interleaving import run_after
from tests.support.s3.operations import policy_for
from tests.support.s3.versions import BucketClient, in_days

TAGGING = {"TagSet": [{"Key": "a", "Value": "1"}]}


@pytest.fixture
def plain(s3, bucket):
    return BucketClient(s3, bucket.name)


@pytest.fixture
def vault(plain):
    return plain.set_status()


def test_every_write_reports_its_version(vault, s3, store, port):
    store.create_bucket("origin").put("x", b"foreign")
    completion = vault.upload_parts("x")
    contents = {vault.put("x", body): body for body in (b"small", bytes(300_000))}
    first = next(iter(contents))
    copied = vault.copy_object(Key="x", CopySource=f"{vault.name}/x?versionId={first}")
    assert copied["CopySourceVersionId"] == first
    contents[copied["VersionId"]] = b"small"
    contents[vault.copy_object(Key="x", CopySource="origin/x")["VersionId"]] = b"foreign"
    contents[post_form(port, vault.name, presign(s3, vault.name, "x")).headers["x-amz-version-id"]] = b"data"
    for _ in range(2):
        contents[vault.complete_multipart_upload(**completion)["VersionId"]] = b"1"
    assert vault.ids() == list(reversed(contents))
    assert {version: vault.get("x", VersionId=version) for version in contents} == contents


def test_noncurrent_version_supports_every_read(vault):
    old = {"Key": "x.png", "VersionId": vault.put("x.png", b"older")}
    vault.put("x.png", b"new")
    vault.put_object_tagging(**old, Tagging=TAGGING)
    assert vault.get_object_tagging(**old)["TagSet"] == TAGGING["TagSet"]
    assert vault.get_object_tagging(Key="x.png")["TagSet"] == []
    assert len(vault.ids()) == 2
    vault.delete_object(Key="x.png")
    head = vault.head_object(**old)
    assert (head["VersionId"], head["ContentType"]) == (old["VersionId"], "image/png")
    assert vault.get_object(**old, Range="bytes=-2")["Body"].read() == b"er"
    assert vault.get_object(**old, PartNumber=1)["Body"].read() == b"older"
    assert vault.get_object_attributes(**old, ObjectAttributes=["ObjectSize"])["ObjectSize"] == 5
    vault.put_object_acl(**old, ACL="private")
    assert len(vault.get_object_acl(**old)["Grants"]) == 1
    upload, source = vault.create_multipart_upload(Key="y")["UploadId"], {"Bucket": vault.name, **old}
    part = vault.upload_part_copy(Key="y", UploadId=upload, PartNumber=1, CopySource=source)
    assert (part["CopySourceVersionId"], part["CopyPartResult"]["ETag"]) == (old["VersionId"], head["ETag"])


def test_delete_marker_hides_the_object_until_it_is_deleted(vault, send_signed):
    vault.put("x")
    marker = vault.delete_object(Key="x")["VersionId"]
    for method in ("GET", "HEAD"):
        for query, status in (("", 404), (f"?versionId={marker}", 405)):
            response = send_signed(method, f"/{vault.name}/x{query}")
            assert (response.status, response.headers["x-amz-delete-marker"]) == (status, "true")
            assert response.headers["x-amz-version-id"] == marker
    assert "x-amz-delete-marker" not in send_signed("GET", f"/{vault.name}/other").headers
    with raises_s3_error("InvalidRequest"):
        vault.copy_object(Key="y", CopySource=f"{vault.name}/x?versionId={marker}")
    with raises_s3_error("PreconditionFailed"):
        vault.delete_object(Key="x", IfMatch="*")
    assert vault.delete_object(Key="x", VersionId=marker)["DeleteMarker"]
    assert "DeleteMarker" not in vault.delete_object(Key="x", VersionId=marker)
    assert vault.get("x") == b"1"
    for code, version in (("NoSuchVersion", marker), ("NoSuchVersion", "null"), ("InvalidArgument", "z")):
        with raises_s3_error(code):
            vault.get("x", VersionId=version)


def test_suspension_replaces_only_the_null_version(plain):
    assert plain.put("x", b"before") is None
    kept = plain.set_status().put("x")
    assert plain.get("x", VersionId="null") == b"before"
    assert plain.set_status("Suspended").put("x", b"after") is None
    assert plain.get_bucket_versioning()["Status"] == "Suspended"
    assert plain.ids() == ["null", kept]
    assert plain.delete_object(Key="x")["VersionId"] == "null"
    assert (plain.ids(), plain.ids("DeleteMarkers")) == ([kept], ["null"])


def test_batch_reports_versions_markers_and_errors(vault):
    first, second, third = (vault.put("x") for _ in range(3))
    versions = [{"Key": "x", "VersionId": version} for version in (third, second)]
    refused = [{"Key": "x", "VersionId": first, "Size": 9}, {"Key": "x", "VersionId": "z"}]
    result = vault.delete_objects(Delete={"Objects": [*versions, {"Key": "missing"}, *refused]})
    [marker] = vault.ids("DeleteMarkers")
    assert result["Deleted"] == [
        *versions,
        {"Key": "missing", "DeleteMarker": True, "DeleteMarkerVersionId": marker},
    ]
    assert [error["Code"] for error in result["Errors"]] == ["PreconditionFailed", "InvalidArgument"]
    assert vault.ids() == [first]


@pytest.mark.parametrize("is_versioned", [False, True])
def test_conditions_apply_to_the_named_version(plain, is_versioned):
    etag = plain.put_object(Key="x", Body=b"old")["ETag"]
    remaining = [plain.set_status().put("x")] if is_versioned else []
    with raises_s3_error("PreconditionFailed"):
        plain.delete_object(Key="x", VersionId="null", IfMatch="other")
    plain.delete_object(Key="x", VersionId="null", IfMatch=etag)
    assert plain.ids() == remaining


def test_batch_deletes_many_null_versions_of_an_unversioned_bucket(plain, bucket, monkeypatch):
    monkeypatch.setattr(deleting, "STEPS_MAX", 2)
    for number in range(6):
        bucket.put(str(number), b"")
    objects = [{"Key": str(number), "VersionId": "null"} for number in range(1, 9)]
    assert plain.delete_objects(Delete={"Objects": objects})["Deleted"] == objects
    assert [info.name for info in bucket.list()] == ["0"]


@pytest.mark.parametrize("step", [(OpenBucket, "fetch_versioning"), (deleting, "_plan_unversioned")])
@pytest.mark.parametrize("change", ["", "put_object", "delete_object"])
def test_null_version_is_deleted_although_versioning_begins_meanwhile(plain, monkeypatch, step, change):
    plain.put("x")
    created = []

    def enable():
        plain.set_status()
        if change:
            created.append(getattr(plain, change)(Key="x")["VersionId"])

    run_after(monkeypatch, *step, enable)
    plain.delete_object(Key="x", VersionId="null")
    assert plain.get_bucket_versioning()["Status"] == "Enabled"
    assert plain.ids() + plain.ids("DeleteMarkers") == created


@pytest.mark.parametrize(("delimiter", "deletes"), [("", False), ("", True), ("/", False)])
def test_pages_neither_skip_nor_repeat(vault, bucket, delimiter, deletes):
    bucket.put(".snapshots/unreachable", b"")
    expected = []
    for name in ("z", "d/2", "d/1", "a +%"):
        expected.append((name, vault.put(name), False))
        vault.set_status("Suspended").put(name)
        expected += [
            (name, "null", False),
            (name, vault.set_status().delete_object(Key=name)["VersionId"], True),
        ]
    if delimiter:
        expected[3:9] = ["d/"]
    listed, paginator = [], vault.s3.get_paginator("list_object_versions")
    for page in paginator.paginate(Bucket=vault.name, Delimiter=delimiter, MaxKeys=1):
        listed += [folder["Prefix"] for folder in page.get("CommonPrefixes", [])]
        for row in page.get("Versions", []) + page.get("DeleteMarkers", []):
            listed.append((row["Key"], row["VersionId"], row["IsLatest"]))
            if deletes and not row["IsLatest"]:
                vault.delete_object(Key=row["Key"], VersionId=row["VersionId"])
    assert listed == expected[::-1]
    if not deletes:
        [oldest] = vault.list_object_versions(KeyMarker="z", VersionIdMarker="null")["Versions"]
        assert oldest["VersionId"] == expected[0][1]


def test_no_token_reaches_hidden_keys(vault, send_signed):
    vault.put("secret")
    vault.delete_object(Key="secret")
    for start in (b"\0", b"\0z", b"\0zsecret"):
        page = vault.list_objects_v2(ContinuationToken=base64.urlsafe_b64encode(start).decode(), MaxKeys=1)
        assert (page["KeyCount"], page["IsTruncated"]) == (0, False)
    for suffix in ("?prefix=%00z", "?marker=%00", "?versions=&key-marker=%00z", "/%00zsecret%00%21m"):
        assert send_signed("GET", f"/{vault.name}{suffix}").code == "InvalidURI"


@pytest.mark.parametrize("is_null", [False, True])
def test_native_etag_survives_promotion_tags_and_locks(plain, bucket, monkeypatch, is_null):
    if not is_null:
        plain.set_status()
    bucket.put("x", b"native")
    etag = plain.head_object(Key="x")["ETag"]
    plain.delete_object(Key="x", VersionId=plain.set_status().put("x"))
    assert plain.head_object(Key="x")["ETag"] == plain.list_objects_v2()["Contents"][0]["ETag"] == etag
    bucket.snapshot("s")
    [listed] = plain.list_objects_v2(Prefix=".snapshots/s/")["Contents"]
    assert listed["ETag"] == plain.head_object(Key=listed["Key"])["ETag"] == f'"{bucket.stat("x").etag}"'
    plain.put_object_tagging(Key="x", Tagging=TAGGING)
    hold = plain.set_lock().put_object_legal_hold
    run_after(
        monkeypatch, get_put, "check_write_conditions", lambda: hold(Key="x", LegalHold={"Status": "ON"})
    )
    plain.put("x", IfMatch=etag)
    assert [row["ETag"] for row in plain.list_object_versions()["Versions"]][1:] == [etag]


def test_version_with_old_metadata_is_dated_by_its_creation(vault, monkeypatch):
    vault.delete_object(Key="x")
    monkeypatch.setattr(writing, "encode_meta", lambda entries, _: encode_meta(entries, 1e9))
    vault.put("x")
    page = vault.list_object_versions()
    created = page["Versions"][0]["LastModified"]
    assert created >= page["DeleteMarkers"][0]["LastModified"] > in_days(-1)
    for described in (vault.head_object(Key="x"), *vault.list_objects_v2()["Contents"]):
        assert described["LastModified"] == created.replace(microsecond=0)


@pytest.mark.parametrize("name", [PUBLIC, "public-by-acl"])
def test_versions_are_public_only_by_policy(store, store_path, key, bucket, name):
    outsider = store.create_access_key(f"outside-{name}", "write", buckets=[bucket.name])
    with harness.gateway(store_path, allows_policies=True) as port, closing(harness.client(port, key)) as s3:
        site = BucketClient(s3, name)
        site.create_bucket(ACL="private" if name == PUBLIC else "public-read")
        site.put_object(Key="x", Body=b"unversioned")
        assert {
            send(port, "GET", f"/{name}{path}").status for path in ("?versions", "/x?versionId=null")
        } == {200}
        old = f"/{name}/x?versionId={site.set_status().put('x')}"
        site.put("x")
        copy = signed(port, outsider, "PUT", f"/{bucket.name}/x", b"", {"x-amz-copy-source": old})

        def fetch_statuses():
            reads = {
                send(port, "GET", target).status
                for target in (old, f"/{name}?versions", f"/{name}/x?versionId=null")
            }
            return reads | {send(port, "PUT", f"/{bucket.name}/x", b"", copy).status}

        assert send(port, "GET", f"/{name}/x").status == 200
        assert fetch_statuses() == {403}
        site.put_bucket_policy(Policy=policy_for(name, ["s3:GetObjectVersion", "s3:ListBucketVersions"]))
        assert fetch_statuses() == {200}
        assert send(port, "GET", f"{old}&attributes").status == 403


@pytest.mark.parametrize("is_locked", [False, True])
def test_bucket_with_only_a_marker_is_not_empty(vault, is_locked):
    if is_locked:
        vault.set_lock()
    marker = vault.delete_object(Key="never existed")["VersionId"]
    with raises_s3_error("BucketNotEmpty"):
        vault.delete_bucket()
    vault.delete_object(Key="never existed", VersionId=marker)
    vault.delete_bucket()
    with raises_s3_error("NoSuchBucket"):
        vault.get_bucket_versioning()
