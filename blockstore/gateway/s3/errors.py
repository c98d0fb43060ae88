"""S3 error codes, and the translation of store errors into them.

Clients branch on the code, and automatically retry after status 500 and 503.
"""

from __future__ import annotations

from typing import Final

from blockstore import errors
from blockstore.errors import BlockStoreError

_CODES_BY_STATUS: Final = {
    304: "NotModified",
    400: "AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest EntityTooLarge "
    "EntityTooSmall IncompleteBody InvalidArgument InvalidBucketName InvalidDigest InvalidPart "
    "InvalidPartOrder InvalidRequest InvalidURI KeyTooLongError MalformedTrailerError MalformedXML "
    "InvalidRetentionPeriod MalformedACLError MalformedPolicy "
    "AccessControlListNotSupported InvalidBucketAclWithObjectOwnership "
    "InvalidTag MaxMessageLengthExceeded MetadataTooLarge XAmzContentSHA256Mismatch "
    "BadRequest InvalidPolicyDocument MalformedPOSTRequest MaxPostPreDataLengthExceededError",
    403: "AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed "
    "InvalidObjectState SignatureDoesNotMatch",
    404: "NoSuchBucket NoSuchKey NoSuchUpload NoSuchVersion NoSuchBucketPolicy NoSuchCORSConfiguration "
    "NoSuchTagSet NoSuchLifecycleConfiguration NoSuchWebsiteConfiguration "
    "NoSuchObjectLockConfiguration ObjectLockConfigurationNotFoundError "
    "ServerSideEncryptionConfigurationNotFoundError ReplicationConfigurationNotFoundError "
    "NoSuchPublicAccessBlockConfiguration OwnershipControlsNotFoundError",
    405: "MethodNotAllowed",
    409: "BucketAlreadyExists BucketAlreadyOwnedByYou BucketNotEmpty InvalidBucketState",
    411: "MissingContentLength",
    412: "PreconditionFailed",
    416: "InvalidPartNumber InvalidRange",
    500: "InternalError",
    501: "NotImplemented",
    503: "ServiceUnavailable SlowDown",
    507: "InsufficientStorage",
}
STATUS: Final = {code: status for status, codes in _CODES_BY_STATUS.items() for code in codes.split()}

DOMAIN_HINT: Final = (
    "If the request was meant for an object, the client probably uses virtual-hosted-style addressing. "
    "Configure the client for path-style addressing, or start the gateway with --domain."
)

EXPIRED: Final = "Request has expired"

_LINK_SENTENCES: Final = {
    400: "This link is incomplete. Check that all of it was copied.",
    403: "This link is not valid. It was changed, or its access key was revoked or lacks the permission.",
    404: "The file behind this link no longer exists.",
}

_MISSING: Final = {"bucket": "NoSuchBucket", "upload": "NoSuchUpload", "version": "NoSuchVersion"}
_OF_KINDS: Final = (
    (errors.PreconditionFailed, "PreconditionFailed"),
    (errors.PermissionDenied, "AccessDenied"),
    (errors.FirstCopyIncomplete, "ServiceUnavailable"),  # some clients take any 4xx status for "missing"
    (errors.InvalidRequest, "InvalidRequest"),
    (errors.QuotaExceeded, "QuotaExceeded"),  # many clients retry every 5xx status
    (errors.LimitExceeded, "QuotaExceeded"),
    (errors.NoSpace, "InsufficientStorage"),
    (errors.Busy, "SlowDown"),
)
_GENERIC_MESSAGES: Final = {
    "QuotaExceeded": "The write would exceed a quota. Delete objects, or contact the administrator.",
    "InsufficientStorage": "The store is full. Contact the administrator.",
    "SlowDown": "The store is busy. Retry the request.",
    "ServiceUnavailable": "The store is unavailable. Retry the request.",
    "InternalError": "The request failed. The gateway's log has the details.",
}
"""The codes for which the store's own message can describe more than the requested object."""


class S3Error(Exception):
    """An S3 error response. `fields` are extra XML elements, and `headers` are extra HTTP headers."""

    def __init__(self, code: str, message: str, headers: dict[str, str] | None = None, **fields: str) -> None:
        super().__init__(message)
        self.code, self.status = code, STATUS[code]
        self.headers, self.fields = headers or {}, fields


def s3_error_of(error: BlockStoreError, key: str = "") -> S3Error:
    """Translate a store error into an `S3Error`. NoSuchKey reports `key` as the missing one."""
    if isinstance(error, errors.Archived):
        return S3Error("InvalidObjectState", str(error))
    if isinstance(error, errors.NotFound):
        if key and error.kind not in _MISSING:
            return S3Error("NoSuchKey", str(error), Key=key)
        return S3Error(_MISSING.get(error.kind, "NoSuchKey"), str(error))
    for kind, code in _OF_KINDS:
        if isinstance(error, kind):
            return S3Error(code, str(error))
    return S3Error("ServiceUnavailable" if error.retry else "InternalError", str(error))


def withhold_details(error: S3Error) -> None:
    """Replace the message of a translated store error if it may contain figures or names of other objects."""
    if error.code in _GENERIC_MESSAGES:
        error.args = (_GENERIC_MESSAGES[error.code],)


def explain_broken_link(error: S3Error) -> str:
    """Return what a person who has opened a presigned URL needs to know about an error."""
    if str(error) == EXPIRED:
        return "This link has expired. Ask its sender for a new one."
    return _LINK_SENTENCES.get(error.status, str(error))


def not_implemented(feature: str) -> S3Error:
    """Build the NotImplemented S3 error for `feature`."""
    return S3Error("NotImplemented", f"This gateway does not support {feature}.")
