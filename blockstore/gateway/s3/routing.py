"""Routing of S3 requests to operations. This module does no I/O."""

from __future__ import annotations

from enum import Enum
from typing import Final

from blockstore.gateway.objects.permissions import ROLES
from blockstore.gateway.s3.errors import DOMAIN_HINT, S3Error, not_implemented
from blockstore.gateway.s3.objects.copying import COPY_SOURCE
from blockstore.gateway.s3.request import S3Request


class S3Operation(Enum):
    """An S3 operation, with its API name and the minimum role that it requires."""

    LIST_BUCKETS = "ListBuckets", "read"
    CREATE_BUCKET = "CreateBucket", "edit"
    HEAD_BUCKET = "HeadBucket", "anybody"
    DELETE_BUCKET = "DeleteBucket", "write"
    GET_BUCKET_ACL = "GetBucketAcl", "anybody"
    GET_BUCKET_CORS = "GetBucketCors", "anybody"
    PUT_BUCKET_CORS = "PutBucketCors", "write"
    DELETE_BUCKET_CORS = "DeleteBucketCors", "write"
    GET_BUCKET_ENCRYPTION = "GetBucketEncryption", "anybody"
    PUT_BUCKET_ENCRYPTION = "PutBucketEncryption", "write"
    GET_BUCKET_LIFECYCLE = "GetBucketLifecycleConfiguration", "anybody"
    PUT_BUCKET_LIFECYCLE = "PutBucketLifecycleConfiguration", "write"
    GET_BUCKET_LOCATION = "GetBucketLocation", "anybody"
    GET_OBJECT_LOCK = "GetObjectLockConfiguration", "anybody"
    GET_BUCKET_OWNERSHIP_CONTROLS = "GetBucketOwnershipControls", "anybody"
    GET_BUCKET_POLICY = "GetBucketPolicy", "anybody"
    GET_PUBLIC_ACCESS_BLOCK = "GetPublicAccessBlock", "anybody"
    GET_BUCKET_REPLICATION = "GetBucketReplication", "anybody"
    GET_BUCKET_TAGGING = "GetBucketTagging", "anybody"
    PUT_BUCKET_TAGGING = "PutBucketTagging", "edit"
    DELETE_BUCKET_TAGGING = "DeleteBucketTagging", "edit"
    GET_BUCKET_VERSIONING = "GetBucketVersioning", "anybody"
    GET_BUCKET_WEBSITE = "GetBucketWebsite", "anybody"
    GET_BUCKET_ACCELERATE = "GetBucketAccelerateConfiguration", "anybody"
    GET_BUCKET_LOGGING = "GetBucketLogging", "anybody"
    GET_BUCKET_NOTIFICATION = "GetBucketNotificationConfiguration", "write"
    PUT_BUCKET_NOTIFICATION = "PutBucketNotificationConfiguration", "write"
    LISTEN = "ListenBucketNotification", "read"
    GET_BUCKET_REQUEST_PAYMENT = "GetBucketRequestPayment", "anybody"
    PUT_BUCKET_ACL = "PutBucketAcl", "write"
    PUT_BUCKET_OWNERSHIP_CONTROLS = "PutBucketOwnershipControls", "write"
    PUT_PUBLIC_ACCESS_BLOCK = "PutPublicAccessBlock", "write"
    PUT_BUCKET_POLICY = "PutBucketPolicy", "write"
    DELETE_BUCKET_POLICY = "DeleteBucketPolicy", "write"
    GET_BUCKET_POLICY_STATUS = "GetBucketPolicyStatus", "read"
    DELETE_BUCKET_ENCRYPTION = "DeleteBucketEncryption", "write"
    DELETE_BUCKET_LIFECYCLE = "DeleteBucketLifecycle", "write"
    DELETE_BUCKET_OWNERSHIP_CONTROLS = "DeleteBucketOwnershipControls", "write"
    DELETE_PUBLIC_ACCESS_BLOCK = "DeletePublicAccessBlock", "write"
    DELETE_BUCKET_REPLICATION = "DeleteBucketReplication", "write"
    DELETE_BUCKET_WEBSITE = "DeleteBucketWebsite", "write"
    LIST_OBJECTS = "ListObjects", "anybody"
    LIST_OBJECTS_2 = "ListObjectsV2", "anybody"
    LIST_VERSIONS = "ListObjectVersions", "read"
    PUT_BUCKET_VERSIONING = "PutBucketVersioning", "write"
    PUT_OBJECT_LOCK = "PutObjectLockConfiguration", "write"
    GET_RETENTION = "GetObjectRetention", "read"
    PUT_RETENTION = "PutObjectRetention", "edit"
    GET_LEGAL_HOLD = "GetObjectLegalHold", "read"
    PUT_LEGAL_HOLD = "PutObjectLegalHold", "edit"
    GET_OBJECT = "GetObject", "anybody"
    GET_OBJECT_ACL = "GetObjectAcl", "anybody"
    GET_OBJECT_TAGGING = "GetObjectTagging", "anybody"
    PUT_OBJECT_TAGGING = "PutObjectTagging", "edit"
    DELETE_OBJECT_TAGGING = "DeleteObjectTagging", "edit"
    GET_OBJECT_ATTRIBUTES = "GetObjectAttributes", "anybody"
    PUT_OBJECT_ACL = "PutObjectAcl", "edit"
    PUT_OBJECT = "PutObject", "edit"
    COPY_OBJECT = "CopyObject", "edit"
    DELETE_OBJECT = "DeleteObject", "edit"
    DELETE_OBJECTS = "DeleteObjects", "edit"
    BEGIN_UPLOAD = "CreateMultipartUpload", "edit"
    PUT_PART = "UploadPart", "edit"
    COPY_PART = "UploadPartCopy", "edit"
    COMPLETE_UPLOAD = "CompleteMultipartUpload", "edit"
    ABORT_UPLOAD = "AbortMultipartUpload", "edit"
    LIST_PARTS = "ListParts", "read"
    LIST_UPLOADS = "ListMultipartUploads", "read"

    __hash__ = object.__hash__  # Members are singletons, and `Enum.__hash__` is a slow Python function.

    def __init__(self, api_name: str, role: str) -> None:
        self.api_name, self.role = api_name, role
        self.rank = ROLES.index(role)
        self.changes = self.rank > ROLES.index("read")


