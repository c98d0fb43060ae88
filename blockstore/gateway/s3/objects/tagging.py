"""PutObjectTagging, GetObjectTagging and DeleteObjectTagging.

Tags are an entry of the object's metadata. A change writes a new version that references the same data and
keeps the modification time and the S3 ETag. It commits only if the version that it read is still current.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from blockstore.codec.messages import ChangeKeys, KeyMutation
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
from blockstore.models.bucket import METADATA_BYTES_MAX, encode_meta
from blockstore.models.s3_metadata import (
    PART_CHECKSUMS,
    find_tags,
    metadata_bytes,
    shrink_to_fit,
    with_pinned_etag,
    with_tags,
)
from blockstore.objects.copying import LEVEL_WITH_KEY_MUTATIONS
from blockstore.runtime.http.messages import HttpResponse

CHANGE_ATTEMPTS_MAX: Final = 8


async def get_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectTagging."""
    version = await stat_object(*await locate_indexed(bucket, call.name))
    if tags := find_tags(version.metadata):
        check_may_see(call, "GetObjectTagging")
    return tagging_document(tags)


async def put_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutObjectTagging."""
    await _replace_tags(bucket, call.name, tags_of_document(await read_document(call), OBJECT_TAGS_MAX))
    return HttpResponse(200)


async def delete_object_tagging(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle DeleteObjectTagging."""
    await _replace_tags(bucket, call.name, {})
    return HttpResponse(204)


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


async def _replace_tags(bucket: OpenBucket, name: str, tags: Mapping[str, str]) -> None:
    session = bucket.session
    for _ in range(CHANGE_ATTEMPTS_MAX):
        version = await stat_object(bucket, name)
        if find_tags(version.metadata) == tags:
            return
        await session.cluster.require_level(LEVEL_WITH_KEY_MUTATIONS, "changing tags", None)
        entry = version.entry
        pinned = with_pinned_etag(version.metadata, entry.sequence, entry.crc, version.modified)
        metadata = shrink_to_fit(with_tags(pinned, tags), PART_CHECKSUMS)
        check_metadata_fits(metadata)
        meta = encode_meta(metadata, version.modified)
        mutation = KeyMutation(entry.key, meta, expected=entry.sequence, source=entry.key)
        with suppress(PreconditionFailed):
            await session.request(ChangeKeys((mutation,)), None)
            return
    raise Unavailable("The object kept changing while its tags were replaced. Retry the request.")
