"""A request for each S3 operation, and who may send it. Nothing here is derived from the gateway."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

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
LOCK = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
OWNERSHIP = (
    "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
)
HOLD = "<LegalHold><Status>ON</Status></LegalHold>"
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
    "GetBucketNotificationConfiguration": Row("GET /BUCKET?notification=", "write"),
    "PutBucketNotificationConfiguration": Row(
        "PUT /BUCKET?notification=", "write", body="<NotificationConfiguration/>"
    ),
    # A valid request would never end. See `test_listening.py`.
    "ListenBucketNotification": Row("GET /BUCKET?events=unknown&prefix=FOLDER%2F", "read", status=400),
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
    "PutBucketOwnershipControls": Row("PUT /BUCKET?ownershipControls=", "write", body=OWNERSHIP),
    "PutPublicAccessBlock": Row(
        "PUT /BUCKET?publicAccessBlock=", "write", body="<PublicAccessBlockConfiguration/>"
    ),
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
    # These buckets stay unversioned, so an authorized request fails later. See `test_lock_table.py`.
    "PutBucketVersioning": Row(
        "PUT /BUCKET?versioning=", "write", body="<VersioningConfiguration/>", status=400
    ),
    "PutObjectLockConfiguration": Row("PUT /BUCKET?object-lock=", "write", body=LOCK, status=409),
    "GetObjectRetention": Row("GET /BUCKET/FOLDER/x?retention=", "read", status=400),
    "PutObjectRetention": Row("PUT /BUCKET/FOLDER/x?retention=", "edit", body="<Retention/>", status=400),
    "GetObjectLegalHold": Row("GET /BUCKET/FOLDER/x?legal-hold=", "read", status=400),
    "PutObjectLegalHold": Row("PUT /BUCKET/FOLDER/x?legal-hold=", "edit", body=HOLD, status=400),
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
