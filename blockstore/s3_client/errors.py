"""Conversion of S3 error responses to actionable errors.

obstore exposes a response only as text and misclassifies some: a forbidden listing is a `GenericError`, and a
retryable conflict is an `AlreadyExistsError`. Errors are therefore classified by HTTP status and S3 code.
"""

from __future__ import annotations

import re
from contextlib import suppress
from html import unescape
from typing import NamedTuple

from blockstore.errors import (
    BlockStoreError,
    ConnectionLost,
    InvalidRequest,
    NoSpace,
    NotFound,
    PermissionDenied,
    Unavailable,
)

MESSAGE_CHARS_MAX = 300


class S3ErrorResponse(NamedTuple):
    status: int  # 0 if there was no response or its status indicated success
    code: str  # the S3 error code, such as `AccessDenied`, or ""
    message: str  # the human-readable message


_DENIED = {
    "RequestTimeTooSkewed": (
        "the clocks of this machine and the S3 server differ too much",
        "Synchronize this machine's clock, for example with `timedatectl set-ntp true`.",
    ),
    "SignatureDoesNotMatch": (
        "the secret key does not match the access key",
        "Check AWS_SECRET_ACCESS_KEY.",
    ),
    "InvalidAccessKeyId": ("the access key is unknown", "Check AWS_ACCESS_KEY_ID."),
    "ExpiredToken": (
        "the temporary credentials have expired",
        (
            "Set new credentials in the AWS_* variables. Scheduled backups need an access key that does "
            "not expire."
        ),
    ),
    "InvalidToken": ("the session token is not valid", "Check AWS_SESSION_TOKEN, or unset it."),
    "InvalidObjectState": (
        "the object is in an archive storage class, such as Glacier, and must be restored there first",
        "Run `aws s3api restore-object`, and try again when the restore has finished.",
    ),
}
"""The explanation and remedy for each error code with the status 403."""

_WRONG_REGION_CODES = {
    "PermanentRedirect",
    "AuthorizationHeaderMalformed",
    "IllegalLocationConstraintException",
}

_RETRYABLE_CODES = {
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
}
"""Error codes that indicate a transient network or server failure, whatever the status."""

_PERMANENT_STATUSES = {501, 505}
"""The only 5xx statuses that are permanent."""


def parse_error_response(error: Exception) -> S3ErrorResponse:
    """Extract the HTTP status, S3 error code and message from an obstore exception."""
    text, _, details = str(error).partition("\n\nDebug source")
    status = re.search(r"status code: ([0-9]{3})\b", text)
    code = re.search(r"<Code>([^<\n]*)</Code>", text) or re.search(r"\(code: (\w+)\)", text)
    message, end_tag, _ = text.partition("<Message>")[2].partition("</Message>")
    if end_tag:
        with suppress(ValueError):  # A character reference has thousands of digits.
            message = unescape(message)
    elif status is not None or code is not None:
        # Strip the tags of a proxy's HTML error page.
        message = re.sub(r"<[^<>]*>", " ", text.rpartition("status code: ")[2])
    else:
        message = _cause(details) or text
    return S3ErrorResponse(
        int(status[1]) if status else 0,
        code[1] if code else "",
        " ".join(message.split())[:MESSAGE_CHARS_MAX].rstrip(". "),
    )


def _cause(details: str) -> str:
    """Return the innermost cause in obstore's debug output for a request that got no response."""
    if "TimedOut" in details or "Timeout" in details:
        return "timed out"
    causes = re.findall(r'(?:message|error): "([^"]+)"', details)
    return causes[-1] if causes else ""


def translate_s3_error(url: str, name: str, error: Exception) -> BlockStoreError:
    """Convert an obstore exception for the file `name`, or for a listing if `name` is "".

    Unavailable means that the same request may succeed later.
    """
    status, code, message = response = parse_error_response(error)
    subject = name or "a listing"
    if code == "NoSuchBucket":
        bucket = url.removeprefix("s3://").partition("/")[0]
        missing = NotFound(f"S3 bucket {bucket!r} at the endpoint for {url}", "bucket of S3", bucket)
        missing.next_step = "Create the bucket, or check its name, AWS_REGION and AWS_ENDPOINT_URL."
        return missing
    if status == 404 or isinstance(error, FileNotFoundError):
        return NotFound(f"file {name!r} in {url}", "backup file", name)
    if code == "QuotaExceeded":  # The status is 403.
        return NoSpace(f"{url}, whose quota is used up")
    if code in _DENIED or status in {401, 403} or code == "AccessDenied":
        reason, next_step = _DENIED.get(code, (message or "access is denied", ""))
        denied = PermissionDenied(f"{url} denied the request for {subject}: {reason}.")
        denied.next_step = next_step or "Grant the access key this permission, or use another key."
        return denied
    if code in _WRONG_REGION_CODES or "configured region" in str(error):
        wrong_region = InvalidRequest(f"{url} is in another region{f': {message}' if code else ''}.")
        wrong_region.next_step = "Set AWS_REGION to the region of the bucket."
        return wrong_region
    if status == 507:
        return NoSpace(url)
    if is_permanent(response):
        return InvalidRequest(f"{url} rejected the request for {subject}: {code or status}: {message}.")
    if status or code:
        return _add_retry_hint(
            Unavailable(f"{url} temporarily failed the request for {subject}: {code or status}: {message}.")
        )
    return _add_retry_hint(ConnectionLost(f"{url} did not respond to the request for {subject}: {message}."))


def find_error_code(error: BlockStoreError) -> str:
    """Return the S3 error code behind a result of `translate_s3_error`, or ""."""
    return parse_error_response(error.__cause__).code if isinstance(error.__cause__, Exception) else ""


def is_authentication_error(error: BlockStoreError) -> bool:
    """Return True if every other request with these credentials would fail too."""
    return find_error_code(error) in _DENIED.keys() - {"InvalidObjectState"}


def is_permanent(response: S3ErrorResponse) -> bool:
    """Return True if the request itself was rejected, so that retrying cannot help."""
    if response.code in _RETRYABLE_CODES or response.status in {408, 409, 425, 429}:
        return False
    return 400 <= response.status < 500 or response.status in _PERMANENT_STATUSES


def _add_retry_hint(error: Unavailable) -> Unavailable:
    """Set the error's next step to checking the S3 server and retrying, and return the error."""
    error.next_step = (
        "Check that the S3 server is reachable from this machine, then try again. Completed work is not "
        "repeated."
    )
    return error
