"""Runs the CLI with a mount that clears its cache whenever an entry named `gap` changes.

With `OLD_KERNEL` set, the mount behaves as on a kernel without `FUSE_EXPIRE_ONLY`.
"""

from __future__ import annotations

import os

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import WatchResponse
from blockstore.gateway.fuse import name_expiry, protocol
from blockstore.gateway.fuse.cache import inodes
from blockstore_cli import main

request = VolumeSession.request


async def miss_changes(*arguments, **options):
    response = await request(*arguments, **options)
    if isinstance(response, WatchResponse) and any(key.endswith(b"gap") for key, _ in response.keys):
        return WatchResponse(response.sequence, (), is_all=False)
    return response


if __name__ == "__main__":
    VolumeSession.request = miss_changes
    if os.environ.get("OLD_KERNEL"):
        protocol.EXPIRE_ONLY, name_expiry.can_expire_entries = 0, lambda: False
    else:
        inodes.TRUST_SECONDS = 1e6  # only a notification can end a name
    main.main()
