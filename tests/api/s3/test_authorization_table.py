"""Who may perform each S3 operation. The expectations are written down here, not derived from the gateway."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import dataclass, field

import pytest

from blockstore.gateway.s3.routing import S3Operation
from tests.support.s3 import harness
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import PUBLIC, send, signed

BUCKET, EMPTY, NEW = "table", "table-empty", "table-new"
ACTIONS = ("s3:GetObject", "s3:ListBucket", "s3:ListBucketVersions", "s3:GetBucketLocation")
ROLES = ["read", "edit", "write", "admin"]


@dataclass(frozen=True)
class Row:
    """A valid request, and who may send it.

    In `request`, `body` and `headers`, FOLDER stands for a folder inside or outside the prefix key's prefix.
    """

    request: str
    role: str
    for_prefix_key: bool = False  # in addition to all requests for its own folder
    for_policy: bool = False  # allowed by a policy with every supported action
    for_public: bool = False  # allowed by `--public`
    body: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    status: int = 200


def read(request, **options):
    return Row(request, "read", for_public=True, **options)


def policy_for(bucket, actions=ACTIONS, pattern="*"):
    resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/{pattern}"]
    statement = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources}
    return json.dumps({"Statement": [statement]})


TAGS = "<Tagging><TagSet><Tag><Key>a</Key><Value>VALUE</Value></Tag></TagSet></Tagging>"
CORS = (
    "<CORSConfiguration><CORSRule><AllowedOrigin>https://VALUE.test</AllowedOrigin>"
    "<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
)
LIFECYCLE = (
    "<LifecycleConfiguration><Rule><Prefix>VALUE/</Prefix><Status>Enabled</Status>"
    "<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
)
ENCRYPTION = (
    "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>AES256"
    "</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
)
PARTS = (
    "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>"
    "<ETag>c4ca4238a0b923820dcc509a6f75849b</ETag></Part></CompleteMultipartUpload>"
)
COPY = {"x-amz-copy-source": "BUCKET/in/x"}
TABLE = {
    "ListBuckets": Row("GET /", "read", for_prefix_key=True),
    "CreateBucket": Row(f"PUT /{NEW}", "edit"),
    "DeleteBucket": Row(f"DELETE /{EMPTY}", "write", status=204),
    "HeadBucket": read("HEAD /BUCKET", for_prefix_key=True, for_policy=True),
    "GetBucketLocation": read("GET /BUCKET?location=", for_prefix_key=True, for_policy=True),
    "GetBucketVersioning": read("GET /BUCKET?versioning=", for_prefix_key=True),
    "GetBucketEncryption": read("GET /BUCKET?encryption=", for_prefix_key=True),
    "GetObjectLockConfiguration": read("GET /BUCKET?object-lock=", for_prefix_key=True, status=404),
    "GetBucketAcl": read("GET /BUCKET?acl=&prefix=in%2F"),
    "GetBucketAccelerateConfiguration": read("GET /BUCKET?accelerate="),
    "GetBucketLogging": read("GET /BUCKET?logging="),
    "GetBucketNotificationConfiguration": read("GET /BUCKET?notification="),
    "GetBucketRequestPayment": read("GET /BUCKET?requestPayment="),
    "GetBucketCors": Row("GET /BUCKET?cors=", "read"),
    "GetBucketLifecycleConfiguration": Row("GET /BUCKET?lifecycle=", "read"),
    "GetBucketOwnershipControls": read("GET /BUCKET?ownershipControls=", status=404),
    "GetBucketPolicy": Row("GET /BUCKET?policy=", "read"),
    "GetBucketPolicyStatus": Row("GET /BUCKET?policyStatus=", "read"),
    "GetBucketReplication": read("GET /BUCKET?replication=", status=404),
    "GetBucketTagging": Row("GET /BUCKET?tagging=", "read"),
    "GetBucketWebsite": read("GET /BUCKET?website=", status=404),
    "GetPublicAccessBlock": read("GET /BUCKET?publicAccessBlock=", status=404),
    "PutBucketAcl": Row("PUT /BUCKET?acl=", "write", headers={"x-amz-acl": "public-read"}),
    "PutBucketEncryption": Row("PUT /BUCKET?encryption=", "write", body=ENCRYPTION),
    "PutBucketCors": Row("PUT /BUCKET?cors=", "write", body=CORS),
    "PutBucketLifecycleConfiguration": Row("PUT /BUCKET?lifecycle=", "write", body=LIFECYCLE),
    "PutBucketPolicy": Row("PUT /BUCKET?policy=", "write", body=policy_for("BUCKET"), status=204),
    "PutBucketTagging": Row("PUT /BUCKET?tagging=", "edit", body=TAGS, status=204),
    "DeleteBucketCors": Row("DELETE /BUCKET?cors=", "write", status=204),
    "DeleteBucketEncryption": Row("DELETE /BUCKET?encryption=", "write", status=204),
    "DeleteBucketLifecycle": Row("DELETE /BUCKET?lifecycle=", "write", status=204),
    "DeleteBucketOwnershipControls": Row("DELETE /BUCKET?ownershipControls=", "write", status=204),
    "DeleteBucketPolicy": Row("DELETE /BUCKET?policy=", "write", status=204),
    "DeleteBucketReplication": Row("DELETE /BUCKET?replication=", "write", status=204),
    "DeleteBucketTagging": Row("DELETE /BUCKET?tagging=", "edit", status=204),
    "DeleteBucketWebsite": Row("DELETE /BUCKET?website=", "write", status=204),
    "DeletePublicAccessBlock": Row("DELETE /BUCKET?publicAccessBlock=", "write", status=204),
    "ListObjects": read("GET /BUCKET?prefix=FOLDER%2F", for_policy=True),
    "ListObjectsV2": read("GET /BUCKET?list-type=2&prefix=FOLDER%2F", for_policy=True),
    "ListObjectVersions": read("GET /BUCKET?versions=&prefix=FOLDER%2F", for_policy=True),
    "ListMultipartUploads": Row("GET /BUCKET?uploads=&prefix=FOLDER%2F", "read"),
    "GetObject": read("GET /BUCKET/FOLDER/x", for_policy=True),
    "GetObjectAcl": read("GET /BUCKET/FOLDER/x?acl="),
    "GetObjectAttributes": read(
        "GET /BUCKET/FOLDER/x?attributes=", headers={"x-amz-object-attributes": "ETag"}
    ),
    "GetObjectTagging": Row("GET /BUCKET/FOLDER/x?tagging=", "read"),
    "PutObject": Row("PUT /BUCKET/FOLDER/x", "edit", body="new"),
    "PostObject": Row("POST /BUCKET", "edit", body="FOLDER/x", status=204),
    "PutObjectAcl": Row("PUT /BUCKET/FOLDER/x?acl=", "edit", headers={"x-amz-acl": "private"}),
    "PutObjectTagging": Row("PUT /BUCKET/FOLDER/x?tagging=", "edit", body=TAGS),
    "CopyObject": Row("PUT /BUCKET/FOLDER/copy", "edit", headers=COPY),
    "DeleteObject": Row("DELETE /BUCKET/FOLDER/x", "edit", status=204),
    "DeleteObjects": Row(
        "POST /BUCKET?delete=", "edit", body="<Delete><Object><Key>FOLDER/x</Key></Object></Delete>"
    ),
    "DeleteObjectTagging": Row("DELETE /BUCKET/FOLDER/x?tagging=", "edit", status=204),
    "CreateMultipartUpload": Row("POST /BUCKET/FOLDER/x?uploads=", "edit"),
    "UploadPart": Row("PUT /BUCKET/FOLDER/x?partNumber=2&uploadId=UPLOAD", "edit", body="2"),
    "UploadPartCopy": Row("PUT /BUCKET/FOLDER/x?partNumber=2&uploadId=UPLOAD", "edit", headers=COPY),
    "CompleteMultipartUpload": Row("POST /BUCKET/FOLDER/x?uploadId=UPLOAD", "edit", body=PARTS),
    "AbortMultipartUpload": Row("DELETE /BUCKET/FOLDER/x?uploadId=UPLOAD", "edit", status=204),
    "ListParts": Row("GET /BUCKET/FOLDER/x?uploadId=UPLOAD", "read"),
}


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
