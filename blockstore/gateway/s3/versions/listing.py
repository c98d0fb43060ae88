"""The S3 operation ListObjectVersions.

A page resumes after a name and a number, which remain a position when their version is deleted. In a
versioned bucket, `NextVersionIdMarker` is therefore a number even for a null version.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from blockstore.client.versions import (
    fetch_version_entries,
    fetch_version_page,
    format_version_id,
    stamp_of,
)
from blockstore.codec.messages import (
    NEWEST_ID,
    NULL_ID,
    Entry,
    ListVersions,
)
from blockstore.codec.versions import (
    Stamp,
    is_head,
    object_key,
)
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import find_last_modified
from blockstore.gateway.s3.buckets.list_objects import (
    S3ListingPage,
    choose_name_encoder,
    describe_content,
    empty_page,
    fetch_page,
    folder_elements,
    page_elements,
)
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request, version_id_of
from blockstore.gateway.s3.snapshot_folder import FOLDER
from blockstore.gateway.s3.xml_documents import document, leaf, owner, precise_iso_date, tag, to_milliseconds
from blockstore.models.bucket import name_of
from blockstore.runtime.http.messages import HttpResponse

_FOLDER: Final = FOLDER.encode()
_OWNER: Final = owner()


async def list_versions(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle ListObjectVersions. In snapshots and unversioned buckets, every object is a null version."""
    marker, id_marker = call.query.get("key-marker", ""), call.query.get("version-id-marker", "")
    encode_name, after_id = choose_name_encoder(call), version_id_of(id_marker)
    if id_marker and not marker:
        raise S3Error("InvalidArgument", "version-id-marker requires key-marker.")
    page, is_versioned = await _fetch_page(call, bucket, marker, after_id)
    elements = [
        leaf("Prefix", encode_name(page.prefix.decode())),
        leaf("KeyMarker", encode_name(marker)),
        leaf("VersionIdMarker", id_marker),
        *page_elements(call, page),
    ]
    if page.next_start:
        key, last = page.entries[-1]
        elements.append(leaf("NextKeyMarker", encode_name(name_of(key))))
        if not is_versioned:
            elements.append(leaf("NextVersionIdMarker", "null"))
        elif last is not None:
            elements.append(leaf("NextVersionIdMarker", format_version_id(Stamp(stamp_of(last).id))))
    for key, entry in page.entries:
        if entry is not None:
            stamp = stamp_of(entry) if is_versioned else None
            elements.append(_version_element(encode_name(name_of(key)), entry, stamp))
    return document("ListVersionsResult", *elements, *folder_elements(call, page))


async def _fetch_page(
    call: S3Request, bucket: OpenBucket, marker: str, after_id: int | None
) -> tuple[S3ListingPage, bool]:
    """Return a page, and whether it comes from a listing of versions."""
    page = empty_page(call, marker, b"")
    if page.prefix.startswith(_FOLDER) or not page.n_max:
        return await fetch_page(call, bucket, marker, b""), False
    if not bucket.hint.is_versioned:
        objects = await fetch_page(call, bucket, marker, b"")
        if await bucket.fetch_versioning() is None:  # Then it was also unversioned during the listing.
            return objects, False
    first_id = await _fetch_first_id(page, bucket, after_id)
    op: ListVersions | None = ListVersions(page.prefix, page.after, first_id, page.delimiter)
    while op is not None and (n_left := page.n_max - len(page.entries)):
        entries, op = await fetch_version_page(bucket.session, replace(op, limit=n_left), None)
        for entry in entries:
            key = object_key(entry.key)
            if not key.startswith(_FOLDER) and (entry.sequence or not page.after.startswith(key)):
                page.entries.append((key, entry if entry.sequence else None))
    page.next_start = b"" if op is None else op.name
    return page, True


async def _fetch_first_id(page: S3ListingPage, bucket: OpenBucket, after_id: int | None) -> int:
    """Return the highest ID that the page may list for the marker's name, or 0 to skip that name."""
    if after_id is None or not page.after.startswith(page.prefix):
        return 0
    if after_id != NULL_ID:
        return after_id - 1
    [entry] = await fetch_version_entries(bucket.session, [(page.after, NULL_ID)], None)
    # A deleted null version has no position. Repeating versions is safer than omitting any.
    return NEWEST_ID if entry is None else stamp_of(entry).id - 1


def _version_element(name: str, entry: Entry, stamp: Stamp | None) -> str:
    if stamp is not None and stamp.is_marker:
        element, date, content = "DeleteMarker", "", ""
    else:
        element, (date, content) = "Version", describe_content(entry, stamp)
    # SDKs return versions and markers in two lists, which clients merge by their times. A restored or
    # imported version may have kept a time from before a marker, so this listing shows its creation.
    if stamp is not None:
        modified = stamp.created or (0.0 if stamp.is_marker else find_last_modified(entry, stamp))
        date = precise_iso_date(to_milliseconds(modified))
    version = leaf("VersionId", format_version_id(stamp) if stamp else "null")
    latest = leaf("IsLatest", is_head(entry.key))
    return tag(element, leaf("Key", name), version, latest, leaf("LastModified", date), content, _OWNER)
