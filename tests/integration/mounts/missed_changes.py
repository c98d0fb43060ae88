"""Runs the CLI with a mount that clears its cache whenever an entry named `gap` changes.

With `OLD_KERNEL` set, the mount behaves as on a kernel without `FUSE_EXPIRE_ONLY`.
"""

from __future__ import annotations

import os

from blockstore.client.session import VolumeSession
from blockstore.codec.messages import WatchResponse
from blockstore.gateway.fuse import background, protocol, state
from blockstore_cli import main

request = VolumeSession.request


async def miss_changes(*arguments, **options):
    response = await request(*arguments, **options)
    if isinstance(response, WatchResponse) and any(key.endswith(b"gap") for key, _ in response.keys):
        return WatchResponse(response.sequence, (), is_all=False)
    return response


if __name__ == "__main__":
    VolumeSession.request, state.DIRECTORY_SECONDS = miss_changes, state.FOREVER_SECONDS
    if os.environ.get("OLD_KERNEL"):
        protocol.EXPIRE_ONLY, background.can_expire_entries = 0, lambda: False
    main.main()
