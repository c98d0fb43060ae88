"""Uploads by HTML form (POST Object).

A form is translated into the equivalent PutObject, which is then authorized and executed like any other.
The form's policy can therefore only narrow what its access key may do.

Source: Amazon S3 API Reference, "POST Object".
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import quote, urlencode

from blockstore.gateway.objects.form import BrokenForm, FormPart, FormReader
from blockstore.gateway.objects.media_types import guess_type, is_active_type
from blockstore.gateway.s3.auth.post_policy import parse_post_policy
from blockstore.gateway.s3.auth.signature import CONTENT_SHA256, FormSignature, parse_form_signature
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.objects.copying import COPY_SOURCE
from blockstore.gateway.s3.objects.headers import as_bytes
from blockstore.gateway.s3.request import S3Request, check_name
from blockstore.gateway.s3.tags import OBJECT_TAGS_MAX, tags_of_document
from blockstore.gateway.s3.xml_documents import document, leaf
from blockstore.ids import KiB
from blockstore.models.s3_metadata import STORED_HEADERS
from blockstore.runtime.http.messages import HttpRequest, HttpResponse

_SIGNING_FIELDS: Final = {"x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"}
_REFUSED_FIELDS: Final = {COPY_SOURCE, CONTENT_SHA256, "x-amz-decoded-content-length", "x-amz-trailer"}
"""As headers, these would make the put store something other than the file."""
_HARMLESS_HEADERS: Final = {"x-amz-date", "x-amz-user-agent"}
_is_web_url = re.compile(r"https?://[^\s/?#]+[^\x00-\x1f]*", re.IGNORECASE).fullmatch


FIELDS_BYTES_MAX: Final = 20 * KiB
"""Amazon S3's limit for the fields and boundaries before the file. It also applies after the file."""
FILE_NAME: Final = "${filename}"


class PostBody:
    """A reader of one form. Call `read_fields` once, and then `read_file` until it returns b"".

    The end of the file is reported only after its size and the form's final boundary have been verified. A
    put commits only at that end, so an incomplete form stores nothing.
    """

    def __init__(self, request: HttpRequest) -> None:
        self._read_request, self._unparsed = request.read, b""
        self._n_allowed: int | None = FIELDS_BYTES_MAX  # None inside the file
        self._n_file_bytes = 0
        self._has_file_name = False
        try:
            self._form = FormReader(request.headers.get("content-type", ""), self._read_within_limit)
        except BrokenForm:
            raise S3Error(
                "PreconditionFailed", "A POST to a bucket must be a multipart/form-data upload."
            ) from None

    async def read_fields(self) -> dict[str, str]:
        """Return the fields before the file by their lowercase names, with `${filename}` expanded."""
        fields: dict[str, str] = {}
        try:
            while (part := await self._form.next_part()) is not None:
                if _is_file(part):
                    self._n_allowed, self._has_file_name = None, bool(part.file_name)
                    return _expand(fields, part.file_name or b"")
                name, value = _text_of(part.field.lower()), b""
                while data := await self._form.read():
                    value += data
                if name in fields:
                    raise S3Error("InvalidArgument", f"The form has more than one field {name[:64]!r}.")
                fields[name] = _text_of(value)
        except BrokenForm as error:
            raise _malformed(error) from None
        raise _not_one_file()

    async def read_file(self, sizes: range) -> bytes:
        """Return the next bytes of the file, or b"" once the form is complete and the size is in `sizes`."""
        try:
            data = await self._form.read()
            if not data:
                await self._skip_rest()
        except BrokenForm as error:
            raise _malformed(error) from None
        self._n_file_bytes += len(data)
        if self._n_file_bytes >= sizes.stop:
            raise S3Error("EntityTooLarge", f"This form accepts at most {sizes.stop - 1} bytes.")
        if not data and self._n_file_bytes < sizes.start:
            raise S3Error("EntityTooSmall", f"This form requires at least {sizes.start} bytes.")
        if not self._n_file_bytes and not self._has_file_name:  # how browsers submit an empty file input
            raise S3Error("InvalidArgument", "No file was chosen. Choose a file and submit the form again.")
        return data

    async def _skip_rest(self) -> None:
        """Read to the final boundary. Like Amazon, ignore fields after the file, such as a submit button."""
        self._n_allowed = FIELDS_BYTES_MAX
        while (part := await self._form.next_part()) is not None:
            if _is_file(part):
                raise _not_one_file()

    async def _read_within_limit(self) -> bytes:
        """Pass the request body to the parser, but only up to the limit while it is outside the file."""
        if self._n_allowed == 0:
            raise S3Error(
                "MaxPostPreDataLengthExceededError",
                f"The fields of a form, apart from the file, can be at most {FIELDS_BYTES_MAX} bytes long.",
            )
        data, self._unparsed = self._unparsed or await self._read_request(), b""
        if self._n_allowed is not None:
            data, self._unparsed = data[: self._n_allowed], data[self._n_allowed :]
            self._n_allowed -= len(data)
        return data


