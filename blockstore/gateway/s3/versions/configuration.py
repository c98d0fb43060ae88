"""The S3 operations on a bucket's versioning and Object Lock configuration."""

from __future__ import annotations

import math
import re
from typing import Final

from msgspec.structs import replace

from blockstore.api.bucket import Bucket
from blockstore.api.internal import resources_of, view_of
from blockstore.api.store import Store
from blockstore.client.versions import (
    change_versioning,
)
from blockstore.codec.versions import (
    NO_RETENTION,
    RETENTION_DAYS_MAX,
    VersioningSetting,
)
from blockstore.errors import BlockStoreError
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.permissions import find_refusal
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error, not_implemented, s3_error_of
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.versions.locks import MODE_NAMES, MODES
from blockstore.gateway.s3.xml_documents import document, leaf, leaves_of, parse, tag
from blockstore.runtime.http.messages import HttpResponse

BUCKET_LOCK_HEADER: Final = "x-amz-bucket-object-lock-enabled"
YEAR_DAYS: Final = 365.25

_MODE, _DAYS, _YEARS = (f"Rule/DefaultRetention/{name}" for name in ("Mode", "Days", "Years"))
_MFA_ELEMENTS: Final = ("MfaDelete", "MFADelete")


async def get_versioning(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetBucketVersioning."""
    if (setting := await bucket.fetch_versioning()) is None:
        return document("VersioningConfiguration")
    status = "Suspended" if setting.is_suspended else "Enabled"
    return document("VersioningConfiguration", leaf("Status", status))


async def put_versioning(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutBucketVersioning."""
    fields = leaves_of(parse(await read_document(call), "VersioningConfiguration"), "Status", *_MFA_ELEMENTS)
    if any(fields.get(name, "Disabled") != "Disabled" for name in _MFA_ELEMENTS):
        raise not_implemented("MFA delete. Use Object Lock, or access keys with the role edit")
    if fields.get("Status") not in ("Enabled", "Suspended"):
        raise S3Error("MalformedXML", "<Status> must be Enabled or Suspended.")
    is_suspended = fields["Status"] == "Suspended"

    def change(current: VersioningSetting) -> VersioningSetting:
        if is_suspended and current.is_locked:
            raise S3Error("InvalidBucketState", "A bucket with Object Lock cannot suspend versioning.")
        return replace(current, is_suspended=is_suspended)

    await change_versioning(bucket.session, change, None)
    bucket.hint.is_versioned = True
    return HttpResponse()


async def get_lock_configuration(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectLockConfiguration. An existing configuration is not public."""
    setting = await bucket.fetch_versioning()
    if setting is None or not setting.is_locked:
        raise S3Error("ObjectLockConfigurationNotFoundError", "The bucket does not have Object Lock.")
    if refusal := find_refusal(call.key, "GetObjectLockConfiguration", "read", call.bucket, None):
        raise S3Error("AccessDenied", refusal)
    rule = ""
    if setting.mode:
        period = leaf("Years", setting.years) if setting.years else leaf("Days", setting.days)
        rule = tag("Rule", tag("DefaultRetention", leaf("Mode", MODE_NAMES[setting.mode]), period))
    return document("ObjectLockConfiguration", leaf("ObjectLockEnabled", "Enabled"), rule)


async def put_lock_configuration(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutObjectLockConfiguration, which enables the lock and replaces the default retention."""
    mode, days, years = _parse_default_retention(await read_document(call))
    is_versioned = await bucket.fetch_versioning() is not None

    def change(current: VersioningSetting) -> VersioningSetting:
        if not is_versioned or current.is_suspended:
            raise S3Error("InvalidBucketState", "Object Lock needs versioning. Use PutBucketVersioning.")
        return replace(current, is_locked=True, mode=mode, days=days, years=years)

    await change_versioning(bucket.session, change, None)
    return HttpResponse()


async def create_locked_bucket(call: S3Request, store: Store) -> Bucket:
    """Create a bucket, and then enable versioning and Object Lock. The two steps are not atomic."""
    call.check_key("CreateBucket with Object Lock", "write", "")
    resources = resources_of(store)
    bucket = await store.create_bucket(call.bucket)
    session = resources.find_session(view_of(bucket))
    try:
        await change_versioning(session, lambda current: replace(current, is_locked=True), None)
    except BlockStoreError as error:
        # A client would retry after status 503, and might take BucketAlreadyOwnedByYou for a success.
        raise S3Error(
            "InvalidRequest" if error.retry else s3_error_of(error).code,
            f"Bucket {call.bucket!r} was created, but enabling Object Lock failed. Delete the bucket and "
            f"create it again. {error}",
        ) from None
    return bucket


def _parse_default_retention(body: bytes) -> tuple[int, int, int]:
    """Return the mode, days and years of an `<ObjectLockConfiguration>`."""
    fields = leaves_of(parse(body, "ObjectLockConfiguration"), "ObjectLockEnabled", _MODE, _DAYS, _YEARS)
    if fields.pop("ObjectLockEnabled", "") != "Enabled":
        raise S3Error("MalformedXML", "<ObjectLockEnabled> must be Enabled.")
    if not fields:
        return NO_RETENTION, 0, 0
    mode, period = fields.pop(_MODE, ""), fields.get(_DAYS) or fields.get(_YEARS, "")
    if mode not in MODES or len(fields) != 1 or not re.fullmatch("-?[0-9]{1,10}", period):
        raise S3Error(
            "MalformedXML", "A default retention needs the mode GOVERNANCE or COMPLIANCE, and Days or Years."
        )
    years = int(period) if _YEARS in fields else 0
    days = math.ceil(years * YEAR_DAYS) if years else int(period)
    if not 0 < days <= RETENTION_DAYS_MAX:
        raise S3Error("InvalidRetentionPeriod", "A default retention must last from 1 day to 100 years.")
    return MODES[mode], days, years
