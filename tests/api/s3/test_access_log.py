"""What the access log records about S3 requests."""

from __future__ import annotations

import json
import re
import shutil
import socket
import struct
import subprocess
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest

from blockstore.gateway.s3.routing import S3Operation
from blockstore.ids import MiB
from blockstore.runtime.http.access_log import LogDestination
from tests.api.s3.test_authorization_table import CALLERS, Table
from tests.support.paths import ROOT
from tests.support.s3 import harness
from tests.support.s3.access_log import read_log
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import client, send, signed
from tests.support.s3.operations import TABLE
from tests.support.waiting import wait_until


@pytest.fixture
def log(tmp_path):
    return tmp_path / "access.log"


@pytest.fixture
def logged(store, store_path, log):
    """A gateway as a context manager, after which the log is complete."""

    @contextmanager
    def logged(**options):
        with (
            closing(LogDestination(log)) as destination,
            harness.gateway(store_path, access_log=destination, **options) as port,
        ):
            yield port

    return logged


def pick(lines, *fields):
    return [tuple(line.get(field) for field in fields) for line in lines]


def test_every_operation_yields_one_line(store, logged, log):
    expected = {}
    with logged(allows_policies=True, has_encrypted_disks=True) as port:
        table = Table(store, port)
        for operation in [*(operation.api_name for operation in S3Operation), "PostObject"]:
            for caller in ("no key", "key of another bucket", "admin"):
                response = table.run(TABLE[operation], CALLERS[caller])
                expected[response.headers["x-amz-request-id"]] = (
                    operation,
                    CALLERS[caller].key,
                    response.status,
                )
            if TABLE[operation].role != "read":
                table.undo(operation)
    lines = read_log(log)
    numbers = sorted(int(line["request_id"][8:], 16) for line in lines)
    assert numbers == list(range(1, len(lines) + 1))
    by_id = {line["request_id"]: (line["operation"], line["key"], line["status"]) for line in lines}
    assert {request_id: by_id.get(request_id) for request_id in expected} == expected


def test_lines_name_every_object_and_version(logged, log, key, bucket):
    bucket.set_versioning()
    with logged() as port, closing(client(port, key)) as s3:
        version = s3.put_object(Bucket=bucket.name, Key="a", Body=b"12345")["VersionId"]
        bucket.snapshot("monday")
        s3.get_object(Bucket=bucket.name, Key="a", Range="bytes=1-3")["Body"].read()
        s3.head_object(Bucket=bucket.name, Key=".snapshots/monday/a")
        copy = s3.copy_object(Bucket=bucket.name, Key="b", CopySource=f"{bucket.name}/a")["VersionId"]
        upload = s3.create_multipart_upload(Bucket=bucket.name, Key="c")["UploadId"]
        source = f"{bucket.name}/.snapshots/monday/a"
        s3.upload_part_copy(Bucket=bucket.name, Key="c", UploadId=upload, PartNumber=1, CopySource=source)
        objects = [{"Key": "a"}, {"Key": "b", "VersionId": copy}, {"Key": ".snapshots/x"}]
        marker = s3.delete_objects(Bucket=bucket.name, Delete={"Objects": objects})["Deleted"][0]
        post_form(port, bucket.name, presign(s3, bucket.name, "form"))
    put, get, head, copied, _, part, deleted, form = lines = read_log(log)
    assert set(pick(lines, "service", "client", "key", "bucket")) == {
        ("s3", "127.0.0.1", "tests", bucket.name)
    }
    assert all(line["duration_ms"] > 0 and datetime.fromisoformat(line["time"]).tzinfo for line in lines)
    assert pick([put, get, head], "operation", "name", "version", "snapshot", "bytes_in", "bytes_out") == [
        ("PutObject", "a", version, None, 5, 0),
        ("GetObject", "a", version, None, 0, 3),
        ("HeadObject", "a", None, "monday", 0, 0),
    ]
    assert copied["source"] == {"bucket": bucket.name, "name": "a", "version": version}
    assert part["source"] == {"bucket": bucket.name, "name": "a", "snapshot": "monday"}
    assert pick(deleted["objects"], "name", "version", "error") == [
        ("a", marker["DeleteMarkerVersionId"], None),
        ("b", copy, None),
        (".snapshots/x", None, "AccessDenied"),
    ]
    assert pick([form], "operation", "name", "status") == [("PostObject", "form", 204)]


def test_attempt_with_a_revoked_key_names_it(logged, log, store, bucket):
    ended = store.create_access_key("contractor", "read")
    store.revoke_credential("contractor")
    with logged() as port:
        send(port, "GET", target := f"/{bucket.name}/a", None, signed(port, ended, "GET", target))
    assert pick(read_log(log), "key", "claimed_key", "error") == [(None, "contractor", "InvalidAccessKeyId")]