def _is_file(part: FormPart) -> bool:
    return part.field.lower() == b"file"


def _expand(fields: dict[str, str], path: bytes) -> dict[str, str]:
    """Replace `${filename}` in every field with the last component of the file's path."""
    n_uses = sum(value.count(FILE_NAME) for value in fields.values())
    if not n_uses:
        return fields
    base_name = path.replace(b"\\", b"/").rpartition(b"/")[2]
    if not base_name and FILE_NAME in fields.get("key", ""):
        raise S3Error("InvalidArgument", f"No file was chosen, or it has no name for {FILE_NAME} in `key`.")
    if n_uses * len(base_name) > FIELDS_BYTES_MAX:
        raise S3Error("InvalidArgument", f"The fields are too long after {FILE_NAME} is expanded.")
    file_name = _text_of(base_name)
    return {name: value.replace(FILE_NAME, file_name) for name, value in fields.items()}


def _text_of(data: bytes) -> str:
    try:
        if b"\0" not in data:
            return data.decode()
    except UnicodeDecodeError:
        pass
    raise S3Error("InvalidArgument", "Form fields and file names must be UTF-8 without NUL characters.")


def _malformed(error: BrokenForm) -> S3Error:
    return S3Error("MalformedPOSTRequest", f"{error.fields[0]} Nothing was stored.")


def _not_one_file() -> S3Error:
    return S3Error("InvalidArgument", "A form must have exactly one field named `file`, after the others.")


def is_form_upload(call: S3Request) -> bool:
    """Return True if the request is a POST to a bucket that selects no other operation."""
    return call.request.method == "POST" and bool(call.bucket) and not call.name and not call.query


async def post_object(
    call: S3Request,
    authenticate: Callable[[S3Request, FormSignature], Awaitable[None]],
    execute: Callable[[S3Request], Awaitable[HttpResponse]],
) -> HttpResponse:
    """Verify a form and store its file.

    Args:
        call: A request for which `is_form_upload` is true.
        authenticate: Verifies a signature and records its access key in the request.
        execute: Authorizes and executes an authenticated request.
    """
    _check_request_headers(call.headers)
    body = PostBody(call.request)
    fields = await body.read_fields()
    name = fields.get("key", "")
    if not name:
        raise S3Error("InvalidArgument", "A form must have a nonempty field `key` before the file.")
    check_name(name)
    call.request.record.name = name
    await authenticate(call, parse_form_signature(fields))
    if fields.setdefault("bucket", call.bucket) != call.bucket:
        raise S3Error("AccessDenied", "The form's field `bucket` names a different bucket than its URL.")
    policy = parse_post_policy(fields["policy"])
    policy.check(fields, time.time())
    _check_success_fields(fields)

    path = f"/{quote(name)}" if call.is_hosted else f"/{quote(call.bucket)}/{quote(name)}"
    headers = put_headers_of(fields)
    headers |= {"host": call.headers.get("host", ""), "transfer-encoding": "chunked"}  # the size is unknown
    request = HttpRequest("PUT", path.encode(), "", headers, call.request.keep_alive)
    request.read, request.is_secure = partial(body.read_file, policy.sizes), call.request.is_secure
    stored = await execute(S3Request(request, headers, {}, call.bucket, name, call.is_hosted, call.key))
    return _success_response(fields, call.url_of(name), stored.headers)


