"""`blockstore import`, with the gateway as the source and as the server of the result."""

from __future__ import annotations

import gzip
import hashlib
import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

import blockstore
from blockstore.errors import InvalidRequest, NotFound, PermissionDenied
from blockstore.objects import s3_import
from blockstore.objects.import_marks import Leftover
from blockstore.s3_client.reader import BucketReader
from tests.support.equal_checksums import with_own_crc

HEADERS = {
    "ContentType": "text/csv; charset=utf-8",
    "ContentEncoding": "gzip",
    "ContentLanguage": "de",
    "ContentDisposition": 'attachment; filename="a b.csv"',
    "CacheControl": "max-age=60",
}


@pytest.fixture
def source(store, bucket):
    return store.create_bucket(f"{bucket.name}-source")


@pytest.fixture
def s3_settings(port, key):
    endpoint = f"http://127.0.0.1:{port}"
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_METADATA_ENDPOINT": endpoint,
        "AWS_ACCESS_KEY_ID": key.name,
        "AWS_SECRET_ACCESS_KEY": key.secret,
        "AWS_REGION": "us-east-1",
    }


@pytest.fixture
def run_import(s3_settings, source, bucket):
    return lambda path="", **options: s3_import.import_objects(
        f"s3://{source.name}/{path}", bucket, "", lambda *_: None, settings=s3_settings, **options
    )


@pytest.fixture
def one_second(monkeypatch):
    """Make all changes of the source fall into the same second, which is the resolution of listings."""
    list_objects = BucketReader.list
    monkeypatch.setattr(
        BucketReader, "list", lambda self: [entry._replace(modified=1e9) for entry in list_objects(self)]
    )


@pytest.mark.parametrize("data", [gzip.compress(b"a,b\n", mtime=0), b""], ids=["gzip", "empty"])
def test_headers_metadata_and_etag_are_kept(s3, source, bucket, run_import, data):
    metadata = {"author": "anna", "content-type": "not the header", "mtime": "1600000000.5"}
    s3.put_object(Bucket=source.name, Key="x", Body=data, Metadata=metadata, **HEADERS)
    assert run_import() == (1, len(data), 0, {})
    imported = s3.get_object(Bucket=bucket.name, Key="x")
    assert imported["Body"].read() == data
    assert {name: imported.get(name) for name in HEADERS} == HEADERS
    assert (imported["Metadata"], imported["ETag"]) == (metadata, f'"{hashlib.md5(data).hexdigest()}"')
    assert run_import() == (0, 0, 1, {})


def test_multipart_etag_is_kept(s3, source, bucket, run_import, monkeypatch):
    monkeypatch.setattr(s3_import, "PIECE_BYTES", 4)
    upload = {"Bucket": source.name, "Key": "x"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"0123456789")["ETag"]}]
    etag = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["ETag"]
    run_import()
    assert (bucket.get("x"), s3.head_object(Bucket=bucket.name, Key="x")["ETag"]) == (b"0123456789", etag)


def test_source_without_md5_or_mtime_gets_both(s3, source, bucket, run_import):
    modified = source.put("x", b"1").modified
    run_import()
    imported = s3.head_object(Bucket=bucket.name, Key="x")
    assert imported["ETag"] == f'"{hashlib.md5(b"1").hexdigest()}"'
    assert float(imported["Metadata"]["mtime"]) == int(modified)


def test_keys_with_special_characters_are_kept(source, bucket, run_import):
    names = [
        "a b",
        "a+b",
        "a%20b",
        "a%2Bb",
        "%",
        "?#&=",
        '[*]{~}^`|\\"<>',
        "ü/ß",
        "a//b",
        "/a",
        " a ",
        "a\r\nb",
    ]
    for name in names:
        source.put(name, name.encode())
    source.put("empty//", b"1")
    source.put("empty//x", b"")
    assert run_import().left_out == {}
    assert {info.name: bucket.get(info.name) for info in bucket.list()} == {
        info.name: source.get(info.name) for info in source.list()
    }
    assert run_import() == (0, 0, len(names) + 2, {})


