"""Getting, putting and deleting objects."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from xml.etree.ElementTree import Element

from blockstore.codec.messages import ABSENT, Delete
from blockstore.errors import NotFound, PreconditionFailed
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import (
    FULL_RANGE,
    ObjectDownload,
    parse_range,
    read_object,
    stat_object,
)
from blockstore.gateway.objects.upload_buffer import UploadBudget
from blockstore.gateway.objects.writing import write_object
from blockstore.gateway.s3.body import S3RequestBody, read_document
from blockstore.gateway.s3.checksums import (
    checksum_headers,
    choose_checksum,
    native_checksum,
    stored_checksum_of,
)
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.objects.conditions import (
    IF_SIZE,
    IF_TIME,
    check_read,
    check_write_conditions,
    fetch_expected_version,
    matches_if_range,
)
from blockstore.gateway.s3.objects.headers import header_value, headers_of, metadata_from
from blockstore.gateway.s3.objects.parts import open_part, part_headers
from blockstore.gateway.s3.objects.tagging import may_see_tags
from blockstore.gateway.s3.request import S3Request, check_name
from blockstore.gateway.s3.snapshot_folder import check_may_change, locate_indexed
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.models.bucket import is_missing_object, key_of
from blockstore.models.s3_metadata import STORED_HEADERS, TAGS, find_tags
from blockstore.runtime.http.messages import HttpResponse

DELETED_MAX: Final = 1_000

_CONDITION_HEADERS: Final = {"ETag": "if-match", "LastModifiedTime": IF_TIME, "Size": IF_SIZE}
"""For each condition of DeleteObjects, the equivalent header of DeleteObject."""


async def get_object(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObject and HeadObject."""
    headers, is_head = call.headers, call.request.method == "HEAD"
    bucket, name, at = await locate_indexed(bucket, call.name)
    with_checksum = headers.get("x-amz-checksum-mode", "").upper() == "ENABLED"
    if "partNumber" in call.query:
        version = await open_part(call, bucket, name, at)
        status = 206 if version.entry.size else 200
        response_headers = part_headers(call, version, with_checksum=with_checksum)
    else:
        version, response_headers = await _open_range(call, bucket, name, at)
        status = 206 if response_headers else 200
        if with_checksum and status == 200:
            checksum = stored_checksum_of(version) or native_checksum(version.entry.crc)
            response_headers = checksum_headers(checksum)
    overrides_type = call.key is not None and bool(call.query.get("response-content-type"))
    response_headers = headers_of(version, overrides_type=overrides_type) | response_headers
    if TAGS in version.metadata and may_see_tags(call, call.bucket, call.name):
        response_headers["x-amz-tagging-count"] = str(len(find_tags(version.metadata)))
    if call.query and call.key is not None:  # otherwise anyone could have a public object served as HTML
        for header in STORED_HEADERS:
            if (value := call.query.get(f"response-{header}")) is not None:
                response_headers[header.title()] = header_value(value)
    if is_head:
        return HttpResponse(status, response_headers, length=version.end - version.start)
    return await version.response(status, response_headers)


async def _open_range(
    call: S3Request, bucket: OpenBucket, name: str, at: int
) -> tuple[ObjectDownload, dict[str, str]]:
    """Open the object and check the conditions. Return it with a Content-Range header if a range applies."""
    headers = call.headers
    span = parse_range(headers["range"]) if "range" in headers else None
    find = stat_object if call.request.method == "HEAD" else read_object
    version = await find(bucket, name, at, span or FULL_RANGE)
    if span is not None and not matches_if_range(headers, version):
        span, version = None, await find(bucket, name, at)
    check_read(headers, version, query=None if call.key is None else call.query)
    if span is None:
        return version, {}
    size = version.entry.size
    if version.start >= version.end:
        raise S3Error(
            "InvalidRange",
            f"The range is outside the object, which has {size} bytes.",
            {"Content-Range": f"bytes */{size}"},
        )
    return version, {"Content-Range": f"bytes {version.start}-{version.end - 1}/{size}"}


async def put_object(call: S3Request, bucket: OpenBucket, intake: UploadBudget) -> HttpResponse:
    metadata, body = metadata_from(call.headers), S3RequestBody(call)
    checksum = choose_checksum(call.headers, body)
    expected = await check_write_conditions(call, bucket)
    etag = await write_object(
        bucket,
        intake,
        call.name,
        body.read,
        metadata,
        expected=expected,
        checksums=checksum or body,
        stored_checksum=None if checksum is None else checksum.result,
    )
    stored = {} if checksum is None else checksum_headers(checksum.result())
    return HttpResponse(200, {"ETag": f'"{etag}"', **call.verified_checksums, **stored})


async def delete_object(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    await _delete_if(bucket, call.name, call.headers)
    return HttpResponse(204)


async def delete_objects(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Delete the objects that have a condition one by one, and all others in one batch."""
    root = parse(await read_document(call), "Delete")
    entries = [_fields_of(element) for element in root.findall("Object")]
    if not 1 <= len(entries) <= DELETED_MAX:
        raise S3Error("MalformedXML", f"The request must list between 1 and {DELETED_MAX} objects.")
    names, unconditional, refused = [], [], []
    for fields in entries:
        name = fields.pop("Key")
        try:
            check_name(name)
            check_may_change(name)
            call.check_key("DeleteObjects", "edit", name)
            check_version(fields.pop("VersionId", None))
            if unknown := fields.keys() - _CONDITION_HEADERS.keys():
                raise not_implemented(f"the condition <{min(unknown)[:64]}>")
            if fields:
                headers = {_CONDITION_HEADERS[field]: text.strip() for field, text in fields.items()}
                await _delete_if(bucket, name, headers)
            else:
                unconditional.append(name)
            names.append(name)
        except (S3Error, PreconditionFailed) as error:
            code = error.code if isinstance(error, S3Error) else "PreconditionFailed"
            refused.append(tag("Error", leaf("Key", name), leaf("Code", code), leaf("Message", error)))
    await bucket.bucket.delete_many(unconditional)
    is_quiet = (root.findtext("Quiet") or "").strip().lower() == "true"
    deleted = [] if is_quiet else [tag("Deleted", leaf("Key", name)) for name in names]
    return document("DeleteResult", *deleted, *refused)


async def _delete_if(bucket: OpenBucket, name: str, headers: Mapping[str, str]) -> None:
    """Delete the version for which the conditions in `headers` hold. A missing object is not an error."""
    try:
        expected = await fetch_expected_version(bucket, name, headers)
        if expected.sequence != ABSENT:
            await expected.commit(lambda version: bucket.session.request(Delete(key_of(name), version), None))
    except NotFound as error:
        if not is_missing_object(error):
            raise


def _fields_of(element: Element) -> dict[str, str]:
    """Validate an `<Object>` element and return the text of its children by tag."""
    fields = {child.tag: child.text or "" for child in element}
    if not fields.get("Key"):
        raise S3Error("MalformedXML", "Each object needs a <Key>.")
    if len(fields) < len(element) or any(len(child) for child in element):
        raise S3Error("MalformedXML", "An <Object> must not have repeated or nested elements.")
    return fields


def check_version(version: str | None) -> None:
    """Raise NoSuchVersion for any version ID but `null`, which is an object's only version."""
    if version not in (None, "", "null"):
        raise S3Error(
            "NoSuchVersion",
            "Object versioning is not supported. Read earlier versions from .snapshots/ instead.",
        )
