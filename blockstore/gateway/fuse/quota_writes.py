"""Writes that may not fit into the tree's quota.

A write that fits the mount's estimate is buffered as usual. Any other write first stores what the mount has
buffered, and asks for the exact usage. If it still does not fit, it fails, unless it overwrites existing
bytes. Only the owner knows whether such a write needs space, so it is stored before it is acknowledged.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from blockstore.errors import BlockStoreError, NoSpace
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import UNREACHABLE_ERRORS
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import SPAN_BYTES
from blockstore.models.tree_rules import refuse


def estimate_growth(size: int, start: int, n_bytes: int) -> int:
    """Return the space that a write may need, including the zeros that pad its span after a gap."""
    return n_bytes + min(max(0, start - size), start % SPAN_BYTES)


async def make_room(mounted: MountState, file: OpenFile[FuseNode], start: int, n_bytes: int) -> bool:
    """Return True if a write may be buffered, and False if it needs `write_through`.

    Raises:
        OSError: With ENOSPC if the write extends the file beyond the quota.
    """
    quota, growth = mounted.access.quota, estimate_growth(file.inode.size, start, n_bytes)
    await quota.update()
    if quota.has_room(growth):
        return True
    for other in list(mounted.files):
        if other is not file and other.n_dirty_bytes:
            try:
                await other.flush()
            except (OSError, BlockStoreError) as error:  # the other file's writer gets it at close()
                if isinstance(error, UNREACHABLE_ERRORS):
                    raise
    await file.flush()
    await mounted.access.store_pending()
    quota.expire()
    await quota.update()
    if not quota.has_room(max(0, min(n_bytes, start + n_bytes - file.inode.size))):
        refuse(errno.ENOSPC, "it")
    return quota.has_room(growth)


async def write_through(file: OpenFile[FuseNode], put: Callable[[], None], *, appends: bool) -> None:
    """Buffer a write with `put` and store it. If the owner refuses it, the write is dropped."""
    async with file.changing(by_appending=appends):
        is_only_change = file.is_clean
        put()
    try:
        await file.flush()
    except NoSpace:
        if is_only_change:  # acknowledged writes are kept, so that close() reports them
            await file.discard_changes()
        raise
