"""The S3 operation ListMultipartUploads.

Uploads are listed by name, and those of one name in the order in which they began. That order is the sequence
number in the upload ID, so a marker stays valid after its upload has ended. The bucket stores uploads in
random order. Each request therefore scans all of them, and keeps only the entries of its page.
"""

from __future__ import annotations

from contextlib import aclosing
from math import inf

from blockstore.errors import NotFound
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.s3.buckets.list_objects import PAGE_NAMES_MAX, NameEncoder, choose_name_encoder
from blockstore.gateway.s3.checksums import algorithm_elements
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.multipart.checksums import find_upload_checksum
from blockstore.gateway.s3.multipart.uploads import uploads_of
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, iso_date, leaf, owner, tag
from blockstore.models.multipart import sequence_of
from blockstore.objects.multipart import MultipartUpload
from blockstore.runtime.http.messages import HttpResponse

_Position = tuple[str, float]
"""A name and a sequence number. The sequence number of a common prefix is 0."""
_Entry = tuple[_Position, MultipartUpload | None]
"""None marks a common prefix."""


async def list_uploads(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle ListMultipartUploads by returning one page of unfinished uploads."""
    query, encode_name = call.query, choose_name_encoder(call)
    prefix, delimiter = query.get("prefix", ""), query.get("delimiter", "")
    after, after_id = query.get("key-marker", ""), query.get("upload-id-marker", "")
    n_max = min(PAGE_NAMES_MAX, call.number("max-uploads", PAGE_NAMES_MAX))
    entries = await _fetch_first(bucket, prefix, delimiter, _position_of(after, after_id), n_max + 1)
    page = entries[:n_max]
    elements = [
        leaf("Bucket", call.bucket),
        leaf("Prefix", encode_name(prefix)),
        leaf("Delimiter", encode_name(delimiter)),
        leaf("KeyMarker", encode_name(after)),
        leaf("UploadIdMarker", after_id),
        leaf("MaxUploads", n_max),
        leaf("IsTruncated", 0 < len(page) < len(entries)),
    ]
    if page:
        (name, _), last = page[-1]
        elements.append(leaf("NextKeyMarker", encode_name(name)))
        elements.append(leaf("NextUploadIdMarker", "" if last is None else last.id))
    if "encoding-type" in query:
        elements.append(leaf("EncodingType", "url"))
    elements += [_element(name, upload, encode_name) for (name, _), upload in page]
    return document("ListMultipartUploadsResult", *elements)


def _position_of(key_marker: str, id_marker: str) -> _Position:
    """Return the position after which the page begins. An upload ID counts only together with a key."""
    try:
        return key_marker, sequence_of(id_marker) if key_marker and id_marker else inf
    except NotFound:
        raise S3Error("InvalidArgument", "upload-id-marker is not an upload ID.") from None


async def _fetch_first(
    bucket: OpenBucket, prefix: str, delimiter: str, after: _Position, n_max: int
) -> list[_Entry]:
    """Return the first `n_max` entries that follow `after`, in order."""
    first: list[_Entry] = []
    async with aclosing(uploads_of(bucket).scan()) as batches:
        async for batch in batches:
            entries = dict(first)
            for upload in batch:
                if upload.name.startswith(prefix):
                    cut = upload.name.find(delimiter, len(prefix)) if delimiter else -1
                    if cut < 0:
                        entries[upload.name, sequence_of(upload.id)] = upload
                    else:
                        entries[upload.name[: cut + len(delimiter)], 0] = None
            positions = sorted(position for position in entries if position > after)
            first = [(position, entries[position]) for position in positions[:n_max]]
    return first


def _element(name: str, upload: MultipartUpload | None, encode_name: NameEncoder) -> str:
    if upload is None:
        return tag("CommonPrefixes", leaf("Prefix", encode_name(name)))
    return tag(
        "Upload",
        leaf("Key", encode_name(name)),
        leaf("UploadId", upload.id),
        owner("Initiator"),
        owner(),
        leaf("StorageClass", "STANDARD"),
        leaf("Initiated", iso_date(int(upload.begun))),
        algorithm_elements(*find_upload_checksum(upload.metadata)),
    )
