"""Cleanup of abandoned multipart uploads. Every gateway runs it independently."""

from __future__ import annotations

import logging
import random
import time
from typing import Final

import trio

from blockstore.api.store import Store
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, NotFound, PermissionDenied
from blockstore.expiry.rules_driver import fetch_rules
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.s3.multipart.uploads import uploads_of
from blockstore.objects.file_uploads import ABANDONED_AFTER_SECONDS, FileUploads

UPLOAD_SECONDS_MAX: Final = 7 * 86_400.0
INTERVAL_SECONDS: Final = 3_600.0
INITIAL_DELAY_SECONDS: Final = (60.0, 300.0)
"""The range of the random delay before the first cleanup, short enough for short-lived gateways."""

log = logging.getLogger("blockstore.s3")


async def run_upload_cleanup(store: Store, buckets: BucketCache) -> None:
    """Delete abandoned uploads periodically, after a random initial delay."""
    await trio.sleep(random.uniform(*INITIAL_DELAY_SECONDS))
    while True:
        await delete_abandoned_uploads(store, buckets)
        await trio.sleep(INTERVAL_SECONDS)


async def delete_abandoned_uploads(
    store: Store, buckets: BucketCache, older_than_s: float = UPLOAD_SECONDS_MAX
) -> None:
    """Delete old uploads in all buckets. A bucket that fails is skipped until the next round."""
    try:
        names = [view.name for view in await store.buckets()]
    except BlockStoreError as error:
        log.warning("upload_cleanup_failed why=%r", str(error))
        return
    for name in names:
        try:
            bucket = await buckets.find(name)
            n_cleared = await uploads_of(bucket).clear(max(older_than_s, await _fetch_rule_seconds(bucket)))
            n_cleared += await FileUploads(bucket.session, time.time).clear(ABANDONED_AFTER_SECONDS)
            if n_cleared:
                log.info("abandoned_uploads_deleted bucket=%s n=%d", name, n_cleared)
        except NotFound, PermissionDenied:  # the bucket was deleted, or the gateway is read-only
            continue
        except BlockStoreError as error:
            log.warning("upload_cleanup_failed bucket=%s why=%r", name, str(error))


async def _fetch_rule_seconds(bucket: OpenBucket) -> float:
    """Return the longest time that an enabled expiry rule gives an upload, including its last partial day."""
    rules = [stored.rule for stored in await fetch_rules(bucket.session, OPERATION_SECONDS)]
    days = [rule.abort_uploads_days + 1 for rule in rules if rule.enabled and rule.abort_uploads_days]
    return max(days, default=0) * 86_400.0