def test_source_changed_within_one_second_is_copied_again(s3, source, bucket, run_import, one_second):
    for data in (with_own_crc(b"old"), with_own_crc(b"new")):
        s3.put_object(Bucket=source.name, Key="x", Body=data)
        assert run_import().copied == 1
        assert bucket.get("x") == data


@pytest.mark.parametrize("change", ["put", "edit"])
def test_changed_target_is_kept_on_request_and_otherwise_announced(source, bucket, run_import, change):
    source.put("x", with_own_crc(b"old"))
    run_import()
    if change == "put":
        bucket.put("x", b"changed", metadata=bucket.stat("x").metadata)
    else:
        with bucket.open("x", "r+b") as file:
            file.write(with_own_crc(b"new"))
    changed, announced = bucket.get("x"), []
    assert list(run_import(keep_newer=True).left_out) == ["x"]
    assert bucket.get("x") == changed
    run_import(before_replacing=lambda names: announced.extend(map(bucket.get, names)))
    assert (announced, bucket.get("x")) == ([changed], source.get("x"))


def test_target_that_was_renamed_from_another_import_is_kept(source, bucket, run_import):
    source.put("x", b"1")
    source.put("y", b"2")
    run_import()
    bucket.rename("y", "x")
    assert (list(run_import(keep_newer=True).left_out), bucket.get("x")) == (["x"], b"2")


def test_older_target_is_announced_and_replaced(source, bucket, run_import, monkeypatch):
    source.put("x", b"source")
    later, announced, list_objects = bucket.put("x", b"older").modified + 1, [], BucketReader.list
    monkeypatch.setattr(
        BucketReader, "list", lambda self: [entry._replace(modified=later) for entry in list_objects(self)]
    )
    assert run_import(keep_newer=True, before_replacing=announced.extend).copied == 1
    assert (announced, bucket.get("x")) == (["x"], b"source")


def test_newer_target_with_the_same_data_is_no_conflict(s3, source, bucket, run_import):
    for name in (source.name, bucket.name):
        s3.put_object(Bucket=name, Key="x", Body=b"1")
    assert run_import() == (0, 0, 1, {})


@pytest.mark.parametrize("exists", [False, True])
def test_write_during_the_import_survives(source, bucket, run_import, monkeypatch, exists):
    source.put("x", b"source")
    if exists:
        bucket.put("x", b"examined")
    read = BucketReader.read
    monkeypatch.setattr(BucketReader, "read", lambda *args: bucket.put("x", b"racing") and read(*args))
    assert (list(run_import().left_out), bucket.get("x")) == (["x"], b"racing")


def test_object_imported_without_its_headers_is_repaired(s3, source, bucket, run_import, one_second):
    s3.put_object(Bucket=source.name, Key="x", Body=b"1", ContentType="a/b")
    bucket.put("x", b"1", metadata={"mtime": "1000000000.000000000"})
    run_import()
    assert s3.head_object(Bucket=bucket.name, Key="x")["ContentType"] == "a/b"


@pytest.mark.parametrize("listed", [b"", b"short"])
def test_source_that_grew_after_the_listing_is_not_truncated(source, bucket, run_import, monkeypatch, listed):
    source.put("x", listed)
    list_objects = BucketReader.list

    def list_then_replace(self):
        entries = list(list_objects(self))
        source.put("x", b"a much longer value")
        return entries

    monkeypatch.setattr(BucketReader, "list", list_then_replace)
    assert list(run_import().left_out) == ["x"]
    assert not bucket.exists("x")


def test_metadata_that_is_not_ascii_is_kept(s3, source, bucket, run_import):
    source.put("x", b"1", metadata={"author": "Zoë", "title": "写真"})
    assert run_import().left_out == {}
    assert bucket.stat("x").metadata.items() >= {"author": "Zoë", "title": "写真"}.items()


@pytest.mark.parametrize("path", ["typo", "folder/object", "fold"])
def test_a_source_without_objects_is_an_error(source, run_import, path):
    source.put("folder/object", b"1")
    with pytest.raises(NotFound):
        run_import(path)
    assert run_import("folder").copied == 1


