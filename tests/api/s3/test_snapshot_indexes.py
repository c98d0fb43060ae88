"""A snapshot with a warm index responds as the owner does, to the same callers, without the owner."""

from __future__ import annotations

import json
import random
from contextlib import closing

import pytest

import blockstore
from blockstore.client.acting_key import ACTING_KEY
from blockstore.client.session import VolumeSession
from blockstore.gateway.objects import access_keys, snapshot_indexes
from blockstore.ids import MiB
from tests.support.s3 import harness
from tests.support.s3.harness import PUBLIC, client, raises_s3_error, send
from tests.support.s3.snapshots import time_name
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS, wait_until

FOLDER = ".snapshots/monday/"
OBJECTS = {"in/a": b"0123456789", "in/b/c": b"c" * 110_000, "in/empty": b"", "out": b"secret"}


@pytest.fixture
def port(store, store_path):
    with harness.gateway(store_path, allows_policies=True) as gateway_port:
        yield gateway_port


@pytest.fixture
def s3(port, key):
    with closing(client(port, key)) as opened:
        yield opened


@pytest.fixture
def owner_requests(monkeypatch):
    """The requests that the gateway sends to owners on behalf of S3 clients."""
    requests, call = [], VolumeSession.call

    async def record(session, op, *args):
        if ACTING_KEY.get():
            requests.append(op)
        return await call(session, op, *args)

    async def record_lookup(session, keys, *args):
        requests.append(keys)  # The later pieces of a download are read outside the access key's scope.
        return await look_up(session, keys, *args)

    look_up = VolumeSession.look_up_locations
    monkeypatch.setattr(VolumeSession, "call", record)
    monkeypatch.setattr(VolumeSession, "look_up_locations", record_lookup)
    return requests


@pytest.fixture
def warm(s3, owner_requests, monkeypatch):
    """A function that reads a bucket's snapshot until the owner gets no request."""

    def is_warm(name):
        owner_requests.clear()
        assert {path: get(s3, name, path) for path in OBJECTS} == OBJECTS
        return not owner_requests

    def warm(name):
        monkeypatch.setattr(snapshot_indexes, "READS_MIN", 2)
        monkeypatch.setattr(snapshot_indexes, "CONFIRMED_SECONDS", NEVER_SECONDS)
        wait_until(lambda: is_warm(name))
        return name

    return warm


def fill(bucket):
    for name, data in OBJECTS.items():
        bucket.put(name, data)
    bucket.snapshot("monday")
    bucket.put("in/a", b"newer")
    bucket.put("in/later", b"later")
    return bucket.name


def get(s3, bucket, name):
    return s3.get_object(Bucket=bucket, Key=FOLDER + name)["Body"].read()


def upload_parts(s3, bucket, name, send_parts):
    target = {"Bucket": bucket, "Key": name}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    parts = [{"PartNumber": n, "ETag": part["ETag"]} for n, part in enumerate(send_parts(target), 1)]
    s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})


def test_index_responds_as_the_owner_does(s3, bucket, send_signed, warm, owner_requests):
    parts = {1: random.Random(1).randbytes(5 * MiB), 2: b"tail"}
    upload_parts(
        s3,
        bucket.name,
        "parts",
        lambda to: [s3.upload_part(**to, PartNumber=n, Body=parts[n]) for n in parts],
    )
    etag = s3.put_object(Bucket=bucket.name, Key="tags", Body=b"abc", Tagging="a=b", Metadata={"c": "d"})[
        "ETag"
    ]
    root = f"/{fill(bucket)}/{FOLDER}"
    spans = ("2-5", "-3", "99999999-", f"{4 * MiB - 1}-")
    variants = [{"x-amz-checksum-mode": "ENABLED"}, {"If-Match": etag}, {"If-None-Match": etag}]
    variants += [{"Range": "bytes=1-1", "If-Range": etag}, *({"Range": f"bytes={span}"} for span in spans)]
    requests = [
        (method, root + name, b"", headers)
        for method in ("GET", "HEAD")
        for name in ("in/a", "in/b/c", "in/empty", "in/later", "parts", "tags")
        for headers in variants
    ]
    requests += [("GET", f"{root}parts?partNumber={number}") for number in (1, 2, 3)]
    requests += [("GET", f"{root}parts?attributes", b"", {"x-amz-object-attributes": "ETag,ObjectParts"})]
    requests += [("GET", f"{root}tags?tagging")]
    requests += [
        ("GET", f"/{bucket.name}?{kind}prefix=.snapshots%2Fmonday%2F{rest}")
        for kind in ("", "list-type=2&", "versions&")
        for rest in ("", "in%2F&delimiter=%2F", "&max-keys=2", "x", "&marker=.snapshots%2Fmonday%2Fout")
    ]

    def respond(request):
        response = send_signed(*request)
        del response.headers["Date"], response.headers["x-amz-request-id"]
        return (
            response.status,
            dict(response.headers),
            response.code if b"<Error>" in response.body else response.body,
        )

    expected = [respond(request) for request in requests]
    assert {status for status, _, _ in expected} == {200, 206, 304, 404, 412, 416}
    assert len(owner_requests) >= 2 * len(requests)
    warm(bucket.name)
    for request, response in zip(requests, expected, strict=True):
        assert respond(request) == response, request
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket.name, Prefix=FOLDER, MaxKeys=2)
    assert list(pages.search("Contents[].Key")) == [FOLDER + name for name in (*OBJECTS, "parts", "tags")]
    assert not owner_requests
    assert send_signed("GET", f"/{bucket.name}/in/a").body == b"newer"


