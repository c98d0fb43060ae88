"""Every checksum that a client sends is verified, or the request is refused."""

from __future__ import annotations

import base64
import hashlib
import random
import zlib

import pytest

from blockstore.codec.checksum import crc32c
from blockstore.gateway.s3.multipart import uploads
from tests.support.s3.harness import raises_s3_error


def reference_crc64nvme(data):
    crc = 2**64 - 1
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x9A6C9329AC4BC9B5 if crc & 1 else 0)
    return crc ^ (2**64 - 1)


def checksum(algorithm, data):
    if algorithm == "crc64nvme":
        digest = reference_crc64nvme(data).to_bytes(8)
    elif algorithm.startswith("crc"):
        digest = {"crc32": zlib.crc32, "crc32c": crc32c}[algorithm](data).to_bytes(4)
    else:
        digest = hashlib.new(algorithm, data).digest()
    return base64.b64encode(digest).decode()


VERIFIED = ["crc32", "crc32c", "crc64nvme", "md5", "sha1", "sha256", "sha512"]
REFUSED = ["xxhash64", "xxhash3", "xxhash128", "future"]


@pytest.fixture
def put_chunked(send_signed, bucket):
    def put(trailer, declared, **headers):
        headers |= {"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": "5"}
        if declared:
            headers["x-amz-trailer"] = declared
        body = f"5\r\nhello\r\n0\r\n{trailer}\r\n\r\n".encode()
        return send_signed("PUT", f"/{bucket.name}/x", body, headers, "STREAMING-UNSIGNED-PAYLOAD-TRAILER")

    return put


class RawMultipartUpload:
    """A multipart upload that sends exactly the checksums it is given."""

    def __init__(self, send_signed, s3, bucket):
        upload_id = s3.create_multipart_upload(Bucket=bucket.name, Key="x")["UploadId"]
        self.send_signed, self.path, self.query = send_signed, f"/{bucket.name}/x", f"uploadId={upload_id}"
        self.etags = {}

    def put(self, number, data, headers=None):
        response = self.send_signed("PUT", f"{self.path}?partNumber={number}&{self.query}", data, headers)
        self.etags[number] = response.headers["ETag"]
        return response

    def complete(self, headers=None, element=""):
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag>{element}</Part>"
            for number, etag in self.etags.items()
        )
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        return self.send_signed("POST", f"{self.path}?{self.query}", body, headers)


@pytest.fixture
def upload(send_signed, s3, bucket, monkeypatch):
    monkeypatch.setattr(uploads, "PART_BYTES_MIN", 1)
    return RawMultipartUpload(send_signed, s3, bucket)


@pytest.mark.parametrize("algorithm", VERIFIED)
def test_checksum_header_is_verified(send_signed, bucket, algorithm):
    header, target = f"x-amz-checksum-{algorithm}", f"/{bucket.name}/x"
    headers = {header: checksum(algorithm, b"hello")}
    assert send_signed("PUT", target, b"jello", headers).code == "BadDigest"
    assert not bucket.exists("x")
    assert send_signed("PUT", target, b"hello", headers).headers[header] == headers[header]


@pytest.mark.parametrize("algorithm", VERIFIED)
def test_checksum_trailer_is_verified(put_chunked, bucket, algorithm):
    header = f"x-amz-checksum-{algorithm}"
    assert put_chunked(f"{header}:{checksum(algorithm, b'jello')}", header).code == "BadDigest"
    assert not bucket.exists("x")
    assert put_chunked(f"{header}:{checksum(algorithm, b'hello')}", header).status == 200


