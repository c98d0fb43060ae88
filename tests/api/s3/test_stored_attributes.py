"""Stored checksums, reads by part number and GetObjectAttributes."""

from __future__ import annotations

import base64

import pytest

from blockstore.gateway.s3.multipart import uploads
from blockstore.gateway.s3.objects import parts as object_parts
from tests.api.s3.test_checksums import VERIFIED, checksum
from tests.api.s3.test_objects import with_own_crc
from tests.support.s3.harness import raises_s3_error
from tests.support.s3.interleaving import run_after

PARTS = [b"first part", b"second", b"the third part"]
WHOLE = b"".join(PARTS)
ENABLED = {"x-amz-checksum-mode": "ENABLED"}


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(uploads, "PART_BYTES_MIN", 1)


@pytest.fixture
def reported(send_signed, bucket):
    """A function that returns the checksum headers of a response, without their prefix."""

    def reported(name="x", query="", bucket=bucket, **headers):
        response = send_signed("GET", f"/{bucket.name}/{name}{query}", headers=ENABLED | headers)
        assert response.status in (200, 206)
        prefix = "x-amz-checksum-"
        return {
            key[len(prefix) :]: value for key, value in response.headers.items() if key.startswith(prefix)
        }

    return reported


def full(algorithm, data):
    return {algorithm: checksum(algorithm, data), "type": "FULL_OBJECT"}


def composite(algorithm, parts=PARTS):
    digests = b"".join(base64.b64decode(checksum(algorithm, part)) for part in parts)
    return {algorithm: f"{checksum(algorithm, digests)}-{len(parts)}", "type": "COMPOSITE"}