@pytest.mark.parametrize("signature_version", ["s3", "s3v4"])
def test_claimed_keys_are_marked_and_secrets_are_absent(logged, log, key, bucket, signature_version):
    bucket.put("a", b"1")
    target = f"/{bucket.name}/a"
    with logged() as port, closing(client(port, key, signature_version=signature_version)) as s3:
        url = s3.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "a"})
        fields = presign(s3, bucket.name, "a")
        send(port, "GET", url)
        send(port, "GET", url.replace("?", "%3F"))
        post_form(port, bucket.name, fields)
        for wrong in (replace(key, secret="wrong"), replace(key, name=key.secret, secret=key.name)):
            send(port, "GET", target, None, headers := signed(port, wrong, "GET", target))
    assert pick(read_log(log), "key", "claimed_key", "error") == [
        ("tests", None, None),
        (None, None, "AccessDenied"),
        ("tests", None, None),
        (None, "tests", "SignatureDoesNotMatch"),
        (None, None, "InvalidAccessKeyId"),
    ]
    signatures = [text.partition("Signature=")[2] for text in (url, headers["Authorization"])]
    signatures.append(fields.get("signature") or fields["x-amz-signature"])
    for secret in (key.secret, *signatures):
        assert max(re.findall("[A-Za-z0-9]+", secret)[:6], key=len) not in log.read_text()


def test_names_stay_data(logged, log):
    names = ['a\n{"key":"admin"}\r\n', "\x1b[2J\\", "\x7f", "\x9b2J", "\u202e\u2028é😀"]
    with logged() as port:
        for name in names:
            send(port, "GET", f"/bucket/{quote(name)}")
        send(port, "GET", "/bucket/%FF%00?X-Amz-Signature=abc", headers={"X-Forwarded-For": '"\x9b'})
    *lines, invalid = read_log(log)
    assert [line["name"] for line in lines] == names
    assert pick([invalid], "path", "status", "forwarded_for") == [("/bucket/%FF%00", 400, '"\x9b')]


@pytest.mark.parametrize(
    ("request_bytes", "expected"),
    [
        (b"\x1b[2J\r\n\r\n", (400, "MalformedRequest")),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 40_000 + b"\r\n\r\n", (431, "MalformedRequest")),
        (b"GET /a HTTP/1.1\r\nHost", (None, "IncompleteRequest")),
        (b"PUT /a/b HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", (403, "AccessDenied")),
        (b"GET /healthz HTTP/1.1\r\n\r\n", (200, None)),
        (b"PATCH /a/b HTTP/1.1\r\n\r\n", (405, "MethodNotAllowed")),
    ],
    ids=range(6),
)
def test_unusual_request_yields_one_line(logged, log, request_bytes, expected):
    with logged() as port, socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(request_bytes)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(MiB):
            pass
    assert pick(read_log(log), "client", "status", "error") == [("127.0.0.1", *expected)]


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_aborted_transfer_is_recorded_with_its_bytes(logged, log, key, bucket, method):
    bucket.put("a", bytes(24 * MiB))
    target = f"/{bucket.name}/a"
    with logged() as port:
        headers = signed(port, key, method, target, payload="UNSIGNED-PAYLOAD")
        headers |= {"Host": f"127.0.0.1:{port}", "Content-Length": 1_000 if method == "PUT" else 0}
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(f"{method} {target} HTTP/1.1\r\n{head}\r\n".encode())
            if method == "PUT":
                connection.sendall(bytes(10))
            else:
                connection.recv(10_000, socket.MSG_WAITALL)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_until(log.read_bytes, "the line")
    [line] = read_log(log)
    assert pick([line], "key", "name", "aborted") == [("tests", "a", True)]
    if method == "PUT":
        assert (line["status"], line["bytes_in"]) == (None, 10)
    else:
        assert (line["status"], 0 < line["bytes_out"] < 24 * MiB) == (200, True)


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")
def test_commands_of_the_manual(store, logged, log, key):
    store.create_bucket("photos").put("2026/beach.jpg", b"1")
    beach = {"Bucket": "photos", "Key": "2026/beach.jpg"}
    with logged() as port, closing(client(port, key)) as s3:
        s3.get_object(**beach)["Body"].read()
        s3.copy_object(Bucket="photos", Key="copy", CopySource=beach)
        s3.get_object(Bucket="photos", Key="copy")["Body"].read()
        send(port, "GET", "/photos/2026/beach.jpg")
        s3.delete_objects(
            Bucket="photos", Delete={"Objects": [{"Key": beach["Key"]}, {"Key": ".snapshots/a"}]}
        )
    yesterday = f"{datetime.now(UTC) - timedelta(days=1):%F}"
    older = [json.dumps(line | {"time": yesterday + line["time"][10:]}) for line in read_log(log)]
    (log.parent / "access.log.1").write_text("\n".join(['{"torn', *older, ""]))
    page = (ROOT / "docs/operating/access-logs.md").read_text()
    results = []
    for block in re.findall(r"```sh\n(zcat -f access\.log.*?)```", page, re.DOTALL):
        output = subprocess.run(
            ["bash", "-ec", block], cwd=log.parent, capture_output=True, check=True
        ).stdout
        results.append([json.loads(line)["operation"] for line in output.splitlines()])
    assert results == [["GetObject", "CopyObject"], ["DeleteObjects"] * 2, ["GetObject", "DeleteObjects"] * 2]