def test_limited_and_revoked_keys(store, port, bucket, warm, owner_requests, monkeypatch):
    monkeypatch.setattr(access_keys, "CACHE_SECONDS", 0.0)
    monkeypatch.setattr(access_keys, "RENEWAL_SECONDS", LIMIT_SECONDS)  # A timeout keeps the cached key.
    monkeypatch.setattr(access_keys, "FETCH_SECONDS", 2 * LIMIT_SECONDS)
    name = warm(fill(bucket))
    limited = store.create_access_key("limited", "read", buckets=[name], prefixes=[(name, "in/")])
    foreign = store.create_access_key("foreign", "read", buckets=[store.create_bucket("other").name])
    by_time = f".snapshots/{time_name(bucket.snapshots(), 'monday')}/"
    with closing(client(port, limited)) as inside, closing(client(port, foreign)) as outside:
        assert inside.get_object(Bucket=name, Key=f"{by_time}in/a")["Body"].read() == OBJECTS["in/a"]
        page = inside.list_objects_v2(Bucket=name, Prefix=f"{by_time}in/", MaxKeys=3)
        assert (page["KeyCount"], page["IsTruncated"], owner_requests) == (3, False, [])
        with raises_s3_error("NoSuchKey"):
            get(inside, name, "in/a")
        for caller, path in ((inside, "out"), (inside, "in"), (outside, "in/a")):
            with raises_s3_error("AccessDenied"):
                get(caller, name, path)
            with raises_s3_error("AccessDenied"):
                caller.list_objects_v2(Bucket=name, Prefix=FOLDER + path)
        store.revoke_credential("limited")
        with raises_s3_error("InvalidAccessKeyId"):
            get(inside, name, "in/a")


def test_anonymous_callers_are_refused(store, s3, port, bucket, warm):
    resource = f"arn:aws:s3:::{bucket.name}/*"
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource}
    s3.put_bucket_policy(
        Bucket=bucket.name, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    )
    for name in (warm(fill(bucket)), warm(fill(store.create_bucket(PUBLIC)))):
        assert send(port, "GET", f"/{name}/in/a").body == b"newer"
        for target in (f"/{FOLDER}in/a", f"/{FOLDER}missing", f"?prefix={FOLDER}"):
            assert send(port, "GET", f"/{name}{target}").code == "AccessDenied"


def test_deleted_snapshot_and_reused_name(s3, bucket, warm, monkeypatch):
    name = warm(fill(bucket))
    bucket.delete_snapshot("monday")
    monkeypatch.setattr(snapshot_indexes, "CONFIRMED_SECONDS", 0.0)
    assert s3.list_objects_v2(Bucket=name, Prefix=FOLDER)["KeyCount"] == 0
    with raises_s3_error("NoSuchKey"):
        get(s3, name, "in/a")
    bucket.snapshot("monday")
    assert get(s3, name, "in/a") == b"newer"


@pytest.mark.parametrize("is_recreated", [False, True])
def test_deleted_bucket(store, s3, bucket, warm, monkeypatch, is_recreated):
    name = warm(fill(bucket))
    store.delete_bucket(name)
    monkeypatch.setattr(snapshot_indexes, "CONFIRMED_SECONDS", 0.0)
    if is_recreated:
        successor = store.create_bucket(name)
        successor.put("in/a", b"successor")
        successor.snapshot("monday")
        assert get(s3, name, "in/a") == b"successor"
    else:
        with raises_s3_error("NoSuchBucket"):
            s3.list_objects_v2(Bucket=name, Prefix=FOLDER)


def test_copies_never_use_the_index(store, s3, bucket, warm):
    name, other = warm(fill(bucket)), store.create_bucket("copies")
    source = {"CopySource": f"{name}/{FOLDER}in/a"}
    for expected in (OBJECTS["in/a"], b"newer"):
        for target in (other, bucket):
            s3.copy_object(Bucket=target.name, Key="copy", **source)
        upload_parts(
            s3, name, "part", lambda to: [s3.upload_part_copy(**to, **source, PartNumber=1)["CopyPartResult"]]
        )
        bucket.delete_snapshot("monday")
        bucket.snapshot("monday")
        assert other.get("copy") == bucket.get("copy") == bucket.get("part") == expected


def test_reads_and_copies_after_values_have_moved(tmp_path, owner_requests, monkeypatch):
    monkeypatch.setattr(snapshot_indexes, "READS_MIN", 2)
    monkeypatch.setattr(snapshot_indexes, "CONFIRMED_SECONDS", NEVER_SECONDS)
    disks = [tmp_path / name for name in "abc"]
    values = {str(n): random.Random(n).randbytes(5_000 if n else 2 * MiB) for n in range(20)}
    with blockstore.open(disks) as store, harness.gateway(disks) as port:
        bucket = store.create_bucket("moved", policy="replicated(2)")
        for name, value in values.items():
            bucket.put(name, value)
        bucket.snapshot("monday")
        with closing(client(port, store.create_access_key("mover", "write"))) as s3:

            def needs_owner():
                owner_requests.clear()
                assert {name: get(s3, "moved", name) for name in values} == values
                return bool(owner_requests)

            wait_until(lambda: not needs_owner())
            store.change_policy("moved", "ec(2,1)")
            wait_until(
                lambda: "ec" in bucket.facts()["policy"] and not bucket.facts()["bytes_of_former_policy"]
            )
            s3.copy_object(Bucket="moved", Key="copy", CopySource=f"moved/{FOLDER}0")
            wait_until(needs_owner)
            wait_until(lambda: not needs_owner())
        assert bucket.get("copy") == values["0"]
