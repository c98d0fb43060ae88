"""The response headers that identify versions and delete markers."""

from __future__ import annotations

from typing import Final

import trio

from blockstore.client.versions import (
    fetch_version_entries,
    format_version_id,
    stamp_of,
)
from blockstore.codec.messages import (
    NEWEST_ID,
    SUSPENDED,
    WriteResponse,
)
from blockstore.codec.versions import (
    Stamp,
)
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.permissions import find_refusal
from blockstore.gateway.objects.reading import VersionIsMarker
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.snapshot_folder import FOLDER
from blockstore.models.bucket import key_of
from blockstore.runtime.http.headers import http_date

VERSION_HEADER: Final = "x-amz-version-id"
SOURCE_VERSION_HEADER: Final = "x-amz-copy-source-version-id"
MARKER_HEADER: Final = "x-amz-delete-marker"
UNVERSIONED_SECONDS = 1.0
"""How long responses for missing objects assume that an unversioned bucket still has no delete markers."""


def written_stamp(written: WriteResponse, *, is_marker: bool = False) -> Stamp | None:
    """Return the identity of the version that a write created, or None if the bucket is unversioned."""
    if not written.versioning:
        return None
    return Stamp(written.sequence, is_null=written.versioning == SUSPENDED, is_marker=is_marker)


def version_headers(stamp: Stamp | None, header: str = VERSION_HEADER) -> dict[str, str]:
    """Build the headers that identify a version or delete marker, if there is one."""
    if stamp is None:
        return {}
    return {header: format_version_id(stamp)} | ({MARKER_HEADER: "true"} if stamp.is_marker else {})


def marker_error(marker: VersionIsMarker) -> S3Error:
    """Build the response to a request for a delete marker, other than its deletion."""
    headers = {"Allow": "DELETE", "Last-Modified": http_date(int(marker.stamp.created))}
    return S3Error(
        "MethodNotAllowed", str(marker), headers | version_headers(marker.stamp), ResourceType="DeleteMarker"
    )


async def fetch_current_marker(bucket: OpenBucket, name: str) -> Stamp | None:
    """Return the stamp of a name's current version if that is a delete marker."""
    [entry] = await fetch_version_entries(bucket.session, [(key_of(name), NEWEST_ID)], None)
    return stamp_of(entry) if entry is not None and stamp_of(entry).is_marker else None


async def fetch_marker_headers(call: S3Request, bucket: OpenBucket) -> dict[str, str]:
    """Return the headers for a missing object. Public access does not reveal that it once existed."""
    if call.name.startswith(FOLDER) or find_refusal(call.key, "GetObject", "read", call.bucket, call.name):
        return {}
    hint = bucket.hint
    if not hint.is_versioned and trio.current_time() >= hint.fetched_at + UNVERSIONED_SECONDS:
        await bucket.fetch_versioning()
    return version_headers(await fetch_current_marker(bucket, call.name)) if hint.is_versioned else {}
