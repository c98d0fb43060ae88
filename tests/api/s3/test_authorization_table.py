"""Who may perform each S3 operation."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass

import pytest

from blockstore.gateway.s3.routing import S3Operation
from tests.support.s3 import harness
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import PUBLIC, send, signed
from tests.support.s3.operations import BUCKET, CORS, EMPTY, LIFECYCLE, NEW, ROLES, TABLE, TAGS, policy_for


@dataclass(frozen=True)
class Caller:
    key: str | None
    bucket: str = BUCKET
    folder: str = "in"


CALLERS = {
    **{role: Caller(role) for role in ROLES},
    "bucket key": Caller("bucket"),
    "key of another bucket": Caller("foreign"),
    "prefix key inside": Caller("prefix"),
    "prefix key outside": Caller("prefix", folder="out"),
    "no key": Caller(None),
    "no key, policy": Caller(None, "with-policy"),
    "no key, --public": Caller(None, PUBLIC),
}


def is_allowed(row, caller):
    if caller in ROLES:
        return ROLES.index(caller) >= ROLES.index(row.role)
    return {
        "bucket key": True,
        "key of another bucket": row.request == "GET /",
        "prefix key inside": row.for_prefix_key or "FOLDER" in row.request + row.body,
        "prefix key outside": row.for_prefix_key,
        "no key": False,
        "no key, policy": row.for_policy,
        "no key, --public": row.for_public,
    }[caller]


class Table:
    """The buckets and keys for the table's requests."""

    def __init__(self, store, port):
        self.store, self.port, self.uploads = store, port, {}
        own = [BUCKET, EMPTY, NEW]
        self.keys = {role: store.create_access_key(role, role) for role in ROLES} | {
            "bucket": store.create_access_key("bucket", "write", buckets=own),
            "foreign": store.create_access_key("foreign", "write", buckets=["another"]),
            "prefix": store.create_access_key(
                "prefix", "write", buckets=own, prefixes=[(bucket, "in/") for bucket in own]
            ),
        }
        store.create_bucket(EMPTY)
        for bucket in (BUCKET, "with-policy", PUBLIC):
            store.create_bucket(bucket)
            for setting in ("cors", "lifecycle", "policy", "tagging"):
                self.reset_setting(bucket, setting)
            for folder in ("in", "out"):
                self.reset_object(bucket, folder)
                self.begin_upload(bucket, folder)

    def send_signed(self, key, method, target, body=b"", headers=None):
        if key is not None:
            headers = signed(self.port, self.keys[key], method, target, body, headers)
        return send(self.port, method, target, body, headers)

    def prepare(self, method, target, body="", headers=None):
        response = self.send_signed("admin", method, target, body.replace("VALUE", "old").encode(), headers)
        assert response.status < 300, response.body
        return response.body.decode()

    def reset_setting(self, bucket, setting):
        policy = (
            policy_for(bucket) if bucket == "with-policy" else policy_for(bucket, ["s3:GetObject"], "unused")
        )
        bodies = {"cors": CORS, "lifecycle": LIFECYCLE, "policy": policy, "tagging": TAGS}
        self.prepare("PUT", f"/{bucket}?{setting}=", bodies[setting])

    def reset_object(self, bucket, folder):
        self.prepare("PUT", f"/{bucket}/{folder}/x", "old", {"x-amz-tagging": "a=old"})

    def begin_upload(self, bucket, folder):
        started = self.prepare("POST", f"/{bucket}/{folder}/x?uploads=")
        self.uploads[bucket, folder] = upload = started.partition("<UploadId>")[2].partition("<")[0]
        self.prepare("PUT", f"/{bucket}/{folder}/x?partNumber=1&uploadId={upload}", "1")

    def run(self, row, caller):
        def fill(text):
            text = text.replace("UPLOAD", self.uploads[caller.bucket, caller.folder])
            return text.replace("BUCKET", caller.bucket).replace("FOLDER", caller.folder)

        method, target = fill(row.request).split()
        if row is TABLE["PostObject"]:
            return self.post_form(caller, fill(row.body))
        headers = {name: fill(value) for name, value in row.headers.items()}
        return self.send_signed(caller.key, method, target, fill(row.body).encode(), headers)

    def post_form(self, caller, name):
        fields = {"key": name}
        if caller.key is not None:
            with closing(harness.client(self.port, self.keys[caller.key], signature_version="s3v4")) as s3:
                fields = presign(s3, caller.bucket, name)
        return post_form(self.port, caller.bucket, fields)

    def undo(self, operation):
        """Restore what the next requests need, after an operation succeeded in `BUCKET`."""
        if operation == "CreateBucket":
            self.store.delete_bucket(NEW)
        elif operation == "DeleteBucket":
            self.store.create_bucket(EMPTY)
        elif operation == "PutBucketAcl":
            self.prepare("PUT", f"/{BUCKET}?acl=", headers={"x-amz-acl": "private"})
        elif "Lifecycle" in operation:
            self.reset_setting(BUCKET, "lifecycle")
        elif operation.endswith(("BucketCors", "BucketPolicy", "BucketTagging")):
            self.reset_setting(BUCKET, operation.partition("Bucket")[2].lower())
        elif operation.startswith(("DeleteObject", "PutObjectTagging")):
            self.reset_object(BUCKET, "in")
        elif operation in ("CompleteMultipartUpload", "AbortMultipartUpload"):
            self.begin_upload(BUCKET, "in")

    def read_state(self):
        state = [[view.name for view in self.store.buckets()]]
        for (bucket, folder), upload in self.uploads.items():
            state.append(self.prepare("GET", f"/{bucket}/{folder}/x?uploadId={upload}"))
            state.append(self.prepare("GET", f"/{bucket}/{folder}/x?tagging="))
        for bucket in (BUCKET, "with-policy", PUBLIC):
            state.append(list(self.store.bucket(bucket).list()))
            for selector in ("acl", "cors", "lifecycle", "policy", "tagging", "uploads"):
                state.append(self.prepare("GET", f"/{bucket}?{selector}="))
        return state


@pytest.fixture(scope="module")
def table(store, store_path):
    with harness.gateway(store_path, allows_policies=True, has_encrypted_disks=True) as port:
        yield Table(store, port)


def test_every_operation_has_a_row():
    assert TABLE.keys() == {operation.api_name for operation in S3Operation} | {"PostObject"}


@pytest.mark.parametrize("caller", CALLERS)
def test_refused_requests_change_nothing(table, caller):
    before, unexpected = table.read_state(), {}
    for operation, row in TABLE.items():
        if not is_allowed(row, caller):
            response = table.run(row, CALLERS[caller])
            # DeleteObjects reports the refusal of a single name in its body.
            is_partial = operation == "DeleteObjects" and b"<Code>AccessDenied</Code>" in response.body
            if response.status != 403 and not is_partial:
                unexpected[operation] = response.status
    assert unexpected == {}
    assert table.read_state() == before


@pytest.mark.parametrize("caller", CALLERS)
def test_allowed_requests_succeed(table, caller):
    for operation, row in TABLE.items():
        if is_allowed(row, caller):
            response = table.run(row, CALLERS[caller])
            assert response.status == row.status, (operation, response.body)
            assert b"AccessDenied" not in response.body, operation
            if row.role != "read":
                table.undo(operation)