def test_command_reports_conflicts_and_keeps_a_way_back(source, s3_settings, tmp_path, monkeypatch):
    for variable, value in s3_settings.items():
        monkeypatch.setenv(variable, value)
    source.put("in/x", b"old")
    with blockstore.open(tmp_path / "target") as target:
        target.create_bucket("target").put(".snapshots/x", b"new")
    arguments = ["import", f"s3://{source.name}/in", "target:.snapshots/", "--store", tmp_path / "target"]
    command = [Path(sys.executable).with_name("blockstore"), *arguments, "--json"]
    kept = subprocess.run([*command, "--keep-newer"], capture_output=True, text=True, check=False)
    assert (kept.returncode, json.loads(kept.stdout)["left_out"]) == (74, 1)
    replaced = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "replaced: .snapshots/x" in replaced.stderr
    assert "warning: .snapshots/x" in replaced.stderr
    with blockstore.open(tmp_path / "target") as target:
        bucket = target.bucket("target")
        assert bucket.get(".snapshots/x") == b"old"
        assert bucket.at(json.loads(replaced.stdout)["snapshot"]).get(".snapshots/x") == b"new"


def test_tags_and_expires_are_kept(s3, source, bucket, run_import):
    expires = datetime(2031, 1, 2, tzinfo=UTC)
    s3.put_object(Bucket=source.name, Key="x", Body=b"1", Expires=expires, Tagging="team=a%20b&empty=")
    source.put("y", b"2", metadata={":expires": "0"})
    assert run_import() == (2, 2, 0, {})
    tags = s3.get_object_tagging(Bucket=bucket.name, Key="x")["TagSet"]
    assert {tag["Key"]: tag["Value"] for tag in tags} == {"team": "a b", "empty": ""}
    assert s3.head_object(Bucket=bucket.name, Key="x")["Expires"] == expires
    assert bucket.stat("y").metadata[":expires"] == "0"


def test_unreadable_tags_are_reported_and_tried_again(s3, source, bucket, run_import, monkeypatch):
    def deny(*_):
        raise PermissionDenied("Access is denied.")

    s3.put_object(Bucket=source.name, Key="x", Body=b"1", Tagging="a=b")
    with monkeypatch.context() as patch:
        patch.setattr(BucketReader, "fetch_tags", deny)
        assert (list(run_import().left_out), bucket.get("x")) == (["x"], b"1")
    assert run_import() == (1, 1, 0, {})
    assert s3.get_object_tagging(Bucket=bucket.name, Key="x")["TagSet"] == [{"Key": "a", "Value": "b"}]


@pytest.mark.parametrize("is_versioned", [False, True])
def test_commits_of_a_delta_table_keep_their_times(s3, source, bucket, run_import, monkeypatch, is_versioned):
    """Delta Lake finds the version for a time from the `LastModified` of these files."""
    times = {f"_delta_log/{number:020}.json": round(1e9 + 0.227 * number, 3) for number in range(4)}
    for name in times:
        source.put(name, b"{}")
    if is_versioned:
        bucket.set_versioning()
    list_objects = BucketReader.list
    monkeypatch.setattr(
        BucketReader, "list", lambda self: [e._replace(modified=times[e.key]) for e in list_objects(self)]
    )
    run_import()
    listed = s3.list_objects_v2(Bucket=bucket.name)["Contents"]
    assert {each["Key"]: each["LastModified"].timestamp() for each in listed} == times
    replaced = source.put(min(times), b"other")
    assert run_import().copied == 1
    assert bucket.stat(min(times)).modified > replaced.modified


