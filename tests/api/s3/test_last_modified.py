"""`Last-Modified` advances when an object is replaced, and is kept when it is restored to a free name."""

from datetime import UTC, datetime

import pytest

from blockstore.gateway.objects import writing

LONG_AGO = datetime.fromtimestamp(1e9, UTC)

REPLACEMENTS = {
    "restore": lambda bucket: bucket.restore("x", at="s"),
    "restore-to": lambda bucket: bucket.restore("y", at="s", to="x"),
    "rollback": lambda bucket: bucket.rollback("s"),
    "copy": lambda bucket: bucket.copy("y", "x"),
    "rename": lambda bucket: bucket.rename("y", "x"),
}


@pytest.fixture
def put_at(s3, bucket, monkeypatch):
    class Clock:
        time = staticmethod(lambda: Clock.now)

    def put(seconds, name, data):
        Clock.now = seconds
        with monkeypatch.context() as patch:
            patch.setattr(writing, "time", Clock)
            s3.put_object(Bucket=bucket.name, Key=name, Body=data, ChecksumAlgorithm="SHA256")

    return put


def describe(s3, bucket, name):
    head = s3.head_object(Bucket=bucket.name, Key=name, ChecksumMode="ENABLED")
    return head["ETag"], head["ChecksumSHA256"]


@pytest.mark.parametrize("how", REPLACEMENTS)
def test_replaced_object_is_modified_and_keeps_its_checksums(s3, bucket, put_at, how):
    for name in ("x", "y"):
        put_at(1e9, name, b"old")
    bucket.snapshot("s")
    original = describe(s3, bucket, "x")
    put_at(1e9 + 60, "x", b"new")
    cached = s3.head_object(Bucket=bucket.name, Key="x")["LastModified"]
    REPLACEMENTS[how](bucket)
    assert s3.get_object(Bucket=bucket.name, Key="x", IfModifiedSince=cached)["Body"].read() == b"old"
    assert describe(s3, bucket, "x") == original


def test_repeated_restore_writes_nothing_even_after_tags_came_and_went(s3, bucket, put_at):
    put_at(1e9, "x", b"old")
    bucket.snapshot("s")
    bucket.put("x", b"new")
    assert bucket.rollback("s").changed == 1
    modified = bucket.stat("x").modified
    s3.put_object_tagging(Bucket=bucket.name, Key="x", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(Bucket=bucket.name, Key="x")
    restored = bucket.stat("x")
    assert (bucket.rollback("s").safety, bucket.restore("x", at="s").safety) == ("", "")
    assert (bucket.stat("x"), restored.modified, list(bucket.diff("s"))) == (restored, modified, [])


def test_put_with_a_slow_clock_is_modified(s3, bucket, put_at):
    put_at(1e9, "x", b"old")
    put_at(1e9 - 60, "x", b"new")
    assert s3.get_object(Bucket=bucket.name, Key="x", IfModifiedSince=LONG_AGO)["Body"].read() == b"new"
    assert describe(s3, bucket, "x")


@pytest.mark.parametrize("how", ["restore", "versioned restore", "undelete"])
def test_restore_to_a_free_name_keeps_the_time(s3, bucket, put_at, how):
    put_at(1e9, "x", b"old")
    bucket.snapshot("s")
    if how != "restore":
        bucket.set_versioning()
    bucket.delete("x")
    bucket.undelete("x") if how == "undelete" else bucket.restore("x", at="s")
    [listed] = s3.list_objects_v2(Bucket=bucket.name)["Contents"]
    assert s3.head_object(Bucket=bucket.name, Key="x")["LastModified"] == listed["LastModified"] == LONG_AGO
    assert bucket.restore("x", at="s").safety == ""
    history = s3.list_object_versions(Bucket=bucket.name)
    for marker in history.get("DeleteMarkers", ()):
        assert history["Versions"][0]["LastModified"] >= marker["LastModified"]
