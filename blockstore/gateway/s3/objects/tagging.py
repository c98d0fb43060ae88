"""PutObjectTagging, GetObjectTagging and DeleteObjectTagging.

Tags are an entry of the object's metadata. A change keeps the data, the modification time, the S3 ETag and
the version ID. It commits only if the entry that it read is unchanged.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from blockstore.codec.messages import ChangeKeys, ChangeVersions, KeyMutation, VersionStep
from blockstore.codec.versions import Stamp, is_head
from blockstore.errors import PreconditionFailed, Unavailable
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.permissions import find_refusal, strip_snapshot
from blockstore.gateway.objects.reading import stat_object
from blockstore.gateway.s3.auth.private_settings import check_may_see
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.snapshot_folder import locate_indexed
from blockstore.gateway.s3.tags import OBJECT_TAGS_MAX, tagging_document, tags_of_document
from blockstore.gateway.s3.versions.headers import version_headers
from blockstore.models.bucket import (
    METADATA_BYTES_MAX,
    decode_object_record,
    encode_object_record,
)
from blockstore.models.s3_metadata import (
    PART_CHECKSUMS,
    find_tags,
    metadata_bytes,
    shrink_to_fit,
    with_pinned_etag,
    with_tags,
)
from blockstore.runtime.http.messages import HttpResponse

CHANGE_ATTEMPTS_MAX: Final = 8


async def get_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectTagging."""
    version = await stat_object(*await locate_indexed(bucket, call.name), version_id=call.version_id)
    if tags := find_tags(version.metadata):
        check_may_see(call, "GetObjectTagging")
    response = tagging_document(tags)
    response.headers |= version_headers(version.stamp)
    return response


async def put_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutObjectTagging."""
    stamp = await _replace_tags(call, bucket, tags_of_document(await read_document(call), OBJECT_TAGS_MAX))
    return HttpResponse(200, version_headers(stamp))


async def delete_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle DeleteObjectTagging."""
    stamp = await _replace_tags(call, bucket, {})
    return HttpResponse(204, version_headers(stamp))


def may_see_tags(call: S3Request, bucket: str, name: str) -> bool:
    """Return True if the request's key covers the object. Public access does not include tags."""
    return find_refusal(call.key, "GetObjectTagging", "read", bucket, strip_snapshot(name)) is None


def check_metadata_fits(metadata: Mapping[str, str]) -> None:
    """Raise MetadataTooLarge if an object cannot have this metadata."""
    if (n_extra := metadata_bytes(metadata) - METADATA_BYTES_MAX) > 0:
        raise S3Error(
            "MetadataTooLarge",
            f"The object's metadata and tags together exceed the limit by {n_extra} bytes.",
        )


async def _replace_tags(call: S3Request, bucket: OpenBucket, tags: Mapping[str, str]) -> Stamp | None:
    session = bucket.session
    for _ in range(CHANGE_ATTEMPTS_MAX):
        version = await stat_object(bucket, call.name, version_id=call.version_id)
        if not is_head(version.entry.key):
            call.check_key("changing a noncurrent version", "write", call.name)
        if find_tags(version.metadata) == tags:
            return version.stamp
        entry = version.entry
        pinned = with_pinned_etag(version.metadata, version.created_sequence, entry.crc, version.modified)
        metadata = shrink_to_fit(with_tags(pinned, tags), PART_CHECKSUMS)
        check_metadata_fits(metadata)
        meta = encode_object_record(replace(decode_object_record(entry.meta), metadata=metadata))
        mutation = KeyMutation(entry.key, meta, expected=entry.sequence, source=entry.key)
        with suppress(PreconditionFailed):
            if entry.stamp or await bucket.fetch_versioning() is not None:
                step = VersionStep("amend", entry.key, entry.sequence, meta=meta)
                await session.request(ChangeVersions((step,)), None)
            else:
                await session.request(ChangeKeys((mutation,)), None)
            return version.stamp
    raise Unavailable("The object kept changing while its tags were replaced. Retry the request.")
