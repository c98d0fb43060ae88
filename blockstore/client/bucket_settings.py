"""Reading and changing the S3 settings of a bucket, including in a partly upgraded cluster.

A node of an earlier release closes the connection on an unknown message, so these requests are sent only once
all nodes have feature level 5. Until then, no bucket has settings.
"""

from __future__ import annotations

from blockstore.client.access_keys import call_upgraded_node
from blockstore.client.acting_key import ACTING_KEY
from blockstore.client.cluster import HEDGE_SECONDS, ClusterSession
from blockstore.client.timeouts import TimeLimit, seconds
from blockstore.codec.feature_level import LEVEL_WITH_ACCESS_BLOCKS, LEVEL_WITH_BUCKET_SETTINGS
from blockstore.codec.messages import (
    RESTRICTING_SETTINGS,
    BucketSettings,
    FetchBucketSettings,
    SetBucketSetting,
)
from blockstore.codec.wire.general_messages import check_fields
from blockstore.ids import VolumeId


async def fetch_bucket_settings(
    cluster: ClusterSession, bucket: str, volume: VolumeId, timeout: TimeLimit
) -> BucketSettings:
    """Fetch the current settings of a bucket.

    Raises:
        NotFound: The bucket with this ID was deleted.
        Unavailable: The timeout expired.
    """
    if not await cluster.supports_level(LEVEL_WITH_BUCKET_SETTINGS, timeout):
        return BucketSettings(0, ())
    return await call_upgraded_node(cluster, FetchBucketSettings(bucket, volume), timeout, HEDGE_SECONDS)


async def set_bucket_setting(
    cluster: ClusterSession,
    bucket: str,
    volume: VolumeId,
    name: str,
    value: str | None,
    timeout: TimeLimit,
    *,
    is_disabled: bool = False,
) -> BucketSettings:
    """Replace a setting, or delete it if `value` is None, and return all settings of the bucket.

    Raises:
        InvalidRequest: The value is too large or conflicts with another setting, or a node runs an older
            release. Nothing was changed.
        PermissionDenied: The credential's role may not change this setting. Nothing was changed.
        NotFound: The bucket with this ID was deleted.
        Unavailable: The timeout expired. The change may or may not have happened.
    """
    await cluster.require_level(LEVEL_WITH_BUCKET_SETTINGS, "bucket settings", timeout)
    if name in RESTRICTING_SETTINGS:
        await cluster.require_level(LEVEL_WITH_ACCESS_BLOCKS, f"the {name} setting", timeout)
    request = cluster.next_request()
    message = SetBucketSetting(bucket, volume, name, value, request, is_disabled, ACTING_KEY.get())
    check_fields(message)
    return await cluster.control(message, cluster.caller.now() + seconds(timeout))
