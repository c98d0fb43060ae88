"""Conversion of failed S3 requests to actionable errors. Unavailable means that a retry may succeed."""

from __future__ import annotations

from blockstore.errors import (
    BlockStoreError,
    ConnectionLost,
    InvalidRequest,
    NoSpace,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from blockstore.s3_client.responses import (
    CredentialFailure,
    MalformedResponse,
    S3ErrorResponse,
    S3Failure,
    UntrustedCertificate,
)

_EXPIRED = (
    "the temporary credentials have expired",
    "Set new credentials in the AWS_* variables or the profile. Scheduled backups need an access key that "
    "does not expire.",
)
_INVALID_TOKEN = ("the session token is not valid", "Check AWS_SESSION_TOKEN, or unset it.")

_DENIED = {
    "RequestTimeTooSkewed": (
        "the clocks of this machine and the S3 server differ too much",
        "Synchronize this machine's clock, for example with `timedatectl set-ntp true`.",
    ),
    "SignatureDoesNotMatch": (
        "the secret key does not match the access key",
        "Check AWS_SECRET_ACCESS_KEY, or the profile.",
    ),
    "InvalidAccessKeyId": (
        "the access key is unknown",
        "Check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL. Profiles apply only if AWS_ACCESS_KEY_ID is not set.",
    ),
    "ExpiredToken": _EXPIRED,
    "TokenRefreshRequired": _EXPIRED,
    "InvalidToken": _INVALID_TOKEN,
    "InvalidTokenId": _INVALID_TOKEN,
    "InvalidObjectState": (
        "the object is in an archive storage class, such as Glacier, and must be restored there first",
        "Run `aws s3api restore-object`, and try again when the restore has finished.",
    ),
}
"""The explanation and remedy for each code that denies access. Amazon sends some with the status 400."""

_WRONG_REGION_CODES = {
    "PermanentRedirect",
    "TemporaryRedirect",
    "AuthorizationHeaderMalformed",
    "IllegalLocationConstraintException",
    "InvalidRegion",
}

_RETRYABLE_CODES = {
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "KMS.ThrottlingException",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "ThrottlingException",
    "XAmzContentSHA256Mismatch",
}
"""Error codes that indicate a transient network or server failure, whatever the status."""

_PERMANENT_STATUSES = {501, 505}
"""The only 5xx statuses that are permanent."""

_RETRY_HINT = (
    "Check that the S3 server is reachable from this machine, then try again. Completed work is not repeated."
)
_ENDPOINT_HINT = "Set AWS_ENDPOINT_URL to the address of the server's S3 API, not to that of its web console."


def translate_s3_error(url: str, name: str, failure: S3Failure) -> BlockStoreError:
    """Convert the failure of a request for the file `name`, or for a listing if `name` is ""."""
    subject = name or "a listing"
    if isinstance(failure, S3ErrorResponse):
        return _translate_response(url, name, failure)
    if isinstance(failure, CredentialFailure):
        return _translate_credential_failure(url, failure)
    if isinstance(failure, UntrustedCertificate):
        return _advise(
            PermissionDenied(f"The TLS certificate of the server for {url} is not trusted: {failure}."),
            "Check AWS_ENDPOINT_URL. For a private certificate authority, set AWS_CA_BUNDLE to its PEM file.",
        )
    if isinstance(failure, MalformedResponse):
        error = Unavailable(f"{url} sent a malformed response to the request for {subject}: {failure}.")
        return _advise(error, _RETRY_HINT)
    error = ConnectionLost(f"{url} did not respond to the request for {subject}: {failure}.")
    return _advise(error, _RETRY_HINT)


def describe_wrong_endpoint(error: Unavailable) -> InvalidRequest:
    """Return the permanent form of an error for a malformed response."""
    return _advise(InvalidRequest(f"{error} The endpoint does not seem to be an S3 server."), _ENDPOINT_HINT)


def _translate_credential_failure(url: str, failure: CredentialFailure) -> BlockStoreError:
    if failure.is_transient:
        reason = str(failure) or "the metadata service did not respond"
        return _advise(Unavailable(f"The credentials for {url} could not be renewed: {reason}."), _RETRY_HINT)
    if str(failure):
        return _advise(
            PermissionDenied(f"The credentials for {url} could not be obtained: {failure}."),
            "Check the profile in ~/.aws and the AWS_* variables, or log in again.",
        )
    return _advise(
        PermissionDenied(f"No credentials for {url} were found."),
        "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, which scheduled jobs cannot use. "
        "To read a public bucket, set AWS_SKIP_SIGNATURE=true.",
    )


def _translate_response(url: str, name: str, response: S3ErrorResponse) -> BlockStoreError:
    status, code, message, subject = response.status, response.code, response.message, name or "a listing"
    if code == "NoSuchBucket" or (code == "NoSuchKey" and not name):
        bucket = url.removeprefix("s3://").partition("/")[0]
        return _advise(
            NotFound(f"S3 bucket {bucket!r} at the endpoint for {url}", "bucket of S3", bucket),
            "Create the bucket, or check its name, AWS_REGION and AWS_ENDPOINT_URL (without the bucket).",
        )
    if status == 404:
        return describe_missing_file(url, name)
    if code == "QuotaExceeded":  # The status is 403.
        return NoSpace(f"{url}, whose quota is used up")
    if code in _WRONG_REGION_CODES or (status == 301 and (response.region or not message)):
        detail = f", {response.region}" if response.region else f": {message}" if code and message else ""
        return _advise(
            InvalidRequest(f"{url} is in another region{detail}."),
            "Set AWS_REGION to the region of the bucket.",
        )
    if code not in _RETRYABLE_CODES and (code in _DENIED or status in {401, 403} or code == "AccessDenied"):
        reason, next_step = _DENIED.get(code, (message or "access is denied", ""))
        return _advise(
            PermissionDenied(f"{url} denied the request for {subject}: {reason}."),
            next_step or "Grant the access key this permission, or use another key.",
        )
    if status == 507:
        return NoSpace(url)
    reason = f"{code or status}: {message}" if message else f"{code or status}"
    if 300 <= status < 400:
        return _advise(
            InvalidRequest(f"{url} redirected the request for {subject}: {reason}."), _ENDPOINT_HINT
        )
    if _is_permanent(response):
        return InvalidRequest(f"{url} rejected the request for {subject}: {reason}.")
    return _advise(Unavailable(f"{url} temporarily failed the request for {subject}: {reason}."), _RETRY_HINT)


def describe_missing_file(url: str, name: str) -> NotFound:
    return NotFound(f"file {name!r} in {url}", "backup file", name)


def find_error_code(error: BaseException) -> str:
    """Return the S3 error code behind a result of `translate_s3_error`, or ""."""
    return error.__cause__.code if isinstance(error.__cause__, S3ErrorResponse) else ""


def is_authentication_error(error: BlockStoreError) -> bool:
    """Return True if every other request of this connection would fail too."""
    if isinstance(error.__cause__, CredentialFailure | UntrustedCertificate):
        return True
    return find_error_code(error) in _DENIED.keys() - {"InvalidObjectState"}


def _is_permanent(response: S3ErrorResponse) -> bool:
    """Return True if the request itself was rejected, so that retrying cannot help."""
    if response.code in _RETRYABLE_CODES or response.status in {408, 409, 425, 429}:
        return False
    return 400 <= response.status < 500 or response.status in _PERMANENT_STATUSES


def _advise[E: BlockStoreError](error: E, next_step: str) -> E:
    error.next_step = next_step
    return error
