"""A key that is restricted to a prefix reaches no name outside it."""

from __future__ import annotations

import base64
from contextlib import closing

import pytest
from botocore.exceptions import ClientError

from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import client, raises_s3_error
from tests.support.s3.snapshots import time_name

OUTSIDE = ["a", "in", "in.", "in0", "out/x"]


@pytest.fixture
def name(bucket):
    for object_name in ("in/a", "in/b/c", *OUTSIDE):
        bucket.put(object_name, object_name.encode())
    bucket.snapshot("monday")
    return bucket.name


@pytest.fixture
def limited(store, port, name):
    key = store.create_access_key(f"{name}-key", "write", buckets=[name], prefixes=[(name, "in/")])
    with closing(client(port, key)) as opened:
        yield opened


@pytest.fixture
def monday(bucket, name):
    return f".snapshots/{time_name(bucket.snapshots(), 'monday')}/"


@pytest.mark.parametrize("in_snapshot", [False, True])
def test_no_listing_parameter_leads_outside(limited, name, monday, in_snapshot):
    folder = monday if in_snapshot else ""
    prefix = f"{folder}in/"
    for position in ("", "a", "in", "in/a", "in0", "z", ".snapshots/", f"{folder}a", f"{folder}out/"):
        token = base64.urlsafe_b64encode(position.encode()).decode()
        for delimiter in ("", "/", "n"):
            query = {"Bucket": name, "Prefix": prefix, "Delimiter": delimiter}
            for page in (
                limited.list_objects(**query, Marker=position),
                limited.list_objects_v2(**query, StartAfter=position),
                limited.list_objects_v2(**query, ContinuationToken=token),
                limited.list_object_versions(**query, KeyMarker=position),
            ):
                names = [entry["Key"] for entry in page.get("Contents", []) + page.get("Versions", [])]
                names += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
                assert all(listed.startswith(prefix) for listed in names), (position, delimiter)
                assert position or len(names) == 2
    page = limited.list_objects_v2(Bucket=name, Prefix=prefix, MaxKeys=2)
    assert base64.urlsafe_b64decode(page.get("NextContinuationToken", "")).decode() == ""


def test_wider_listings_are_refused(limited, name, monday):
    for prefix in ("", "in", monday[:-1], monday, ".snapshots/in/"):
        with raises_s3_error("AccessDenied"):
            limited.list_objects_v2(Bucket=name, Prefix=prefix, Delimiter="/")
    for delimiter in ("", "x", "//"):
        with raises_s3_error("AccessDenied"):
            limited.list_objects_v2(Bucket=name, Prefix=".snapshots/", Delimiter=delimiter)


def test_snapshots_are_listed_and_chosen_by_their_times(limited, bucket, name, monday):
    bucket.put("in/a", b"new")
    bucket.snapshot("a-later-one")
    pages = limited.get_paginator("list_objects_v2").paginate(
        Bucket=name, Prefix=".snapshots/", Delimiter="/", MaxKeys=1
    )
    folders = [entry["Prefix"] for page in pages for entry in page["CommonPrefixes"]]
    assert folders[0] == monday
    contents = [limited.get_object(Bucket=name, Key=f"{folder}in/a")["Body"].read() for folder in folders]
    assert contents == [b"in/a", b"new"]


def test_guessed_snapshot_name_is_not_confirmed(limited, name):
    def responses(snapshot):
        key = f".snapshots/{snapshot}/in/a"
        for request in (
            lambda: limited.get_object(Bucket=name, Key=key),
            lambda: limited.get_object_acl(Bucket=name, Key=key),
            lambda: limited.get_object_tagging(Bucket=name, Key=key),
            lambda: limited.get_object_retention(Bucket=name, Key=key),
            lambda: limited.get_object_attributes(Bucket=name, Key=key, ObjectAttributes=["ETag"]),
            lambda: limited.copy_object(Bucket=name, Key="in/copy", CopySource=f"{name}/{key}"),
        ):
            with pytest.raises(ClientError) as raised:
                request()
            yield str(raised.value.response["Error"]).replace(snapshot, "")
        assert "Contents" not in limited.list_objects_v2(Bucket=name, Prefix=key)
        assert "Versions" not in limited.list_object_versions(Bucket=name, Prefix=key)

    assert list(responses("monday")) == list(responses("sunday"))