def test_local_tags_are_saved_before_an_object_is_updated(s3, source, bucket, run_import):
    for name in ("plain", "tagged"):
        source.put(name, b"1")
    run_import()
    s3.put_object_tagging(Bucket=bucket.name, Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": ""}]})
    for name in ("plain", "tagged"):
        source.put(name, b"22")
    replaced = []
    assert (run_import(before_replacing=replaced.extend).copied, replaced) == (2, ["tagged"])


def converge(run_import, path=""):
    deleted, leftovers = [], {}
    run_import(path, delete=True, on_deleted=deleted.append, on_leftover=leftovers.__setitem__)
    return sorted(deleted), leftovers


def test_delete_spares_what_it_cannot_prove(s3, source, bucket, run_import):
    names = ["gone", "updated", "rewritten", "tagged", "old-mark", "moved"]
    for name in (*names, "stays", "other/folder"):
        source.put(name, with_own_crc(b"old"))
    run_import("other")
    run_import()
    source.put("updated", b"2")
    run_import()
    bucket.put("rewritten", with_own_crc(b"new"), metadata=bucket.stat("rewritten").metadata)
    s3.put_object_tagging(Bucket=bucket.name, Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": ""}]})
    bucket.put("old-mark", b"1", metadata={":import": bucket.stat("old-mark").metadata[":import"]})
    bucket.rename("moved", "renamed")
    bucket.copy("gone", "copied")
    s3.copy_object(Bucket=bucket.name, Key="copied-by-s3", CopySource=f"{bucket.name}/gone")
    bucket.put("own", b"1")
    source.delete_many(names)
    before = {info.name for info in bucket.list()}
    named = {"rewritten": Leftover.CHANGED, "tagged": Leftover.CHANGED, "old-mark": Leftover.OLD_MARK}
    assert converge(run_import) == (["gone", "updated"], named)
    assert {info.name for info in bucket.list()} == before - {"gone", "updated"}


def test_delete_spares_objects_from_another_endpoint(source, bucket, run_import, s3_settings):
    source.put_many({"x": b"1", "y": b"2"})
    run_import()
    source.delete("x")
    s3_settings["AWS_ENDPOINT_URL"] = s3_settings["AWS_ENDPOINT_URL"].replace("127.0.0.1", "localhost")
    assert converge(run_import) == ([], {"x": Leftover.OTHER_ENDPOINT})
    assert bucket.exists("x")


def test_delete_refuses_an_empty_source(source, bucket, run_import):
    source.put_many({"x": b"1", "folder/": b""})
    run_import()
    source.delete("x")
    with pytest.raises(InvalidRequest):
        run_import(delete=True)
    assert bucket.exists("x")


def test_write_during_the_deletion_survives(source, bucket, run_import):
    source.put_many({"x": b"1", "y": b"2"})
    run_import()
    source.delete("x")
    leftovers = {}
    run_import(
        delete=True, before_replacing=lambda _: bucket.put("x", b"racing"), on_leftover=leftovers.__setitem__
    )
    assert (leftovers, bucket.get("x")) == ({"x": Leftover.CHANGED}, b"racing")


def test_repeated_command_converges_on_a_rewritten_folder(source, s3_settings, tmp_path, monkeypatch):
    for variable, value in s3_settings.items():
        monkeypatch.setenv(variable, value)
    with blockstore.open(tmp_path / "target") as target:
        target.create_bucket("target")

    def run(*options):
        arguments = ["import", f"s3://{source.name}", "target:in/", "--store", tmp_path / "target", "--json"]
        command = [Path(sys.executable).with_name("blockstore"), *arguments, *options]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        return result.returncode, json.loads(result.stdout), result.stderr

    source.put("table/part-a.parquet", b"rows")
    assert run()[0] == 0
    source.rename("table/part-a.parquet", "table/part-b.parquet")
    code, report, notices = run()
    assert (code, report["leftovers"], "in/table/part-a.parquet" in notices) == (74, 1, True)
    assert run("--keep-deleted")[0] == 0
    code, report, _ = run("--delete")
    assert (code, report["deleted"], report["leftovers"]) == (0, 1, 0)
    with blockstore.open(tmp_path / "target") as target:
        bucket = target.bucket("target")
        assert [info.name for info in bucket.list()] == ["in/table/part-b.parquet"]
        assert bucket.at(report["snapshot"]).get("in/table/part-a.parquet") == b"rows"
