"""Orphans: unlinked files that are still open, stored under `g` keys.

Closing an orphan reclaims its space. A client that dies cannot do that, so other clients reclaim an orphan
that has not been touched for `ORPHAN_EXPIRY_SECONDS`. A mount renews its orphans daily, and a write renews
them too.

The data keys are deleted before the orphan's key, which is the only way to find them after a crash. Readers
therefore cannot rely on the key of an orphan that they do not hold (`content/reading.py`).
"""

from __future__ import annotations

import time

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SET, KeyMutation, ListKeys
from blockstore.models.tree import CTIME, decode_inode, orphan_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit, drop_spans, try_commit

ORPHAN_EXPIRY_SECONDS = 7 * 86_400


async def reclaim_removed_files(session: VolumeSession, change: TreeTransaction, timeout: TimeLimit) -> None:
    """Delete the data of the files that a committed change has removed."""
    if not change.orphans:
        return
    await drop_spans(session, change.orphans, timeout)
    cleanup = TreeTransaction()
    for inode in change.orphans:
        if orphan_key(inode.ino) in change.mutations:
            cleanup.drop(orphan_key(inode.ino))
    if cleanup.mutations:
        await commit(session, cleanup, timeout)


async def reclaim_orphan(session: VolumeSession, ino: int, timeout: TimeLimit) -> None:
    """Delete an orphan that is no longer open, and its data."""
    key = orphan_key(ino)
    [looked] = await session.look_up_many([key], [(0, 0)], 0, timeout, 1, want_meta=True)
    if looked is not None:
        await drop_spans(session, [decode_inode(looked.meta, "an unlinked file")], timeout)
        await try_commit(session, TreeTransaction(mutations={key: KeyMutation(key)}), timeout)


async def renew_orphan(session: VolumeSession, ino: int, timeout: TimeLimit) -> None:
    """Record that an orphan is still open."""
    change, key = TreeTransaction(), orphan_key(ino)
    change.take(key, key, ((CTIME, SET, time.time_ns()),))
    await try_commit(session, change, timeout)


async def reclaim_expired_orphans(session: VolumeSession, timeout: TimeLimit) -> None:
    """Delete the expired orphans of clients that have died."""
    oldest, start = time.time_ns() - ORPHAN_EXPIRY_SECONDS * 10**9, b""
    while True:
        page = await session.fetch_page(ListKeys(prefix=b"g", start=start), timeout)
        for entry in page.entries:
            inode = decode_inode(entry.meta, "an unlinked file")
            if inode.ctime < oldest:
                await reclaim_orphan(session, inode.ino, timeout)
        if not page.more:
            return
        start = page.next
