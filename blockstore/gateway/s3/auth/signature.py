"""Verification of AWS request signatures. This module does no I/O.

Versions 4 and 2 are accepted in the header and in presigned URLs. Every `x-amz-` header must be signed;
otherwise a URL presigned for a put could be used to copy any other object.

Source: Amazon S3 API Reference, "Authenticating Requests (AWS Signature Version 4)"; "Signing and
authenticating REST requests" for version 2.
"""

from __future__ import annotations

import base64
import calendar
import hashlib
import hmac
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from email.utils import mktime_tz, parsedate_tz
from functools import lru_cache
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from blockstore.gateway.s3.errors import EXPIRED, S3Error
from blockstore.gateway.s3.objects.headers import as_bytes
from blockstore.gateway.s3.xml_documents import iso_date
from blockstore.runtime.http.messages import HttpRequest

ALGORITHM: Final = "AWS4-HMAC-SHA256"
UNSIGNED: Final = "UNSIGNED-PAYLOAD"
CONTENT_SHA256: Final = "x-amz-content-sha256"
EMPTY_SHA256: Final = hashlib.sha256().hexdigest()
SKEW_SECONDS_MAX: Final = 900
PRESIGNED_SECONDS_MAX: Final = 7 * 86_400

_SIGNED_BY_VERSION_2: Final = {
    "accelerate", "acl", "analytics", "cors", "delete", "inventory", "lifecycle", "location", "logging",
    "metrics", "notification", "object-lock", "partNumber", "policy", "replication", "requestPayment",
    "restore", "select", "select-type", "tagging", "torrent", "uploadId", "uploads", "versionId",
    "versioning", "versions", "website",
}  # fmt: skip
_DATE_FORM: Final = "%Y%m%dT%H%M%SZ"
_is_date = re.compile(r"[1-9][0-9]{7}T[0-9]{6}Z").fullmatch
_is_plain = re.compile(r"[A-Za-z0-9/_.~-]*").fullmatch


class SignatureChain:
    """The signature chain of a chunked body. Each signature covers the previous one, or the request's."""

    def __init__(self, signing_key: bytes, date: str, scope: str, signature: str) -> None:
        self._key, self._date, self._scope, self._last = signing_key, date, scope, signature

    def check_chunk(self, sha256: str, claimed: str) -> None:
        """Verify the signature of the next body chunk, given the chunk's SHA-256."""
        self._check("PAYLOAD", f"{EMPTY_SHA256}\n{sha256}", claimed)

    def check_trailer(self, sha256: str, claimed: str) -> None:
        """Verify the signature of the trailing headers, given their SHA-256."""
        self._check("TRAILER", sha256, claimed)

    def _check(self, kind: str, digests: str, claimed: str) -> None:
        """Compute the next signature in the chain and raise if `claimed` differs."""
        self._last = _mac(
            self._key, f"{ALGORITHM}-{kind}\n{self._date}\n{self._scope}\n{self._last}\n{digests}"
        ).hex()
        if not _is_same(self._last, claimed):
            raise S3Error("SignatureDoesNotMatch", "A chunk of the body has an invalid signature.")


@dataclass(slots=True)
class SignatureV4:
    key: str
    scope: str  # day/region/service/aws4_request
    date: str
    signed: str  # the signed header names
    signature: str
    lifetime_seconds: int | None  # the lifetime of a presigned URL, in seconds

    def verify(self, request: HttpRequest, secret: str, now: float) -> SignatureChain:
        """Verify the request's signature and return the chain for its body chunks."""
        self._check_time(now)
        headers, names = request.headers, self.signed.split(";")
        unsigned = [header for header in headers if header.startswith("x-amz-") and header not in names]
        if "host" not in names or (unsigned and unsigned != [CONTENT_SHA256]):
            raise S3Error("AccessDenied", f"The header {(unsigned or ['host'])[0]} must be signed.")
        lines = [f"{name}:{_canonical_value(headers.get(name, ''))}" for name in names]
        rest = "\n".join((_canonical_query(request.query), *lines, "", self.signed, self._payload(headers)))
        signing_key = _signing_key(secret, self.scope)
        path = request.path.decode("latin-1")
        # Most clients sign the canonically encoded path, but some sign the path exactly as they send it.
        for signed_path in (path,) if _is_plain(path) else (quote(unquote_to_bytes(request.path)), path):
            digest = hashlib.sha256(f"{request.method}\n{signed_path}\n{rest}".encode("latin-1")).hexdigest()
            expected = _mac(signing_key, f"{ALGORITHM}\n{self.date}\n{self.scope}\n{digest}").hex()
            if _is_same(expected, self.signature):
                return SignatureChain(signing_key, self.date, self.scope, expected)
        raise _does_not_match(_describe_headers_v4(names, headers))

    def _check_time(self, now: float) -> None:
        """Raise if the client's clock is too skewed or the presigned URL has expired."""
        when = _check_skew(self.date, now, may_be_old=self.lifetime_seconds is not None)
        if self.lifetime_seconds is not None and now > when + self.lifetime_seconds:
            raise _expired()

    def _payload(self, headers: Mapping[str, str]) -> str:
        """Return the payload hash that belongs in the canonical request."""
        if CONTENT_SHA256 in headers:
            return headers[CONTENT_SHA256]
        if self.lifetime_seconds is not None:
            return UNSIGNED
        if "transfer-encoding" in headers or headers.get("content-length", "0") != "0":
            raise S3Error("InvalidRequest", f"A request with a body needs the header {CONTENT_SHA256}.")
        return EMPTY_SHA256