_OPERATIONS: Final = {
    ("store", "GET", ""): S3Operation.LIST_BUCKETS,
    ("bucket", "PUT", ""): S3Operation.CREATE_BUCKET,
    ("bucket", "HEAD", ""): S3Operation.HEAD_BUCKET,
    ("bucket", "DELETE", ""): S3Operation.DELETE_BUCKET,
    ("bucket", "GET", ""): S3Operation.LIST_OBJECTS,
    ("bucket", "GET", "list-type"): S3Operation.LIST_OBJECTS_2,
    ("bucket", "GET", "versions"): S3Operation.LIST_VERSIONS,
    ("bucket", "GET", "uploads"): S3Operation.LIST_UPLOADS,
    ("bucket", "POST", "delete"): S3Operation.DELETE_OBJECTS,
    ("bucket", "GET", "acl"): S3Operation.GET_BUCKET_ACL,
    ("bucket", "GET", "cors"): S3Operation.GET_BUCKET_CORS,
    ("bucket", "PUT", "cors"): S3Operation.PUT_BUCKET_CORS,
    ("bucket", "DELETE", "cors"): S3Operation.DELETE_BUCKET_CORS,
    ("bucket", "GET", "encryption"): S3Operation.GET_BUCKET_ENCRYPTION,
    ("bucket", "PUT", "encryption"): S3Operation.PUT_BUCKET_ENCRYPTION,
    ("bucket", "GET", "lifecycle"): S3Operation.GET_BUCKET_LIFECYCLE,
    ("bucket", "PUT", "lifecycle"): S3Operation.PUT_BUCKET_LIFECYCLE,
    ("bucket", "GET", "location"): S3Operation.GET_BUCKET_LOCATION,
    ("bucket", "GET", "object-lock"): S3Operation.GET_OBJECT_LOCK,
    ("bucket", "GET", "ownershipControls"): S3Operation.GET_BUCKET_OWNERSHIP_CONTROLS,
    ("bucket", "GET", "policy"): S3Operation.GET_BUCKET_POLICY,
    ("bucket", "GET", "publicAccessBlock"): S3Operation.GET_PUBLIC_ACCESS_BLOCK,
    ("bucket", "GET", "replication"): S3Operation.GET_BUCKET_REPLICATION,
    ("bucket", "GET", "tagging"): S3Operation.GET_BUCKET_TAGGING,
    ("bucket", "PUT", "tagging"): S3Operation.PUT_BUCKET_TAGGING,
    ("bucket", "DELETE", "tagging"): S3Operation.DELETE_BUCKET_TAGGING,
    ("bucket", "GET", "versioning"): S3Operation.GET_BUCKET_VERSIONING,
    ("bucket", "GET", "website"): S3Operation.GET_BUCKET_WEBSITE,
    ("bucket", "GET", "accelerate"): S3Operation.GET_BUCKET_ACCELERATE,
    ("bucket", "GET", "logging"): S3Operation.GET_BUCKET_LOGGING,
    ("bucket", "GET", "notification"): S3Operation.GET_BUCKET_NOTIFICATION,
    ("bucket", "PUT", "notification"): S3Operation.PUT_BUCKET_NOTIFICATION,
    ("bucket", "GET", "events"): S3Operation.LISTEN,
    ("bucket", "GET", "requestPayment"): S3Operation.GET_BUCKET_REQUEST_PAYMENT,
    ("bucket", "PUT", "acl"): S3Operation.PUT_BUCKET_ACL,
    ("bucket", "PUT", "ownershipControls"): S3Operation.PUT_BUCKET_OWNERSHIP_CONTROLS,
    ("bucket", "PUT", "publicAccessBlock"): S3Operation.PUT_PUBLIC_ACCESS_BLOCK,
    ("bucket", "PUT", "policy"): S3Operation.PUT_BUCKET_POLICY,
    ("bucket", "DELETE", "policy"): S3Operation.DELETE_BUCKET_POLICY,
    ("bucket", "GET", "policyStatus"): S3Operation.GET_BUCKET_POLICY_STATUS,
    ("bucket", "DELETE", "encryption"): S3Operation.DELETE_BUCKET_ENCRYPTION,
    ("bucket", "DELETE", "lifecycle"): S3Operation.DELETE_BUCKET_LIFECYCLE,
    ("bucket", "DELETE", "ownershipControls"): S3Operation.DELETE_BUCKET_OWNERSHIP_CONTROLS,
    ("bucket", "DELETE", "publicAccessBlock"): S3Operation.DELETE_PUBLIC_ACCESS_BLOCK,
    ("bucket", "DELETE", "replication"): S3Operation.DELETE_BUCKET_REPLICATION,
    ("bucket", "DELETE", "website"): S3Operation.DELETE_BUCKET_WEBSITE,
    ("bucket", "PUT", "versioning"): S3Operation.PUT_BUCKET_VERSIONING,
    ("bucket", "PUT", "object-lock"): S3Operation.PUT_OBJECT_LOCK,
    ("object", "GET", "retention"): S3Operation.GET_RETENTION,
    ("object", "PUT", "retention"): S3Operation.PUT_RETENTION,
    ("object", "GET", "legal-hold"): S3Operation.GET_LEGAL_HOLD,
    ("object", "PUT", "legal-hold"): S3Operation.PUT_LEGAL_HOLD,
    ("object", "GET", ""): S3Operation.GET_OBJECT,
    ("object", "HEAD", ""): S3Operation.GET_OBJECT,
    ("object", "PUT", ""): S3Operation.PUT_OBJECT,
    ("object", "DELETE", ""): S3Operation.DELETE_OBJECT,
    ("object", "GET", "acl"): S3Operation.GET_OBJECT_ACL,
    ("object", "PUT", "acl"): S3Operation.PUT_OBJECT_ACL,
    ("object", "GET", "tagging"): S3Operation.GET_OBJECT_TAGGING,
    ("object", "PUT", "tagging"): S3Operation.PUT_OBJECT_TAGGING,
    ("object", "DELETE", "tagging"): S3Operation.DELETE_OBJECT_TAGGING,
    ("object", "GET", "attributes"): S3Operation.GET_OBJECT_ATTRIBUTES,
    ("object", "GET", "partNumber"): S3Operation.GET_OBJECT,
    ("object", "HEAD", "partNumber"): S3Operation.GET_OBJECT,
    ("object", "POST", "uploads"): S3Operation.BEGIN_UPLOAD,
    ("object", "PUT", "uploadId"): S3Operation.PUT_PART,
    ("object", "POST", "uploadId"): S3Operation.COMPLETE_UPLOAD,
    ("object", "DELETE", "uploadId"): S3Operation.ABORT_UPLOAD,
    ("object", "GET", "uploadId"): S3Operation.LIST_PARTS,
}
"""Operations by resource type, HTTP method and selecting query parameter."""
_COPIES: Final = {
    S3Operation.PUT_OBJECT: S3Operation.COPY_OBJECT,
    S3Operation.PUT_PART: S3Operation.COPY_PART,
}