@pytest.mark.parametrize("algorithm", REFUSED)
def test_unsupported_checksum_is_refused(send_signed, put_chunked, upload, bucket, algorithm):
    header, element = f"x-amz-checksum-{algorithm}", f"Checksum{algorithm.upper()}"
    assert send_signed("PUT", f"/{bucket.name}/x", b"hello", {header: "AAAAAAAAAAA="}).status == 501
    assert put_chunked(f"{header}:AAAAAAAAAAA=", header).status == 501
    assert (
        send_signed("POST", f"/{bucket.name}/x?uploads=", b"", {"x-amz-checksum-algorithm": algorithm}).status
        == 501
    )
    assert upload.put(1, b"hello", {header: "AAAAAAAAAAA="}).status == 501
    upload.put(1, b"hello")
    assert upload.complete({header: "AAAAAAAAAAA="}).status == 501
    assert upload.complete(element=f"<{element}>AAAAAAAAAAA=</{element}>").status == 501
    assert not bucket.exists("x")


def test_undeclared_trailer_is_refused(put_chunked, bucket):
    assert put_chunked("x-amz-checksum-crc32:AAAAAA==", "").code == "MalformedTrailerError"
    assert not bucket.exists("x")


def test_trailer_does_not_override_the_header(put_chunked, bucket):
    header = "x-amz-checksum-crc32"
    trailer = f"{header}:{checksum('crc32', b'hello')}"
    assert put_chunked(trailer, header, **{header: checksum("crc32", b"jello")}).code == "BadDigest"


def test_chunk_framing_is_never_stored_as_data(send_signed, bucket):
    headers = {"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": "5"}
    response = send_signed(
        "PUT", f"/{bucket.name}/x", b"5\r\nhello\r\n0\r\n\r\n", headers, "UNSIGNED-PAYLOAD"
    )
    assert response.status == 400
    assert not bucket.exists("x")


@pytest.mark.parametrize("algorithm", ["crc64nvme", "md5"])
def test_checksum_of_a_delete_list_is_verified(send_signed, bucket, algorithm):
    bucket.put("x", b"1")
    body = b"<Delete><Object><Key>x</Key></Object></Delete>"
    headers = {f"x-amz-checksum-{algorithm}": checksum(algorithm, b"another list")}
    assert send_signed("POST", f"/{bucket.name}?delete=", body, headers).code == "BadDigest"
    assert bucket.exists("x")


@pytest.mark.parametrize("algorithm", VERIFIED)
def test_part_checksum_is_verified_on_upload_and_completion(upload, bucket, algorithm):
    headers, name = {f"x-amz-checksum-{algorithm}": checksum(algorithm, b"hello")}, algorithm.upper()

    def element(data):
        return f"<Checksum{name}>{checksum(algorithm, data)}</Checksum{name}>"

    assert upload.put(1, b"jello", headers).code == "BadDigest"
    upload.put(1, b"hello", headers)
    assert upload.complete(element=element(b"jello")).code == "InvalidPart"
    assert upload.complete(element=element(b"hello")).status == 200
    assert bucket.get("x") == b"hello"


@pytest.mark.parametrize("parts_have_checksums", [True, False])
def test_full_object_crc64nvme_is_verified(upload, bucket, parts_have_checksums):
    header, parts = "x-amz-checksum-crc64nvme", [random.Random(1).randbytes(3_001), b"second", b"end"]
    for number, data in enumerate(parts, 1):
        upload.put(number, data, {header: checksum("crc64nvme", data)} if parts_have_checksums else None)
    assert upload.complete({header: checksum("crc64nvme", b"".join(reversed(parts)))}).code == "BadDigest"
    assert not bucket.exists("x")
    assert upload.complete({header: checksum("crc64nvme", b"".join(parts))}).status == 200


def test_composite_md5_is_verified(upload, bucket):
    upload.put(1, b"hello")
    upload.put(2, b"world")
    digests = hashlib.md5(b"hello").digest() + hashlib.md5(b"world").digest()
    assert upload.complete({"x-amz-checksum-md5": checksum("md5", digests[::-1])}).code == "BadDigest"
    assert upload.complete({"x-amz-checksum-md5": f"{checksum('md5', digests)}-2"}).status == 200


def test_copy_refuses_an_unsupported_algorithm(s3, bucket):
    bucket.put("x", b"1")
    with raises_s3_error("NotImplemented"):
        s3.copy_object(
            Bucket=bucket.name, Key="y", CopySource=f"{bucket.name}/x", ChecksumAlgorithm="XXHASH3"
        )