@dataclass(slots=True)
class SignatureV2:
    key: str
    query: Mapping[str, str]
    hosted: str  # the bucket, with virtual-hosted-style addressing
    signature: str
    date: str = ""  # in the `x-amz-date` format of version 4; empty for a presigned URL

    def verify(self, request: HttpRequest, secret: str, now: float) -> None:
        """Raise unless the request is current and correctly signed."""
        query = self.query
        # Query parameters can stand for headers, so they are signed as headers.
        headers = {as_bytes(name.lower()): as_bytes(value) for name, value in query.items()} | request.headers
        amz_headers = [f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-amz-")]
        parameters = "&".join(
            f"{name}={value}" if value else name
            for name, value in sorted(query.items())
            if name in _SIGNED_BY_VERSION_2 or name.startswith("response-")
        )
        path = (f"/{self.hosted}" if self.hosted else "") + request.path.decode("latin-1")
        lines = (
            request.method,
            headers.get("content-md5", ""),
            headers.get("content-type", ""),
            self._check_time(request.headers, now),
            *amz_headers,
        )
        if any("\n" in line for line in lines):  # One parameter could swallow the next signed header.
            raise _does_not_match()
        for signed_path in (path, f"{path}/") if path.count("/") == 1 else (path,):
            text = "\n".join((*lines, signed_path)).encode("latin-1")
            text += f"?{parameters}".encode() if parameters else b""
            if _is_same(
                base64.b64encode(hmac.digest(secret.encode(), text, "sha1")).decode(), self.signature
            ):
                return
        raise _does_not_match(_describe_headers_v2(request.headers))

    def check_selector(self, selector: str) -> None:
        """Raise if the operation is selected by a query parameter that version 2 does not sign.

        Anyone could add that parameter to a signed request. `list-type` selects only a listing's format.
        """
        if selector not in ("", "list-type") and selector not in _SIGNED_BY_VERSION_2:
            raise _version_4_required()

    def _check_time(self, headers: Mapping[str, str], now: float) -> str:
        """Raise if the request is too old or too new. Return the date line of the string to sign."""
        if self.date:
            _check_skew(self.date, now, may_be_old=False)
            return "" if "x-amz-date" in headers else headers["date"]
        expires = self.query.get("Expires", "")
        if not (expires.isascii() and expires.isdigit() and len(expires) < 20):
            raise S3Error(
                "AccessDenied",
                "A presigned URL must have an `Expires` parameter, in seconds since the Unix epoch.",
            )
        if now > int(expires):
            raise _expired()
        return expires


def presign_get(
    host: str, path: str, key: str, secret: str, lifetime_seconds: int, now: float, content_type: str = ""
) -> str:
    """Return the query of a presigned GET for the canonically encoded `path`, optionally with its type."""
    date = time.strftime(_DATE_FORM, time.gmtime(now))
    scope = f"{date[:8]}/us-east-1/s3/aws4_request"
    query = (
        f"X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={quote(f'{key}/{scope}', safe='')}"
        f"&X-Amz-Date={date}&X-Amz-Expires={lifetime_seconds}&X-Amz-SignedHeaders=host"
    )
    if content_type:
        query += f"&response-content-type={quote(content_type, safe='')}"
    digest = hashlib.sha256(f"GET\n{path}\n{query}\nhost:{host}\n\nhost\n{UNSIGNED}".encode()).hexdigest()
    signature = _mac(_signing_key(secret, scope), f"{ALGORITHM}\n{date}\n{scope}\n{digest}").hex()
    return f"{query}&X-Amz-Signature={signature}"


def parse_signature(
    request: HttpRequest, query: Mapping[str, str], hosted: str
) -> SignatureV4 | SignatureV2 | None:
    """Parse the request's signature without verifying it. Return None if the request is unsigned."""
    authorization = request.headers.get("authorization")
    if authorization is not None:
        if authorization.startswith("AWS "):
            return _parse_header_v2(authorization, request.headers, query, hosted)
        return _parse_header(authorization, request.headers)
    if "X-Amz-Signature" in query:
        return _parse_presigned(query)
    if "AWSAccessKeyId" in query and "Signature" in query:
        return SignatureV2(query["AWSAccessKeyId"], query, hosted, query["Signature"])
    return None


def _parse_header_v2(
    authorization: str, headers: Mapping[str, str], query: Mapping[str, str], hosted: str
) -> SignatureV2:
    """Parse a version 2 signature from the `Authorization` header."""
    key, _, signature = authorization.removeprefix("AWS ").strip().rpartition(":")
    date = _date_of_header(headers.get("x-amz-date", headers.get("date", "")))
    if not key or not _is_date(date):
        raise S3Error(
            "AuthorizationHeaderMalformed",
            "Version 2 needs `Authorization: AWS KEY:SIGNATURE` and a valid `Date` or `x-amz-date`.",
        )
    return SignatureV2(key, query, hosted, signature, date)


def _parse_header(authorization: str, headers: Mapping[str, str]) -> SignatureV4:
    """Parse a version 4 signature from the `Authorization` header."""
    algorithm, _, rest = authorization.partition(" ")
    if algorithm != ALGORITHM:
        raise _version_4_required()
    parts = {}
    for part in rest.split(","):
        name, _, value = part.partition("=")
        parts[name.strip()] = value
    date = headers.get("x-amz-date") or _date_of_header(headers.get("date", ""))
    return _version_4(parts, "", date, None, "AuthorizationHeaderMalformed")


def _parse_presigned(query: Mapping[str, str]) -> SignatureV4:
    """Parse a version 4 signature from the query of a presigned URL."""
    code, lifetime = "AuthorizationQueryParametersError", query.get("X-Amz-Expires", "")
    if query.get("X-Amz-Algorithm") != ALGORITHM:
        raise S3Error(code, f"X-Amz-Algorithm must be {ALGORITHM}.")
    if not (
        lifetime.isascii()
        and lifetime.isdigit()
        and len(lifetime) < 20
        and int(lifetime) <= PRESIGNED_SECONDS_MAX
    ):
        raise S3Error(
            code, f"X-Amz-Expires must be between 0 and {PRESIGNED_SECONDS_MAX} seconds (one week)."
        )
    return _version_4(query, "X-Amz-", query.get("X-Amz-Date", ""), int(lifetime), code)


def _version_4(
    parts: Mapping[str, str], prefix: str, date: str, lifetime: int | None, code: str
) -> SignatureV4:
    """Build a `SignatureV4` from its fields, validating the date and scope."""
    try:
        key, _, scope = parts[f"{prefix}Credential"].partition("/")
        claim = SignatureV4(
            key, scope, date, parts[f"{prefix}SignedHeaders"], parts[f"{prefix}Signature"], lifetime
        )
        day, _, service, end = scope.split("/")
        _seconds_of(date)
    except KeyError, ValueError:
        raise S3Error(
            code, "The credential, signed headers, signature or date is missing or malformed."
        ) from None
    if (day, service, end) != (date[:8], "s3", "aws4_request") or not (scope + claim.signed).isascii():
        raise S3Error(
            code, "The credential scope must be DATE/REGION/s3/aws4_request, with the date of the request."
        )
    return claim


def _check_skew(date: str, now: float, *, may_be_old: bool) -> int:
    """Return the date in Unix seconds, or raise if it is too far from `now`."""
    when = _seconds_of(date)
    if when - now > SKEW_SECONDS_MAX or (not may_be_old and now - when > SKEW_SECONDS_MAX):
        raise S3Error(
            "RequestTimeTooSkewed",
            f"The client's clock is {abs(when - now) / 60:.0f} minutes "
            f"{'ahead of' if when > now else 'behind'} the gateway's clock. The limit is 15 minutes.",
            RequestTime=date,
            ServerTime=iso_date(int(now)),
        )
    return when


@dataclass(slots=True)
class FormSignature:
    """The signature of a POST form, which covers the text of its policy."""

    key: str
    scope: str | None  # None in version 2
    policy: str
    signature: str

    def verify(self, request: HttpRequest, secret: str, now: float) -> None:
        """Raise unless the policy is correctly signed. The policy has its own expiration."""
        if self.scope is None:
            expected = base64.b64encode(hmac.digest(secret.encode(), self.policy.encode(), "sha1")).decode()
        else:
            expected = _mac(_signing_key(secret, self.scope), self.policy).hex()
        if not _is_same(expected, self.signature):
            raise S3Error("SignatureDoesNotMatch", "The signature does not match the form's policy.")


def parse_form_signature(fields: Mapping[str, str]) -> FormSignature:
    """Parse the signature in a form's fields, given by their lowercase names, without verifying it."""
    if fields.keys().isdisjoint(("policy", "signature", "x-amz-signature")):
        raise S3Error("AccessDenied", "The form is not signed with an access key.")
    try:
        if fields.keys().isdisjoint(("x-amz-algorithm", "x-amz-signature")):
            return FormSignature(fields["awsaccesskeyid"], None, fields["policy"], fields["signature"])
        if fields["x-amz-algorithm"] != ALGORITHM:
            raise S3Error("InvalidArgument", f"x-amz-algorithm must be {ALGORITHM}.")
        parts = {name: fields[f"x-amz-{name.lower()}"] for name in ("Credential", "Signature")}
        claim = _version_4({**parts, "SignedHeaders": ""}, "", fields["x-amz-date"], None, "InvalidArgument")
        return FormSignature(claim.key, claim.scope, fields["policy"], claim.signature)
    except KeyError as error:
        raise S3Error("InvalidArgument", f"A signed form needs the field {error} before the file.") from None


def _date_of_header(text: str) -> str:
    """Convert an HTTP date to the `x-amz-date` format, or to "" if it is invalid."""
    try:
        parsed = parsedate_tz(text)
        return "" if parsed is None else time.strftime(_DATE_FORM, time.gmtime(mktime_tz(parsed)))
    except ValueError, OverflowError, OSError:
        return ""


@lru_cache(1_024)
def _seconds_of(date: str) -> int:
    """Convert an `x-amz-date` timestamp to Unix seconds."""
    if not date.isascii():
        raise ValueError(date)
    return calendar.timegm(time.strptime(date, _DATE_FORM))


@lru_cache(256)
def _signing_key(secret: str, scope: str) -> bytes:
    """Derive the version 4 signing key from the secret and the credential scope."""
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = _mac(key, part)
    return key


def _canonical_value(value: str) -> str:
    """Return a header value without leading, trailing or repeated spaces."""
    return " ".join(filter(None, value.split(" "))) if " " in value else value


def _canonical_query(query: str) -> str:
    """Return the sorted, canonically encoded query string without its signature."""
    if not query:
        return ""
    parts = (part.partition("=") for part in query.split("&") if part)
    pairs = sorted(
        (_canonical_component(name), _canonical_component(value))
        for name, _, value in parts
        if name != "X-Amz-Signature"
    )
    return "&".join(f"{name}={value}" for name, value in pairs)


def _canonical_component(part: str) -> str:
    """Percent-encode a query name or value in canonical form."""
    if "/" not in part and _is_plain(part):
        return part
    return quote(unquote_to_bytes(part.replace("+", " ").encode("latin-1")), safe="")


def _mac(key: bytes, text: str) -> bytes:
    """Return the HMAC-SHA256 of `text`."""
    mac = _keyed_mac(key).copy()
    mac.update(text.encode())
    return mac.digest()


@lru_cache(256)
def _keyed_mac(key: bytes) -> hmac.HMAC:
    """Return an HMAC-SHA256 without input. Copying it is cheaper than setting up the key again."""
    return hmac.new(key, digestmod="sha256")


def _is_same(expected: str, claimed: str) -> bool:
    """Compare two signatures in constant time."""
    return claimed.isascii() and hmac.compare_digest(expected, claimed)


def _describe_headers_v4(signed: Sequence[str], headers: Mapping[str, str]) -> str:
    """Name the signed headers that the request lacks, or else those whose values may differ."""
    if missing := [name for name in signed if name not in headers]:
        return f"The request lacks these signed headers: {_list_names(missing)}. "
    if others := [name for name in signed if name not in ("host", "x-amz-date", CONTENT_SHA256)]:
        return f"These headers must have the values that were signed: {_list_names(others)}. "
    return ""


def _describe_headers_v2(headers: Mapping[str, str]) -> str:
    """Name the request's headers that version 2 covers. It does not say which ones the signer knew."""
    names = [name for name in headers if name in ("content-md5", "content-type") or name.startswith("x-amz-")]
    if not names:
        return ""
    hint = "Browsers add a Content-Type: sign it, or use version 4. " if "content-type" in names else ""
    return f"With version 2, these headers must be signed with the values sent: {_list_names(names)}. {hint}"


def _list_names(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names))[:300]


def _does_not_match(detail: str = "") -> S3Error:
    """Build the SignatureDoesNotMatch error. `detail` is empty or ends with a space."""
    return S3Error(
        "SignatureDoesNotMatch",
        f"The signature does not match. {detail}Check the secret key, and check that no proxy changes the "
        "request or its `Host` header.",
    )


def _expired() -> S3Error:
    """Build the AccessDenied error for an expired request."""
    return S3Error("AccessDenied", EXPIRED)


def _version_4_required() -> S3Error:
    """Build the error at whose exact message s3cmd and other clients switch to version 4."""
    return S3Error(
        "InvalidRequest",
        f"The authorization mechanism you have provided is not supported. Please use {ALGORITHM}.",
    )