_SELECTORS: Final = {
    *(chooses for _, _, chooses in _OPERATIONS if chooses),
    "abac", "analytics", "annotation", "default-storage-class",
    "intelligent-tiering", "inventory", "metadataConfiguration",
    "metadataInventoryTable", "metadataJournalTable", "metadataTable", "metrics",
    "renameObject", "restore", "select",
    "session", "torrent",
}  # fmt: skip
"""Parameters that select an operation. For mutating requests, `allow_list.py` refuses all others as well."""
_READ_PARAMETERS: Final = {
    "", "bucket-region", "continuation-token", "delimiter", "encoding-type", "fetch-owner", "key-marker",
    "marker", "max-buckets", "max-keys", "max-parts", "max-uploads", "part-number-marker", "prefix",
    "start-after", "upload-id-marker", "version-id-marker", "versionId",
}  # fmt: skip
"""Parameters that clients may send without a value, although they select no operation."""


def find_selector(call: S3Request) -> str:
    """Return the query parameter that selects the operation, or "" if there is none."""
    selectors = [name for name in call.query if name in _SELECTORS]
    if call.name and "events" in selectors:  # A page may append this common word to an object's URL.
        selectors.remove("events")
    if "uploadId" in selectors and "partNumber" in selectors:
        if call.request.method == "GET":
            raise not_implemented("reading a part of an unfinished upload")
        selectors.remove("partNumber")
    if len(selectors) > 1:
        raise S3Error(
            "InvalidRequest", f"?{selectors[0]} and ?{selectors[1]} cannot be combined in one request."
        )
    return selectors[0] if selectors else _find_unknown_selector(call)


