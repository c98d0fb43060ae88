"""The async API for asyncio, for use in FastAPI, aiohttp or Jupyter.

Its classes are those of `blockstore.aio`.

```python
import asyncio

import blockstore.asyncio


async def main() -> None:
    async with blockstore.asyncio.open("./data") as store:
        photos = await store.create_bucket("photos", exist_ok=True)
        async with asyncio.TaskGroup() as tasks:
            for number in range(100):
                tasks.create_task(photos.put(f"cats/{number}.jpg", b"..."))
        print([entry.name async for entry in photos.list("cats/")])


asyncio.run(main())
```

Use a store only in the event loop that opened it. A canceled call leaves no background task running. If an
atomic write is canceled, it is applied either completely or not at all.
"""

from __future__ import annotations

from blockstore.api.asyncio_support.opening import connect, open
from blockstore.api.block_device import BlockDevice, DeviceSnapshot, RangeChanges
from blockstore.api.bucket import Batch, Bucket
from blockstore.api.devices.guards import ClaimStatus
from blockstore.api.file_tree import FileTree
from blockstore.api.objects.async_file import AwaitedFile
from blockstore.api.objects.object_reader import ObjectReader
from blockstore.api.objects.reading import Listing
from blockstore.api.snapshot import CachedSnapshot, Snapshot
from blockstore.api.store import Store
from blockstore.api.trees.file_handle import TreeFile
from blockstore.api.trees.metadata import TreeEntry
from blockstore.api.volumes.cloning import Sharing
from blockstore.api.volumes.mirror_status import MirrorStatus, MirrorSync, Peer
from blockstore.api.volumes.quotas import VolumeUsage
from blockstore.client.access_keys import AccessKey
from blockstore.client.history import Changes
from blockstore.errors import (
    AlreadyExists,
    Archived,
    BlockStoreError,
    Busy,
    Corrupt,
    InvalidRequest,
    NoSpace,
    NotAStore,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
    QuorumLost,
    QuotaExceeded,
    ReadOnlyVolume,
    SnapshotHeld,
    StoreLocked,
    TakenOver,
    Unavailable,
)
from blockstore.models.block import RangeChange
from blockstore.models.bucket import CommonPrefix, ObjectInfo
from blockstore.models.expiry_results import Expired, ExpiryStatus, ExpiryUndone
from blockstore.models.expiry_rules import Expiry
from blockstore.models.object_history import Change, ObjectVersion, Restored
from blockstore.models.site_results import MirrorCheck, MirroredSite, MirrorFinding, SiteResult

__all__ = [
    "AccessKey",
    "AlreadyExists",
    "Archived",
    "AwaitedFile",
    "Batch",
    "BlockDevice",
    "BlockStoreError",
    "Bucket",
    "Busy",
    "CachedSnapshot",
    "Change",
    "Changes",
    "ClaimStatus",
    "CommonPrefix",
    "Corrupt",
    "DeviceSnapshot",
    "Expired",
    "Expiry",
    "ExpiryStatus",
    "ExpiryUndone",
    "FileTree",
    "InvalidRequest",
    "Listing",
    "NoSpace",
    "NotAStore",
    "NotFound",
    "ObjectInfo",
    "ObjectReader",
    "ObjectVersion",
    "PermissionDenied",
    "PreconditionFailed",
    "QuorumLost",
    "QuotaExceeded",
    "RangeChange",
    "RangeChanges",
    "ReadOnlyVolume",
    "Restored",
    "Sharing",
    "Peer",
    "MirrorStatus",
    "MirrorSync",
    "MirrorCheck",
    "MirroredSite",
    "MirrorFinding",
    "SiteResult",
    "Snapshot",
    "SnapshotHeld",
    "Store",
    "StoreLocked",
    "TakenOver",
    "TreeEntry",
    "TreeFile",
    "Unavailable",
    "VolumeUsage",
    "connect",
    "open",
]
