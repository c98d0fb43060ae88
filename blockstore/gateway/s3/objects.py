"""Getting, putting and deleting objects."""

from __future__ import annotations

import base64
from typing import Final

from blockstore.codec.messages import Delete
from blockstore.errors import NotFound
from blockstore.gateway.http.messages import Response
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.intake_shell import Intake
from blockstore.gateway.objects.marks import KEPT_HEADERS
from blockstore.gateway.objects.reading import WHOLE, parse_range, read_object, stat_object
from blockstore.gateway.objects.writing import write_object
from blockstore.gateway.s3.body import Body, read_document
from blockstore.gateway.s3.call import Call, check_name
from blockstore.gateway.s3.conditions import check_read, expected_version, is_range_wanted
from blockstore.gateway.s3.documents import document, leaf, parse, tag
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.object_headers import header_value, headers_of, metadata_from
from blockstore.gateway.s3.snapshot_folder import check_may_change, locate
from blockstore.kinds.bucket import is_of_object, key_of

DELETED_MAX: Final = 1_000


async def get_object(call: Call, bucket: OpenBucket) -> Response:
    """HEAD too."""
    headers, is_head = call.headers, call.request.method == "HEAD"
    name, at = await locate(bucket, call.name)
    span = parse_range(headers["range"]) if "range" in headers else None
    find = stat_object if is_head else read_object
    version = await find(bucket, name, at, span or WHOLE)
    if span is not None and not is_range_wanted(headers, version):
        span, version = None, await find(bucket, name, at)
    check_read(headers, version)
    told, size = headers_of(version), version.entry.size
    if span is not None:
        if version.start >= version.end:
            raise S3Error(
                "InvalidRange", f"The object has {size} bytes.", {"Content-Range": f"bytes */{size}"}
            )
        told["Content-Range"] = f"bytes {version.start}-{version.end - 1}/{size}"
    elif headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        told["x-amz-checksum-crc32c"] = base64.b64encode(version.entry.crc.to_bytes(4)).decode()
        told["x-amz-checksum-type"] = "FULL_OBJECT"
    if call.query and call.key is not None:  # else anybody could have a public object shown as a page
        for header in KEPT_HEADERS:
            if (value := call.query.get(f"response-{header}")) is not None:
                told[header.title()] = header_value(value)
    status = 200 if span is None else 206
    if is_head:
        return Response(status, told, length=version.end - version.start)
    return await version.response(status, told)


async def put_object(call: Call, bucket: OpenBucket, intake: Intake) -> Response:
    metadata, body = metadata_from(call.headers), Body(call)
    expected = await expected_version(call, bucket)
    etag = await write_object(
        bucket, intake, call.name, body.read, metadata, expected=expected, promises=body
    )
    return Response(200, {"ETag": f'"{etag}"', **call.answered})


async def delete_object(call: Call, bucket: OpenBucket) -> Response:
    """What is not there is deleted already."""
    try:
        await bucket.session.ask(Delete(key_of(call.name), await expected_version(call, bucket)), None)
    except NotFound as error:
        if not is_of_object(error):
            raise
    return Response(204)


async def delete_objects(call: Call, bucket: OpenBucket) -> Response:
    root = parse(await read_document(call), "Delete")
    wanted = root.findall("Object")
    if not 1 <= len(wanted) <= DELETED_MAX:
        raise S3Error("MalformedXML", f"Name 1 to {DELETED_MAX} objects.")
    names, refused = [], []
    for one in wanted:
        name = one.findtext("Key")
        if not name:
            raise S3Error("MalformedXML", "Each object needs a <Key>.")
        try:
            check_name(name)
            check_may_change(name)
            check_version(one.findtext("VersionId"))
            if any(one.find(condition) is not None for condition in ("ETag", "LastModifiedTime", "Size")):
                raise not_implemented("conditions for deleting many objects; delete each with If-Match")
            names.append(name)
        except S3Error as error:
            refused.append(tag("Error", leaf("Key", name), leaf("Code", error.code), leaf("Message", error)))
    await bucket.bucket.delete_many(names)
    is_quiet = (root.findtext("Quiet") or "").strip().lower() == "true"
    deleted = [] if is_quiet else [tag("Deleted", leaf("Key", name)) for name in names]
    return document("DeleteResult", *deleted, *refused)


def check_version(version: str | None) -> None:
    """The one version that an object has is called `null`."""
    if version not in (None, "", "null"):
        raise S3Error("NoSuchVersion", "Objects have no versions here; .snapshots/ has former states.")