def _find_unknown_selector(call: S3Request) -> str:
    """Return a parameter with which an SDK selects a read that Amazon added later, or "".

    Such a parameter has no value. Browsers append similar ones to URLs, but they do not sign in a header.
    """
    if "max-directory-buckets" in call.query or call.query.get("x-id") == "ListDirectoryBuckets":
        return "max-directory-buckets"  # Only its host name selects this operation at Amazon.
    if call.request.method in ("GET", "HEAD") and "authorization" in call.headers:
        for name, value in call.query.items():
            if not (value or name in _READ_PARAMETERS or name.lower().startswith(("response-", "x-"))):
                return name[:64]
    return ""


def operation_of(call: S3Request) -> S3Operation:
    """Return the S3 operation that the request selects, or raise if it is unsupported."""
    method, selector = call.request.method, find_selector(call) if call.query else ""
    resource = "object" if call.name else "bucket" if call.bucket else "store"
    operation = _OPERATIONS.get((resource, method, selector))
    if operation is not None:
        return _COPIES.get(operation, operation) if COPY_SOURCE in call.headers else operation
    if selector and resource == "store":
        raise not_implemented(f"{method} ?{selector} without a bucket. {DOMAIN_HINT.removesuffix('.')}")
    if selector:
        raise not_implemented(f"{method} ?{selector}")
    if (resource, method) == ("bucket", "POST"):
        raise not_implemented("query parameters in a form upload")
    if call.query:
        raise not_implemented(f"{method} ?{next(iter(call.query))[:64]}")
    raise S3Error("MethodNotAllowed", f"The method {method} is not allowed on this {resource}.")