def upload_parts(s3, bucket, parts=PARTS, **options):
    """Upload `x` with part numbers that have gaps, and return the arguments that complete it."""
    target = {"Bucket": bucket.name, "Key": "x"}
    target["UploadId"] = s3.create_multipart_upload(**target, **options)["UploadId"]
    listed = [
        {"PartNumber": 2 * number, "ETag": s3.upload_part(**target, PartNumber=2 * number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 1)
    ]
    return {**target, "MultipartUpload": {"Parts": listed}}


def read_part(s3, bucket, number, name="x"):
    response = s3.get_object(Bucket=bucket.name, Key=name, PartNumber=number, ChecksumMode="ENABLED")
    return response["Body"].read()  # botocore verifies the checksum here.


@pytest.mark.parametrize("algorithm", VERIFIED)
def test_checksum_of_a_put_is_reported_for_the_whole_object_only(
    send_signed, s3, bucket, reported, algorithm
):
    send_signed(
        "PUT", f"/{bucket.name}/x", b"hello", {f"x-amz-checksum-{algorithm}": checksum(algorithm, b"hello")}
    )
    assert reported() == reported(query="?partNumber=1") == full(algorithm, b"hello")
    assert reported(Range="bytes=0-1") == {}
    (listed,) = s3.list_objects_v2(Bucket=bucket.name)["Contents"]
    assert (listed["ChecksumAlgorithm"], listed["ChecksumType"]) == ([algorithm.upper()], "FULL_OBJECT")


@pytest.mark.parametrize("writer", ["file", "put"])
def test_checksum_is_not_reported_for_other_bytes_with_the_same_crc(s3, bucket, reported, writer):
    s3.put_object(Bucket=bucket.name, Key="x", Body=with_own_crc(b"old"), ChecksumAlgorithm="SHA256")
    new = with_own_crc(b"new")
    if writer == "put":
        bucket.put("x", new, metadata=bucket.stat("x").metadata)
    else:
        with bucket.open("x", "r+b") as file:
            file.write(new)
    s3.copy_object(Bucket=bucket.name, Key="y", CopySource=f"{bucket.name}/x")
    assert reported() == reported("y") == full("crc32c", new)


@pytest.mark.parametrize(
    ("algorithm", "checksum_type"),
    [
        *((algorithm, "COMPOSITE") for algorithm in VERIFIED if algorithm != "crc64nvme"),
        *((algorithm, "FULL_OBJECT") for algorithm in VERIFIED if algorithm.startswith("crc")),
    ],
)
def test_multipart_upload_has_the_requested_checksum(s3, bucket, reported, algorithm, checksum_type):
    completion = upload_parts(s3, bucket, ChecksumAlgorithm=algorithm.upper(), ChecksumType=checksum_type)
    expected = composite(algorithm) if checksum_type == "COMPOSITE" else full(algorithm, WHOLE)
    element = f"Checksum{algorithm.upper()}"
    listing = s3.list_parts(Bucket=bucket.name, Key="x", UploadId=completion["UploadId"])
    for described in (listing, *s3.list_multipart_uploads(Bucket=bucket.name)["Uploads"]):
        assert (described["ChecksumAlgorithm"], described["ChecksumType"]) == (
            algorithm.upper(),
            checksum_type,
        )
    assert [part[element] for part in listing["Parts"]] == [checksum(algorithm, part) for part in PARTS]
    for _ in range(2):  # A repeated request gets the same response.
        result = s3.complete_multipart_upload(**completion)
        assert (result[element], result["ChecksumType"]) == (expected[algorithm], checksum_type)
    assert reported() == expected
    assert reported(query="?partNumber=2")[algorithm] == checksum(algorithm, PARTS[1])
    assert s3.get_object(Bucket=bucket.name, Key="x", ChecksumMode="ENABLED")["Body"].read() == WHOLE


def test_impossible_checksum_types_are_refused(send_signed, s3, bucket):
    for options in (
        {"ChecksumAlgorithm": "SHA256", "ChecksumType": "FULL_OBJECT"},
        {"ChecksumAlgorithm": "CRC64NVME", "ChecksumType": "COMPOSITE"},
        {"ChecksumType": "COMPOSITE"},
    ):
        with raises_s3_error("InvalidRequest"):
            s3.create_multipart_upload(Bucket=bucket.name, Key="x", **options)
    with raises_s3_error("BadDigest"):
        completion = upload_parts(s3, bucket, ChecksumAlgorithm="CRC32")
        s3.complete_multipart_upload(**completion, ChecksumType="FULL_OBJECT")
    assert send_signed("PUT", f"/{bucket.name}/x", b"1", {"x-amz-checksum-type": "COMPOSITE"}).status == 400
    assert not bucket.exists("x")


def test_copied_part_gets_the_checksum_of_its_upload(s3, bucket):
    bucket.put("source", WHOLE)
    target = {"Bucket": bucket.name, "Key": "x"}
    target["UploadId"] = s3.create_multipart_upload(**target, ChecksumAlgorithm="SHA1")["UploadId"]
    result = s3.upload_part_copy(**target, PartNumber=1, CopySource=f"{bucket.name}/source")["CopyPartResult"]
    assert result["ChecksumSHA1"] == checksum("sha1", WHOLE)


@pytest.mark.parametrize("is_same_bucket", [True, False])
def test_copy_keeps_or_computes_the_checksum(s3, store, bucket, reported, is_same_bucket):
    other = bucket if is_same_bucket else store.create_bucket(f"{bucket.name}-other")
    s3.complete_multipart_upload(**upload_parts(s3, bucket, ChecksumAlgorithm="SHA256"))
    copy = {"Bucket": other.name, "Key": "y", "CopySource": f"{bucket.name}/x"}
    s3.copy_object(**copy, MetadataDirective="REPLACE")
    assert reported("y", bucket=other) == (composite("sha256") if is_same_bucket else full("sha256", WHOLE))
    assert read_part(s3, other, 1, "y") == (PARTS[0] if is_same_bucket else WHOLE)
    for algorithm in ("sha256", "crc32c", "crc64nvme"):
        result = s3.copy_object(**copy, ChecksumAlgorithm=algorithm.upper())["CopyObjectResult"]
        assert result[f"Checksum{algorithm.upper()}"] == checksum(algorithm, WHOLE)
        assert reported("y", bucket=other) == full(algorithm, WHOLE)
        assert WHOLE.startswith(read_part(s3, other, 1, "y"))


def test_largest_metadata_leaves_room_for_the_largest_checksum(s3, bucket, reported):
    options = {"Metadata": {"a": "x" * 7_935}, "ChecksumAlgorithm": "SHA512"}
    s3.put_object(Bucket=bucket.name, Key="y", Body=WHOLE, **options)
    s3.complete_multipart_upload(**upload_parts(s3, bucket, **options))
    assert (reported(), reported("y")) == (composite("sha512"), full("sha512", WHOLE))
    assert read_part(s3, bucket, 2) == PARTS[1]


def test_parts_are_read_by_number(send_signed, s3, bucket):
    s3.complete_multipart_upload(**upload_parts(s3, bucket, ChecksumAlgorithm="CRC32"))
    assert [read_part(s3, bucket, number) for number in (1, 2, 3)] == PARTS
    head = send_signed("HEAD", f"/{bucket.name}/x?partNumber=2")
    names = ("Content-Range", "Content-Length", "x-amz-mp-parts-count")
    assert (head.status, *map(head.headers.get, names)) == (206, "bytes 10-15/30", "6", "3")
    for number, status in (("4", 416), ("0", 400), ("", 400), ("10001", 400)):
        assert send_signed("GET", f"/{bucket.name}/x?partNumber={number}").status == status
    assert send_signed("GET", f"/{bucket.name}/x?partNumber=1", headers={"Range": "bytes=0-1"}).status == 400


@pytest.mark.parametrize("value", [b"", b"value"])
def test_ordinary_object_is_its_only_part(s3, bucket, value):
    bucket.put("x", value)
    assert read_part(s3, bucket, 1) == value
    with raises_s3_error("InvalidPartNumber"):
        read_part(s3, bucket, 2)


def test_part_is_never_cut_from_a_newer_object(s3, bucket, monkeypatch):
    s3.complete_multipart_upload(**upload_parts(s3, bucket))
    completion = upload_parts(s3, bucket, PARTS[::-1])
    run_after(monkeypatch, object_parts, "stat_object", lambda: s3.complete_multipart_upload(**completion))
    assert read_part(s3, bucket, 1) == PARTS[-1]


def test_parts_of_an_object_from_an_earlier_release_are_not_guessed(s3, bucket):
    s3.complete_multipart_upload(**upload_parts(s3, bucket))
    bucket.put("x", WHOLE, metadata={":etag": bucket.stat("x").metadata[":etag"]})
    with raises_s3_error("NotImplemented"):
        read_part(s3, bucket, 1)
    attributes = s3.get_object_attributes(Bucket=bucket.name, Key="x", ObjectAttributes=["ObjectParts"])
    assert attributes["ObjectParts"] == {"TotalPartsCount": 3}


def test_attributes_list_parts_in_pages(s3, bucket):
    etag = s3.complete_multipart_upload(**upload_parts(s3, bucket, ChecksumAlgorithm="SHA256"))["ETag"]
    target = {"Bucket": bucket.name, "Key": "x"}
    result = s3.get_object_attributes(**target, ObjectAttributes=["ETag", "Checksum", "ObjectSize"])
    assert (result["ETag"], result["ObjectSize"], "ObjectParts" in result) == (etag.strip('"'), 30, False)
    assert result["Checksum"]["ChecksumSHA256"] + "-3" == composite("sha256")["sha256"]
    target |= {"ObjectAttributes": ["ObjectParts"], "MaxParts": 2}
    first = s3.get_object_attributes(**target)["ObjectParts"]
    last = s3.get_object_attributes(**target, PartNumberMarker=first["NextPartNumberMarker"])["ObjectParts"]
    assert (first["IsTruncated"], last["IsTruncated"], last["TotalPartsCount"]) == (True, False, 3)
    assert first["Parts"] + last["Parts"] == [
        {"PartNumber": number, "Size": len(part), "ChecksumSHA256": checksum("sha256", part)}
        for number, part in enumerate(PARTS, 1)
    ]
    with raises_s3_error("InvalidArgument"):
        s3.get_object_attributes(Bucket=bucket.name, Key="x", ObjectAttributes=["Color"])


def test_attributes_survive_copies_renames_and_snapshots(s3, bucket, reported):
    s3.complete_multipart_upload(**upload_parts(s3, bucket, ChecksumAlgorithm="SHA256", Tagging="a=1"))
    bucket.snapshot("before")
    bucket.copy("x", "copied")
    bucket.rename("x", "renamed")
    for name in ("copied", "renamed", ".snapshots/before/x"):
        assert (reported(name), read_part(s3, bucket, 2, name)) == (composite("sha256"), PARTS[1])
        assert s3.head_object(Bucket=bucket.name, Key=name)["TagCount"] == 1
