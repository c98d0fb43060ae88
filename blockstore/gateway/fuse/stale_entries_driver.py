"""Making the kernel look up directory entries again that other clients may have changed.

Since Linux 6.2, a notification can merely expire an entry. Older kernels remove it, which detaches the mounts
below it and makes `getcwd` fail inside it. They are therefore notified only of entries that have changed.

A notification waits for the directory's lock. A request that holds this lock may be waiting for another
mount's lease, so notifications must not delay the task that receives recalls.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence

import trio

from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.tree_access import TreeAccess

NotifyEntries = Callable[[Sequence[tuple[int, bytes]]], Awaitable[None]]
"""Notifies the kernel of entries, given by directory and name."""

RETRY_SECONDS = 0.4


def can_expire_entries() -> bool:
    """Return True if the kernel has `FUSE_EXPIRE_ONLY`. A server that takes over does not see INIT."""
    return [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 2]


class StaleEntries:
    def __init__(self, access: TreeAccess) -> None:
        self._access = access
        self._queued: dict[bytes, int] = {}
        self._has_queued = trio.Event()

    def add(self, entries: Mapping[bytes, int]) -> None:
        """Queue entry keys, each with the inode number that the kernel may have cached for it."""
        for key, ino in entries.items():
            self._queued[key] = ino if self._queued.get(key, ino) == ino else 0
            self._has_queued.set()

    async def run(self, notify: NotifyEntries) -> None:
        """Notify the kernel of the queued entries, until cancelled."""
        while True:
            await self._has_queued.wait()
            entries, self._queued, self._has_queued = self._queued, {}, trio.Event()
            changed, unknown = (list(entries), {}) if can_expire_entries() else await self._compare(entries)
            await notify([(int.from_bytes(key[1:9], "big"), key[9:]) for key in changed])
            if unknown:
                await trio.sleep(RETRY_SECONDS)
                self.add(unknown)

    async def _compare(self, entries: dict[bytes, int]) -> tuple[list[bytes], dict[bytes, int]]:
        """Return the entries that have changed, and those that must be compared again."""
        try:
            current = await self._access.fetch(list(entries))
        except BlockStoreError:
            return [], entries
        changed, unknown = list[bytes](), dict[bytes, int]()
        for (key, ino), seen in zip(entries.items(), current, strict=True):
            if seen is None or seen.inode.ino != ino:
                changed.append(key)
            elif self._access.find_cached_inode(key) != seen:  # only cached entries are watched
                unknown[key] = ino
        return changed, unknown
