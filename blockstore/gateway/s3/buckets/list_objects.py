"""The S3 operations ListObjects and ListObjectsV2, and what ListObjectVersions shares with them.

A continuation token encodes the name at which the next page starts, so any gateway can continue a listing and
every page costs the same. Each page reflects the bucket at the time of its request.
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from blockstore.client.versions import stamp_of
from blockstore.codec.messages import Entry, ListKeys
from blockstore.codec.versions import Stamp
from blockstore.errors import NotFound
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import find_last_modified
from blockstore.gateway.s3.checksums import algorithm_elements
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request, check_name
from blockstore.gateway.s3.snapshot_folder import FOLDER
from blockstore.gateway.s3.xml_documents import (
    document,
    is_xml_text,
    iso_date,
    leaf,
    owner,
    precise_iso_date,
    tag,
    to_milliseconds,
)
from blockstore.models.bucket import decode_meta, name_of
from blockstore.models.s3_checksums import find_checksum
from blockstore.models.s3_metadata import IMPORT_SOURCE, s3_etag
from blockstore.runtime.http.messages import HttpResponse

PAGE_NAMES_MAX: Final = 1_000
_FOLDER: Final = FOLDER.encode()
_STORAGE_CLASS: Final = leaf("StorageClass", "STANDARD")

NameEncoder = Callable[[str], str]


@dataclass(slots=True)
class S3ListingPage:
    """The parameters and results so far of one listing page, with names as clients see them."""

    prefix: bytes
    delimiter: bytes
    after: bytes
    start: bytes
    n_max: int
    entries: list[tuple[bytes, Entry | None]] = field(default_factory=list)  # None marks a common prefix
    next_start: bytes = b""  # the start of the next page; empty on the last page


async def list_objects(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle ListObjects (version 1), which pages by marker."""
    marker, encode_name = call.query.get("marker", ""), choose_name_encoder(call)
    page = await fetch_page(call, bucket, marker, b"")
    prefix = page.prefix.decode()
    if not is_xml_text(prefix):  # botocore does not decode this element, so encoding is the last resort.
        prefix = encode_name(prefix)
    elements = [leaf("Prefix", prefix), leaf("Marker", encode_name(marker))]
    if page.next_start:
        elements.append(leaf("NextMarker", encode_name(name_of(page.entries[-1][0]))))
    return document("ListBucketResult", *elements, *_common_elements(call, page, owner()))


