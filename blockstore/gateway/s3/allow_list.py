"""The query parameters and headers that a mutating request may carry.

S3 selects operations and conditions by query parameter and header, and Amazon keeps adding new ones. If the
gateway ignored one, it would execute a different request: `PUT /bucket/key?annotation` would replace the
object. So a mutating request fails with 501 unless the gateway knows each query parameter, each `x-amz-`
header and each `If-` header. Reads ignore unknown parameters, because browsers and caches append their own.

Operations are identified by their names in the Amazon S3 API Reference.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from blockstore.gateway.s3.body import CHECKSUMS
from blockstore.gateway.s3.buckets.lifecycle_rules import TRANSITION_MINIMUM_HEADER
from blockstore.gateway.s3.encryption import ENCRYPTION_HEADER
from blockstore.gateway.s3.errors import DOMAIN_HINT, S3Error
from blockstore.gateway.s3.objects.conditions import IF_SIZE, IF_TIME
from blockstore.gateway.s3.objects.copying import COPY_SOURCE
from blockstore.gateway.s3.objects.headers import USER_METADATA_PREFIX
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.versions.configuration import BUCKET_LOCK_HEADER
from blockstore.gateway.s3.versions.locks import BYPASS_HEADER
from blockstore.gateway.s3.versions.upload_locks import LOCK_HEADERS
from blockstore.gateway.s3.xml_documents import OWNER_ID
from blockstore.models.s3_metadata import STORED_HEADERS

_COMMON_PARAMETERS: Final = {
    "x-id",  # The JavaScript and Go SDKs append the operation's name.
    "AWSAccessKeyId", "Expires", "Signature",  # signature version 2
    *(f"response-{header}" for header in STORED_HEADERS),
}  # fmt: skip
_OPERATION_PARAMETERS: Final = {
    "PutBucketTagging": {"tagging"},
    "DeleteBucketTagging": {"tagging"},
    "DeleteObject": {"versionId"},
    "DeleteObjects": {"delete"},
    "GetBucketNotificationConfiguration": {"notification"},
    "PutBucketNotificationConfiguration": {"notification"},
    "PutBucketCors": {"cors"},
    "DeleteBucketCors": {"cors"},
    "PutObjectTagging": {"tagging", "versionId"},
    "DeleteObjectTagging": {"tagging", "versionId"},
    "PutBucketVersioning": {"versioning"},
    "PutObjectLockConfiguration": {"object-lock"},
    "PutObjectRetention": {"retention", "versionId"},
    "PutObjectLegalHold": {"legal-hold", "versionId"},
    "PutBucketAcl": {"acl"},
    "PutBucketPolicy": {"policy"},
    "DeleteBucketPolicy": {"policy"},
    "PutObjectAcl": {"acl", "versionId"},
    "PutBucketEncryption": {"encryption"},
    "DeleteBucketEncryption": {"encryption"},
    "PutBucketLifecycleConfiguration": {"lifecycle"},
    "DeleteBucketLifecycle": {"lifecycle"},
    "PutBucketOwnershipControls": {"ownershipControls"},
    "DeleteBucketOwnershipControls": {"ownershipControls"},
    "PutPublicAccessBlock": {"publicAccessBlock"},
    "DeletePublicAccessBlock": {"publicAccessBlock"},
    "DeleteBucketReplication": {"replication"},
    "DeleteBucketWebsite": {"website"},
    "CreateMultipartUpload": {"uploads"},
    "UploadPart": {"uploadId", "partNumber"},
    "UploadPartCopy": {"uploadId", "partNumber"},
    "CompleteMultipartUpload": {"uploadId"},
    "AbortMultipartUpload": {"uploadId"},
}
_PRESIGNED_HEADERS: Final = {"content-md5", *STORED_HEADERS} - {"expires"}
"""SDKs move these and all `x-amz-` headers into the query of a presigned URL."""

_OWNER_HEADERS: Final = ("x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner")
_ALGORITHM_HEADERS: Final = ("x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm")
_COMMON_HEADERS: Final = {
    # Signing and framing.
    "x-amz-algorithm", "x-amz-content-sha256", "x-amz-credential", "x-amz-date", "x-amz-expires",
    "x-amz-security-token", "x-amz-signature", "x-amz-signedheaders", "x-amz-decoded-content-length",
    # The client describes itself.
    "x-amz-api-version", "x-amz-te", "x-amz-user-agent",
    # Their values are checked separately.
    "x-amz-acl", BUCKET_LOCK_HEADER, BYPASS_HEADER, "x-amz-tagging", "x-amz-metadata-directive",
    "x-amz-checksum-type", "x-amz-tagging-directive", *_ALGORITHM_HEADERS, *_OWNER_HEADERS,
    "x-amz-object-ownership",
    # They make no difference in a store without billing, storage classes, annotations or MFA.
    "x-amz-checksum-mode", "x-amz-mfa",
    "x-amz-object-annotation-directive", "x-amz-request-payer",
    "x-amz-storage-class",
}  # fmt: skip
_CONDITIONS: Final = {"if-match", "if-none-match", "if-unmodified-since"}
_COPY_HEADERS: Final = {
    COPY_SOURCE,
    *(f"{COPY_SOURCE}-{name}" for name in (*_CONDITIONS, "if-modified-since")),
}
_OPERATIONS_WITH_TAGS: Final = ("PutObject", "CopyObject", "CreateMultipartUpload")
_BODY_HEADERS: Final = {"x-amz-trailer", *CHECKSUMS}
_OPERATION_HEADERS: Final = {
    "CreateBucket": _BODY_HEADERS,
    "PutBucketTagging": _BODY_HEADERS,
    "PutObject": _CONDITIONS | LOCK_HEADERS | _BODY_HEADERS | {ENCRYPTION_HEADER},
    "CopyObject": _CONDITIONS | LOCK_HEADERS | _COPY_HEADERS | {ENCRYPTION_HEADER},
    "DeleteObject": _CONDITIONS | {IF_SIZE, IF_TIME},
    "DeleteObjects": _BODY_HEADERS,
    "PutObjectTagging": _BODY_HEADERS,
    "PutBucketVersioning": _BODY_HEADERS,
    "PutObjectLockConfiguration": _BODY_HEADERS | {"x-amz-bucket-object-lock-token"},
    "PutObjectRetention": _BODY_HEADERS,
    "PutObjectLegalHold": _BODY_HEADERS,
    "PutBucketAcl": _BODY_HEADERS,
    "PutObjectAcl": _BODY_HEADERS,
    # No policy can lock the caller out, so there is nothing to confirm.
    "PutBucketPolicy": _BODY_HEADERS | {"x-amz-confirm-remove-self-bucket-access"},
    "CreateMultipartUpload": _CONDITIONS | LOCK_HEADERS | {ENCRYPTION_HEADER},
    "UploadPart": _BODY_HEADERS | {ENCRYPTION_HEADER},
    "PutBucketEncryption": _BODY_HEADERS,
    "PutBucketOwnershipControls": _BODY_HEADERS,
    "PutPublicAccessBlock": _BODY_HEADERS,
    "PutBucketCors": _BODY_HEADERS,
    # No test event is sent in either case.
    "PutBucketNotificationConfiguration": _BODY_HEADERS | {"x-amz-skip-destination-validation"},
    "PutBucketLifecycleConfiguration": _BODY_HEADERS | {TRANSITION_MINIMUM_HEADER},
    "UploadPartCopy": _COPY_HEADERS | {f"{COPY_SOURCE}-range", ENCRYPTION_HEADER},
    "CompleteMultipartUpload": _CONDITIONS | _BODY_HEADERS | {"x-amz-mp-object-size", ENCRYPTION_HEADER},
}


def is_presigned_header(parameter: str) -> bool:
    """Return True if a query parameter, given in lower case, stands for the header of the same name."""
    return parameter.startswith("x-amz-") or parameter in _PRESIGNED_HEADERS


def check_allow_list(operation: str, call: S3Request) -> None:
    """Raise S3Error if a mutating request carries a parameter or header that `operation` would ignore."""
    parameters = _OPERATION_PARAMETERS.get(operation, ())
    for name, value in call.query.items():
        is_known = name in _COMMON_PARAMETERS or name in parameters or is_presigned_header(name.lower())
        if not is_known and (name or value):  # A trailing `&` yields an empty parameter.
            raise _unsupported(f"the query parameter {name[:64]!r}", operation)
    if call.query.get("x-id", operation) != operation:
        raise _unsupported(f"x-id={call.query['x-id'][:64]}", operation)
    headers = _OPERATION_HEADERS.get(operation, ())
    for name in call.headers:
        is_significant = name.startswith(("x-amz-", "if-")) or name == "content-range"
        if is_significant and not (
            name in _COMMON_HEADERS or name in headers or name.startswith(USER_METADATA_PREFIX)
        ):
            raise _unsupported(f"the header {name[:64]}", operation)
    if call.headers.get("x-amz-tagging") and operation not in _OPERATIONS_WITH_TAGS:
        raise _unsupported("the header x-amz-tagging", operation)
    if BUCKET_LOCK_HEADER in call.headers and operation != "CreateBucket" and call.flag(BUCKET_LOCK_HEADER):
        raise _unsupported(f"the header {BUCKET_LOCK_HEADER}", operation)
    _check_owner(call.headers)
    for name in _ALGORITHM_HEADERS:
        if (algorithm := call.headers.get(name)) and f"x-amz-checksum-{algorithm.lower()}" not in CHECKSUMS:
            raise _unsupported(f"the checksum algorithm {algorithm[:64]}", operation)


def _check_owner(headers: Mapping[str, str]) -> None:
    """Raise AccessDenied if an expected-owner header names a different owner."""
    for name in _OWNER_HEADERS:
        if headers.get(name, OWNER_ID) != OWNER_ID:
            raise S3Error(
                "AccessDenied",
                f"The header {name} does not match the bucket owner, which is always {OWNER_ID!r}.",
            )


def _unsupported(feature: str, operation: str) -> S3Error:
    """Build the NotImplemented error for a feature that an operation lacks."""
    hint = f" {DOMAIN_HINT}" if operation == "CreateBucket" else ""
    return S3Error("NotImplemented", f"{operation} does not support {feature}. Nothing was changed.{hint}")
