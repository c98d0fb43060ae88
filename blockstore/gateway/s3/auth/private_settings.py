"""Access to tags, CORS rules and policies, which `--public` does not publish.

Anybody may still ask for them in such a bucket and learn that there are none, because clients do so before a
copy or a download. Handlers call `check_may_see` before they return anything else.
"""

from __future__ import annotations

from collections.abc import Mapping

from blockstore.gateway.objects.bucket_settings import BucketSetting, BucketSettingsCache
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.permissions import find_refusal, strip_snapshot
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request


def check_may_see(call: S3Request, action: str) -> None:
    """Raise AccessDenied unless the request's key covers its object, or else its whole bucket."""
    if refusal := find_refusal(call.key, action, "read", call.bucket, strip_snapshot(call.name)):
        raise S3Error("AccessDenied", refusal)


async def fetch_settings(
    call: S3Request, bucket: OpenBucket, settings: BucketSettingsCache
) -> Mapping[str, BucketSetting]:
    """Return the current settings, or cached ones to a request without a key."""
    return await (settings.find if call.key is None else settings.fetch)(bucket)