async def list_objects_2(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle ListObjectsV2, which pages by continuation token."""
    query, encode_name = call.query, choose_name_encoder(call)
    after, token = query.get("start-after", ""), query.get("continuation-token")
    page = await fetch_page(call, bucket, "" if token else after, name_in_token(token or ""))
    elements = [leaf("Prefix", encode_name(page.prefix.decode())), leaf("KeyCount", len(page.entries))]
    if after:
        elements.append(leaf("StartAfter", encode_name(after)))
    if token is not None:
        elements.append(leaf("ContinuationToken", token))
    if page.next_start:
        elements.append(leaf("NextContinuationToken", token_of(page.next_start)))
    per_object = owner() if query.get("fetch-owner") == "true" else ""
    return document("ListBucketResult", *elements, *_common_elements(call, page, per_object))


def choose_name_encoder(call: S3Request) -> NameEncoder:
    """Return the function that encodes names as the request's `encoding-type` specifies."""
    encoding = call.query.get("encoding-type")
    if encoding not in (None, "url"):
        raise S3Error("InvalidArgument", "The only supported encoding-type is `url`.")
    return quote if encoding else str


def page_elements(call: S3Request, page: S3ListingPage) -> list[str]:
    """Build the XML elements with which all listings describe a page."""
    encode_name = choose_name_encoder(call)
    parts = [
        leaf("Name", call.bucket),
        leaf("MaxKeys", page.n_max),
        leaf("IsTruncated", bool(page.next_start)),
    ]
    if page.delimiter:
        parts.append(leaf("Delimiter", encode_name(page.delimiter.decode())))
    if "encoding-type" in call.query:
        parts.append(leaf("EncodingType", "url"))
    return parts


def folder_elements(call: S3Request, page: S3ListingPage) -> list[str]:
    """Build the XML elements of a page's common prefixes."""
    encode_name = choose_name_encoder(call)
    names = (encode_name(name_of(key)) for key, entry in page.entries if entry is None)
    return [tag("CommonPrefixes", leaf("Prefix", name)) for name in names]


def describe_content(entry: Entry, stamp: Stamp | None) -> tuple[str, str]:
    """Return the date that a listing reports for an object, and the XML elements that describe its bytes.

    An imported object keeps the milliseconds of its source, by which Delta Lake orders its commits.
    """
    modified, metadata = decode_meta(entry.meta)
    etag = s3_etag(metadata, stamp.id if stamp else entry.sequence, entry.crc, modified)
    checksum = find_checksum(metadata, entry.crc, modified)
    algorithm = "" if checksum is None else algorithm_elements(checksum.algorithm, checksum.type)
    # Digits need no escaping, which would be much of a listing's cost.
    elements = f"<ETag>&quot;{etag}&quot;</ETag>{algorithm}<Size>{entry.size}</Size>{_STORAGE_CLASS}"
    modified = find_last_modified(entry, stamp) if stamp else modified
    if IMPORT_SOURCE in metadata:
        return precise_iso_date(to_milliseconds(modified)), elements
    return iso_date(int(modified)), elements


def _common_elements(call: S3Request, page: S3ListingPage, per_object: str) -> list[str]:
    """Build the XML elements that both versions of ListObjects share, including the entries."""
    encode_name, parts = choose_name_encoder(call), page_elements(call, page)
    is_live = not page.prefix.startswith(_FOLDER)  # The index of a snapshot has no stamps.
    for key, entry in page.entries:
        if entry is not None:
            modified, content = describe_content(entry, stamp_of(entry) if entry.stamp and is_live else None)
            name, date = leaf("Key", encode_name(name_of(key))), f"<LastModified>{modified}</LastModified>"
            parts.append(f"<Contents>{name}{date}{content}{per_object}</Contents>")
    return parts + folder_elements(call, page)


def token_of(name: bytes) -> str:
    """Encode the name at which a listing resumes as a continuation token."""
    return base64.urlsafe_b64encode(name).decode()


def name_in_token(token: str) -> bytes:
    """Decode a continuation token into the name at which the listing resumes."""
    try:
        return base64.b64decode(token, altchars=b"-_", validate=True)
    except ValueError:
        raise S3Error("InvalidArgument", "The continuation token is invalid.") from None


def empty_page(call: S3Request, after: str, start: bytes) -> S3ListingPage:
    """Return a page with the request's parameters."""
    prefix, delimiter = call.query.get("prefix", ""), call.query.get("delimiter", "")
    check_name(delimiter)
    n_max = min(PAGE_NAMES_MAX, call.number("max-keys", PAGE_NAMES_MAX))
    return S3ListingPage(prefix.encode(), delimiter.encode(), after.encode(), start, n_max)


async def fetch_page(call: S3Request, bucket: OpenBucket, after: str, start: bytes) -> S3ListingPage:
    """Fetch one listing page from the bucket or from its virtual snapshot folder."""
    page = empty_page(call, after, start)
    if not page.n_max:
        await bucket.bucket.exists("?")  # raises if the bucket is gone
    elif page.prefix.startswith(_FOLDER):
        await _fill_from_snapshots(page, bucket)
    else:
        await _fill(page, bucket, b"", 0)
    return page


async def _fill_from_snapshots(page: S3ListingPage, bucket: OpenBucket) -> None:
    """Add the matching entries of the virtual snapshot folder to `page`."""
    bucket, sequences = await _open_snapshots(bucket, page.prefix.decode())
    for folder, at in sorted((f"{FOLDER}{name}/".encode(), at) for name, at in sequences.items()):
        passed = max(page.after, page.start)
        if not (folder.startswith(page.prefix) or page.prefix.startswith(folder)):
            continue
        if folder < passed and not passed.startswith(folder):
            continue
        cut = folder.find(page.delimiter, len(page.prefix)) if page.delimiter else -1
        folded = folder[: cut + len(page.delimiter)]
        if cut >= 0 and (page.after.startswith(folded) or page.entries[-1:] == [(folded, None)]):
            continue
        if len(page.entries) == page.n_max:
            page.next_start = page.next_start or folder
            return
        if cut >= 0:
            page.entries.append((folded, None))
        else:
            await _fill(page, bucket, folder, at)


async def _open_snapshots(bucket: OpenBucket, prefix: str) -> tuple[OpenBucket, dict[str, int]]:
    """Return the bucket to list, and the sequences by name of the snapshots that `prefix` may reach."""
    name, slash, _ = prefix.removeprefix(FOLDER).partition("/")
    if not slash:
        records = await bucket.fetch_snapshots()
        return bucket, {record.name: record.sequence for record in records}
    try:
        bucket, at = await bucket.open_snapshot(name)
    except NotFound as error:
        if error.kind != "snapshot":
            raise
        return bucket, {}
    return bucket, {name: at}


async def _fill(page: S3ListingPage, bucket: OpenBucket, folder: bytes, at: int) -> None:
    """Fill the page with the entries at sequence `at`, prefixing each name with `folder`."""

    def inside(name: bytes) -> bytes:
        return name.removeprefix(folder) if name.startswith(folder) else b""

    prefix, after, start = inside(page.prefix), inside(page.after), inside(page.start)
    while (n_left := page.n_max - len(page.entries)) > 0:
        keys = await bucket.find_source(at).fetch_page(
            ListKeys(prefix, after, page.delimiter, n_left, at, start), None
        )
        page.entries += [
            (folder + entry.key, entry if entry.sequence else None)
            for entry in keys.entries
            if folder or not entry.key.startswith(_FOLDER)
        ]
        if not keys.more:
            return
        start = keys.next
    page.next_start = folder + start
