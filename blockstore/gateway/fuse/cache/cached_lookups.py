"""Verification of lookups that were answered from the cache, which lags the owner by milliseconds.

The kernel opens or truncates a path in two requests, and the second one names only the inode. If another
client has just renamed the file and created a new one, that request would reach the renamed file.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from blockstore.bounded_cache import BoundedDict
from blockstore.gateway.fuse.cache.tree_access import TreeAccess
from blockstore.models.tree import Inode, entry_key
from blockstore.models.tree_rules import refuse

LOOKUPS_MAX = 10_000


class CachedLookups:
    def __init__(self, access: TreeAccess) -> None:
        self._access = access
        self._keys: BoundedDict[tuple[int, int], bytes] = BoundedDict(LOOKUPS_MAX)  # by caller and inode
        self.uses_handles: Callable[[int], bool] = lambda pid: False
        """Tells whether a caller opens files by handle, regardless of the names that it has looked up."""

    def note(self, pid: int, directory: int, name: bytes, inode: Inode) -> None:
        """Record that the cache has resolved a name of the live tree for a caller."""
        if not (inode.is_directory or self._access.is_alone):
            self._keys.keep((pid, inode.ino), entry_key(directory, name))

    def forget(self, pid: int, ino: int) -> None:
        """Record that the owner has answered a caller's lookup."""
        self._keys.pop((pid, ino), None)

    async def verify(self, pid: int, ino: int, found_at: bytes = b"") -> None:
        """Raise ESTALE if the caller's lookup was outdated. The kernel then repeats it.

        `found_at` is a key at which the owner has just returned the inode.
        """
        key = self._keys.pop((pid, ino), found_at)
        if key != found_at and not self.uses_handles(pid):
            [entry] = await self._access.fetch([key])
            if entry is None or entry.inode.ino != ino:
                refuse(errno.ESTALE)