def put_headers_of(fields: Mapping[str, str]) -> dict[str, str]:
    """Return the PutObject headers that a form's fields stand for.

    Every `x-amz-` and `If-` field becomes a header, so the allow list refuses those that would be ignored.
    """
    headers = {
        name: as_bytes(value)
        for name, value in fields.items()
        if (_is_significant(name) or name in STORED_HEADERS) and name not in _SIGNING_FIELDS
    }
    if not headers.get("content-type") and is_active_type(guess_type(fields.get("key", ""), "")):
        # The uploader often chooses the name. Without a type, `a.html` would be displayed as a page.
        headers["content-type"] = "binary/octet-stream"
    if refused := headers.keys() & _REFUSED_FIELDS:
        raise not_implemented(f"the form field {min(refused)}")
    for name, convert in (("acl", as_bytes), ("tagging", _tagging_header)):
        if value := fields.get(name):
            if f"x-amz-{name}" in headers:
                raise S3Error("InvalidArgument", f"A form cannot have both {name} and x-amz-{name}.")
            headers[f"x-amz-{name}"] = convert(value)
    return headers


def _tagging_header(text: str) -> str:
    """Convert a `<Tagging>` document to the value of `x-amz-tagging`."""
    return urlencode(tags_of_document(text.encode(), OBJECT_TAGS_MAX), quote_via=quote)


def _is_significant(header: str) -> bool:
    return header.startswith(("x-amz-", "if-")) or header in ("content-md5", "content-range")


def _check_request_headers(headers: Mapping[str, str]) -> None:
    """Refuse HTTP headers that would affect a put. The policy does not cover them, so they cannot apply."""
    for name in headers:
        if _is_significant(name) and name not in _HARMLESS_HEADERS:
            raise not_implemented(f"the header {name[:64]} in a form upload. Send it as a form field")


def _check_success_fields(fields: Mapping[str, str]) -> None:
    """Refuse a form that asks for a response that it would not get. An empty field counts as absent."""
    for name in ("success_action_redirect", "redirect"):
        if fields.get(name) and not _is_web_url(fields[name]):
            raise S3Error("InvalidArgument", f"{name} must be an absolute URL with http:// or https://.")
    if fields.get("success_action_status", "") not in ("", "200", "201", "204"):
        raise S3Error("InvalidArgument", "success_action_status must be 200, 201 or 204.")


def _success_response(fields: Mapping[str, str], url: str, put_headers: Mapping[str, str]) -> HttpResponse:
    """Build the response that the form asks for."""
    result = {"Bucket": fields["bucket"], "Key": fields["key"], "ETag": put_headers["ETag"]}
    target = fields.get("success_action_redirect") or fields.get("redirect", "")
    if target:
        base, hash_sign, fragment = target.partition("#")
        query = urlencode({name.lower(): value for name, value in result.items()}, quote_via=quote)
        location = f"{base}{'&' if '?' in base else '?'}{query}{hash_sign}{fragment}"
        return HttpResponse(303, {**put_headers, "Location": as_bytes(location)})
    status = fields.get("success_action_status")
    if status != "201":
        return HttpResponse(200 if status == "200" else 204, {**put_headers, "Location": url})
    created = document("PostResponse", leaf("Location", url), *(leaf(*item) for item in result.items()))
    return HttpResponse(201, {**put_headers, **created.headers, "Location": url}, created.body)