@pytest.mark.parametrize("quota", [{"bytes": 25}, {"objects": 7}])
def test_quota_errors_have_no_figures(s3, limited, bucket, name, quota):
    bucket.set_quota(**quota)

    def has_figures(request, **options):
        with pytest.raises(ClientError, match="QuotaExceeded") as raised:
            request(Bucket=name, Key="in/new", **options)
        return any(map(str.isdigit, raised.value.response["Error"]["Message"]))

    assert has_figures(s3.put_object, Body=bytes(100))
    assert not has_figures(limited.put_object, Body=bytes(100))
    assert not has_figures(limited.copy_object, CopySource=f"{name}/in/b/c")


def test_copies_and_snapshots_stay_inside(limited, bucket, name, monday):
    limited.copy_object(Bucket=name, Key="in/restored", CopySource=f"{name}/{monday}in/a")
    assert bucket.get("in/restored") == b"in/a"
    upload = {"Bucket": name, "Key": "in/copy"}
    upload["UploadId"] = limited.create_multipart_upload(**upload)["UploadId"]
    for source in ("out/x", f"{monday}out/x", ".snapshots/in/a"):
        with raises_s3_error("AccessDenied"):
            limited.get_object(Bucket=name, Key=source)
        with raises_s3_error("AccessDenied"):
            limited.copy_object(Bucket=name, Key="in/copy", CopySource=f"{name}/{source}")
        with raises_s3_error("AccessDenied"):
            limited.upload_part_copy(**upload, PartNumber=1, CopySource=f"{name}/{source}")
    with raises_s3_error("NoSuchKey"):
        limited.copy_object(Bucket=name, Key="in/copy", CopySource=f"{name}/in/../out/x")
    assert not bucket.exists("in/copy")


def test_batch_delete_checks_each_name(limited, bucket, name):
    objects = [{"Key": "in/a"}, {"Key": "a"}, {"Key": "out/x", "ETag": "*"}]
    result = limited.delete_objects(Bucket=name, Delete={"Objects": objects})
    assert [entry["Key"] for entry in result["Deleted"]] == ["in/a"]
    assert {entry["Key"]: entry["Code"] for entry in result["Errors"]} == dict.fromkeys(
        ["a", "out/x"], "AccessDenied"
    )
    assert [bucket.exists(entry["Key"]) for entry in objects] == [False, True, True]


def test_upload_of_another_name_is_unreachable(s3, limited, name):
    foreign = s3.create_multipart_upload(Bucket=name, Key="out/x")["UploadId"]
    part = s3.upload_part(Bucket=name, Key="out/x", UploadId=foreign, PartNumber=1, Body=b"1")
    limited.create_multipart_upload(Bucket=name, Key="in/a")
    for request, options in (
        (limited.list_parts, {}),
        (limited.upload_part, {"PartNumber": 1}),
        (limited.upload_part_copy, {"PartNumber": 1, "CopySource": f"{name}/in/a"}),
        (
            limited.complete_multipart_upload,
            {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}},
        ),
        (limited.abort_multipart_upload, {}),
    ):
        with raises_s3_error("NoSuchUpload"):
            request(Bucket=name, Key="in/a", UploadId=foreign, **options)
    for markers in ({}, {"KeyMarker": "a", "UploadIdMarker": foreign}):
        uploads = limited.list_multipart_uploads(Bucket=name, Prefix="in/", **markers)["Uploads"]
        assert [upload["Key"] for upload in uploads] == ["in/a"]


def test_creating_the_existing_bucket_reports_that_it_exists(limited, name):
    with raises_s3_error("BucketAlreadyOwnedByYou"):
        limited.create_bucket(Bucket=name)


def test_form_cannot_widen_its_key(limited, port, bucket, name):
    fields = presign(limited, name, "${filename}")  # The form's policy allows every name.
    assert post_form(port, name, fields | {"key": "in/form"}).status == 204
    for key in ("out/form", "${filename}"):
        assert post_form(port, name, fields | {"key": key}).code == "AccessDenied"
    assert {info.name for info in bucket.list()} == {"in/a", "in/b/c", "in/form", *OUTSIDE}


def test_restoring_from_a_snapshot_keeps_tags(limited, bucket, name):
    limited.put_object(Bucket=name, Key="in/a", Tagging="a=1")
    bucket.snapshot("tuesday")
    tuesday = time_name(bucket.snapshots(), "tuesday")
    limited.copy_object(Bucket=name, Key="in/a", CopySource=f"{name}/.snapshots/{tuesday}/in/a")
    assert limited.get_object_tagging(Bucket=name, Key="in/a")["TagSet"] == [{"Key": "a", "Value": "1"}]
