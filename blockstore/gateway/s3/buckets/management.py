"""S3 bucket operations, and fixed responses for unsupported bucket settings."""

from __future__ import annotations

import re
from functools import partial
from typing import Final

from blockstore.api.store import Store
from blockstore.errors import AlreadyExists, NotFound, PreconditionFailed
from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.s3.body import CHECKSUMS, read_document
from blockstore.gateway.s3.buckets.tagging import create_tagged_bucket
from blockstore.gateway.s3.errors import DOMAIN_HINT, S3Error, not_implemented
from blockstore.gateway.s3.objects.headers import USER_METADATA_PREFIX
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.tags import BUCKET_TAGS_MAX, tags_of_element
from blockstore.gateway.s3.versions.configuration import BUCKET_LOCK_HEADER, create_locked_bucket
from blockstore.gateway.s3.xml_documents import document, leaf, parse
from blockstore.runtime.http.messages import HttpResponse

REGION: Final = "us-east-1"
"""The region that the gateway reports. Requests may be signed for any region."""

ABSENT_SETTINGS: Final = {
    "replication": "ReplicationConfigurationNotFoundError",
    "website": "NoSuchWebsiteConfiguration",
}
"""For each query parameter, the error code with which S3 reports that the setting is absent."""
DEFAULT_SETTINGS: Final[dict[str, tuple[str, ...]]] = {
    "accelerate": ("AccelerateConfiguration",),
    "location": ("LocationConstraint",),
    "logging": ("BucketLoggingStatus",),
    "requestPayment": ("RequestPaymentConfiguration", leaf("Payer", "BucketOwner")),
}
"""For each query parameter, the root and children of the document that reports the default setting."""

_is_name = re.compile(r"(?![0-9.]+$)(?!.*(\.\.|\.-|-\.))[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]").fullmatch


async def create_bucket(call: S3Request, store: Store, buckets: BucketCache) -> HttpResponse:
    """Create a bucket with the store's default policy. Any region in the body is accepted and ignored."""
    tags = await _read_configuration(call)
    name = call.bucket
    if not await _bucket_exists(name, buckets):
        call.check_key("CreateBucket", "edit", "")
        is_locked = call.flag(BUCKET_LOCK_HEADER)
        create = (
            partial(create_locked_bucket, call, store) if is_locked else partial(store.create_bucket, name)
        )
        if not _is_name(name):
            raise S3Error(
                "InvalidBucketName",
                "A bucket name must have 3 to 63 lowercase letters, digits, dots or hyphens, and must not "
                "be an IP address.",
            )
        try:
            await create_tagged_bucket(store, name, tags, create)
            return HttpResponse(200, {"Location": f"/{name}"})
        except AlreadyExists as error:
            if not await _bucket_exists(name, buckets):  # a block device or a file tree has the name
                raise S3Error("BucketAlreadyExists", str(error)) from None
    raise S3Error("BucketAlreadyOwnedByYou", f"Bucket {name!r} already exists.")


async def head_bucket(call: S3Request, buckets: BucketCache) -> HttpResponse:
    await buckets.find(call.bucket)
    return HttpResponse(200, {"x-amz-bucket-region": REGION})


async def delete_bucket(call: S3Request, buckets: BucketCache) -> HttpResponse:
    """Handle DeleteBucket, which fails unless the bucket is empty."""
    try:
        await buckets.delete_if_empty(call.bucket)
    except PreconditionFailed as error:
        raise S3Error("BucketNotEmpty", str(error)) from None
    return HttpResponse(204)


async def get_setting(call: S3Request, buckets: BucketCache, setting: str) -> HttpResponse:
    """Return the fixed response for a bucket setting, or raise its not-found error."""
    await buckets.find(call.bucket)
    if setting in DEFAULT_SETTINGS:
        return document(*DEFAULT_SETTINGS[setting])
    raise S3Error(
        ABSENT_SETTINGS[setting],
        f"The bucket has no {setting} configuration, because this gateway does not support that feature.",
    )


async def delete_absent_setting(call: S3Request, buckets: BucketCache) -> HttpResponse:
    """Handle the deletion of a configuration that no bucket stores."""
    await buckets.find(call.bucket)
    return HttpResponse(204)


async def _read_configuration(call: S3Request) -> dict[str, str]:
    """Return the tags of a CreateBucket request. Raise S3Error unless the gateway can honor the request.

    A put to `BUCKET.HOST/KEY` has the same method and path if HOST is not a known domain. Only its body and
    its headers tell it apart.
    """
    headers = call.headers
    has_body = "transfer-encoding" in headers or headers.get("content-length", "0") != "0"
    try:
        body = await read_document(call) if has_body else b""
        settings = list(parse(body, "CreateBucketConfiguration")) if body else []
    except S3Error as error:
        if error.code not in ("MalformedXML", "MaxMessageLengthExceeded"):
            raise
        raise S3Error(
            "MalformedXML", f"The body is not a <CreateBucketConfiguration>. {DOMAIN_HINT}"
        ) from None
    for name in headers:
        if name.startswith(USER_METADATA_PREFIX) or (
            not body and (name in CHECKSUMS or name == "x-amz-trailer")
        ):
            raise S3Error(
                "InvalidRequest", f"CreateBucket does not accept the header {name[:64]}. {DOMAIN_HINT}"
            )
    for setting in settings:
        if setting.tag not in ("LocationConstraint", "Tags") and (
            len(setting) or (setting.text or "").strip()
        ):
            raise not_implemented(f"<{setting.tag[:64]}> in a bucket configuration")
    tag_sets = [setting for setting in settings if setting.tag == "Tags"]
    if len(tag_sets) > 1:
        raise S3Error("MalformedXML", "A bucket configuration can contain only one <Tags> element.")
    return tags_of_element(tag_sets[0], BUCKET_TAGS_MAX) if tag_sets else {}


async def _bucket_exists(name: str, buckets: BucketCache) -> bool:
    try:
        await buckets.find(name)
    except NotFound:
        return False
    return True
