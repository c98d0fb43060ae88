"""The totals of a whole bucket for `du`, taken from its usage counter."""

from __future__ import annotations

import blockstore
from blockstore.api.bucket import Bucket
from blockstore.codec.messages import ListKeys
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest, PermissionDenied, Unavailable
from blockstore.models.multipart import FileUploadKeys, UploadKeys

_UPLOAD_PREFIXES = (UploadKeys.uploads_prefix, FileUploadKeys.uploads_prefix)


def fetch_totals(bucket: blockstore.Bucket) -> tuple[int, int] | None:
    """Return the number and total size of the objects, or None if the caller must list them.

    The counter includes unfinished uploads, which `du` does not count. It is also unusable if a node runs an
    older release, if the credential does not cover it, or while the owner is still counting.
    """
    try:
        if bucket._run(_has_uploads):
            return None
        usage = bucket.usage()
    except (InvalidRequest, PermissionDenied, Unavailable):
        return None
    return usage.objects, usage.bytes


async def _has_uploads(bucket: Bucket) -> bool:
    for prefix in _UPLOAD_PREFIXES:
        page = await bucket._session.fetch_page(ListKeys(prefix=prefix, limit=1), OPERATION_SECONDS)
        if page.entries or page.more:
            return True
    return False
