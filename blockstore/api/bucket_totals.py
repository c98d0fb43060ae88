"""The totals of a whole bucket for `du`, taken from its usage counter."""

from __future__ import annotations

from blockstore.api.volumes.quotas import fetch_volume_usage
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import ListKeys
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidRequest, PermissionDenied, Unavailable
from blockstore.models.multipart import FileUploadKeys, UploadKeys


async def fetch_totals(session: VolumeSession) -> tuple[int, int] | None:
    """Return the number and total size of the objects, or None if the caller must list them.

    The counter includes unfinished uploads and versions, which `du` does not count. It is also unusable if
    the credential does not cover it, or while the owner is still counting.
    """
    try:
        usage = await fetch_volume_usage(session, OPERATION_SECONDS)
        if usage.versions:
            return None
        for prefix in (UploadKeys.uploads_prefix, FileUploadKeys.uploads_prefix):
            page = await session.fetch_page(ListKeys(prefix=prefix, limit=1), OPERATION_SECONDS)
            if page.entries or page.more:
                return None
    except InvalidRequest, PermissionDenied, Unavailable:
        return None
    return usage.objects, usage.bytes
