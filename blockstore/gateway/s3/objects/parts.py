"""The parts of a completed object: reads with `partNumber`, and GetObjectAttributes.

Parts are numbered from 1 in the order of their bytes. An object that did not come from a multipart upload has
one part. If the sizes of an object's parts are not stored, the gateway refuses to guess them.
"""

from __future__ import annotations

from typing import Final

from blockstore.errors import Unavailable
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import ObjectDownload, ObjectRange, read_object, stat_object
from blockstore.gateway.s3.checksums import (
    TYPE_HEADER,
    checksum_headers,
    header_of,
    native_checksum,
    stored_checksum_of,
)
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.objects.conditions import check_read
from blockstore.gateway.s3.request import S3Request, parse_unsigned
from blockstore.gateway.s3.snapshot_folder import locate_indexed
from blockstore.gateway.s3.versions.headers import version_headers
from blockstore.gateway.s3.xml_documents import document, leaf, tag
from blockstore.models.multipart import PARTS_MAX
from blockstore.models.s3_checksums import find_part_checksums
from blockstore.models.s3_metadata import count_parts
from blockstore.models.s3_parts import find_part_sizes
from blockstore.runtime.http.headers import http_date
from blockstore.runtime.http.messages import HttpResponse

PAGE_PARTS_MAX: Final = 1_000
READ_ATTEMPTS_MAX: Final = 4

_ATTRIBUTES: Final = ("ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize")


def part_number_of(call: S3Request) -> int:
    """Return the request's `partNumber`, or raise S3Error if it is out of range."""
    number = call.number("partNumber", 0)
    if not 1 <= number <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"partNumber must be between 1 and {PARTS_MAX}.")
    return number


async def open_part(call: S3Request, bucket: OpenBucket, name: str, at: int) -> ObjectDownload:
    """Check the request's conditions, and open the range of the part that it selects."""
    number = part_number_of(call)
    if "range" in call.headers:
        raise S3Error("InvalidRequest", "A request cannot have both a Range header and partNumber.")
    find = stat_object if call.request.method == "HEAD" else read_object
    for _ in range(READ_ATTEMPTS_MAX):
        version = await stat_object(bucket, name, at, version_id=call.version_id)
        check_read(call.headers, version, query=None if call.key is None else call.query)
        part = await find(bucket, name, at, _range_of(version, number), call.version_id)
        if part.entry.sequence == version.entry.sequence:  # Another version may have other parts.
            return part
    raise Unavailable("The object kept changing while its part was located. Retry the request.")


def part_headers(call: S3Request, part: ObjectDownload, *, with_checksum: bool) -> dict[str, str]:
    """Build the response headers that describe the result of `open_part`."""
    n_parts = count_parts(part.metadata, part.entry.crc)
    headers = {"x-amz-mp-parts-count": str(n_parts)} if n_parts else {}
    if part.start < part.end:  # Content-Range cannot express an empty range.
        headers["Content-Range"] = f"bytes {part.start}-{part.end - 1}/{part.entry.size}"
    if with_checksum:
        checksum = stored_checksum_of(part)
        if not n_parts:
            headers |= checksum_headers(checksum or native_checksum(part.entry.crc))
        elif checksum is not None and (values := find_part_checksums(part.metadata, checksum, n_parts)):
            headers[header_of(checksum.algorithm)] = values[part_number_of(call) - 1]
            headers[TYPE_HEADER] = checksum.type
    return headers


async def get_object_attributes(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectAttributes."""
    names = {name.strip() for name in call.headers.get("x-amz-object-attributes", "").split(",")}
    if not names.issubset(_ATTRIBUTES):
        raise S3Error(
            "InvalidArgument", f"x-amz-object-attributes must list one or more of {', '.join(_ATTRIBUTES)}."
        )
    version = await stat_object(*await locate_indexed(bucket, call.name), version_id=call.version_id)
    check_read(call.headers, version)
    checksum = stored_checksum_of(version) or native_checksum(version.entry.crc)
    # Unlike everywhere else, Amazon S3 reports the ETag without quotes and the checksum without a part count.
    elements = {
        "ETag": leaf("ETag", version.etag),
        "Checksum": tag(
            "Checksum",
            leaf(f"Checksum{checksum.algorithm}", checksum.value.partition("-")[0]),
            leaf("ChecksumType", checksum.type),
        ),
        "ObjectParts": _parts_element(call, version) if "ObjectParts" in names else "",
        "StorageClass": leaf("StorageClass", "STANDARD"),
        "ObjectSize": leaf("ObjectSize", version.entry.size),
    }
    response = document(
        "GetObjectAttributesResponse", *(elements[name] for name in elements if name in names)
    )
    response.headers["Last-Modified"] = http_date(int(version.last_modified))
    response.headers |= version_headers(version.stamp)
    return response


def _range_of(version: ObjectDownload, number: int) -> ObjectRange:
    """Return the range of a part, or raise S3Error if it does not exist or is unknown."""
    n_parts, size = count_parts(version.metadata, version.entry.crc) or 1, version.entry.size
    if number > n_parts:
        raise S3Error(
            "InvalidPartNumber",
            f"The object has no part {number}. Its last part is {n_parts}.",
            PartNumberRequested=str(number),
            ActualPartCount=str(n_parts),
        )
    sizes = find_part_sizes(version.metadata, n_parts, size)
    if sizes is None:
        raise not_implemented(
            "partNumber for this object, because the sizes of its parts are not stored. Use a Range header"
        )
    start = sum(sizes[: number - 1])
    return ObjectRange(start, start + sizes[number - 1])


def _parts_element(call: S3Request, version: ObjectDownload) -> str:
    """Build `<ObjectParts>` with one page of parts, or with only their count if their sizes are unknown."""
    after = parse_unsigned(call.headers.get("x-amz-part-number-marker", "0"), "x-amz-part-number-marker")
    n_max = parse_unsigned(call.headers.get("x-amz-max-parts", str(PAGE_PARTS_MAX)), "x-amz-max-parts")
    n_max, n_parts = min(n_max, PAGE_PARTS_MAX), count_parts(version.metadata, version.entry.crc)
    if not n_parts:
        return ""
    sizes = find_part_sizes(version.metadata, n_parts, version.entry.size)
    if sizes is None:
        return tag("ObjectParts", leaf("PartsCount", n_parts))
    checksums = [""] * n_parts
    if (checksum := stored_checksum_of(version)) is not None:
        values = find_part_checksums(version.metadata, checksum, n_parts)
        checksums = [leaf(f"Checksum{checksum.algorithm}", value) for value in values] or checksums
    page = range(n_parts)[after : after + n_max]
    return tag(
        "ObjectParts",
        leaf("PartsCount", n_parts),
        leaf("PartNumberMarker", after),
        leaf("NextPartNumberMarker", after + len(page)),
        leaf("MaxParts", n_max),
        leaf("IsTruncated", bool(page) and page.stop < n_parts),
        *(
            tag("Part", leaf("PartNumber", index + 1), leaf("Size", sizes[index]), checksums[index])
            for index in page
        ),
    )
