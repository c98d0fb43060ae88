"""A mount's record of written data that it could not store.

Every loss is logged with its path. A loss that no system call has reported also makes unmounting fail.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable

import trio

from blockstore.errors import BlockStoreError, NoSpace
from blockstore.formatting import escape_name
from blockstore.gateway.fuse.cache.batch_conflicts import format_path
from blockstore.gateway.fuse.cache.nodes import FuseNode

log = logging.getLogger("blockstore.fuse")

LOST_WRITES_XATTR = "system.blockstore.lost_writes"
"""Reading this attribute of the root fails with `LostWrites.code`, or else with ENODATA.

`blockstore umount` reads it. An error of fsync would not do, because any program could consume it.
"""

STORING_XATTR = "system.blockstore.storing"
STORING_SECONDS = 10.0
"""Reading this attribute of the root fails with EINPROGRESS if a write has made progress within that time."""


def find_errno(error: Exception) -> int:
    """Return the errno that reports a failure to store data."""
    is_full = isinstance(error, NoSpace) or (isinstance(error, OSError) and error.errno == errno.ENOSPC)
    return errno.ENOSPC if is_full else errno.EIO


def describe_cause(error: Exception) -> str:
    if isinstance(error, OSError) and error.strerror and not isinstance(error, BlockStoreError):
        return error.strerror
    return f"{type(error).__name__}: {error}"


def format_node_path(node: FuseNode) -> str:
    """Return a file's path in the tree, or its inode number if it has no single name."""
    if not node.storage_key.startswith(b"e"):
        return f"<inode {node.ino}>"
    return format_path(node.storage_key, node.access.inode_cache.directory_entries)


class LostWrites:
    def __init__(self) -> None:
        self.code = 0
        """The errno of the first loss that no call has reported, or 0."""
        self.first_path = ""
        self._stale: dict[int, int] = {}  # the number of losses by node, until the kernel drops its pages
        self._has_stale = trio.Event()

    def record(self, node: FuseNode, error: Exception, *, is_reported: bool) -> None:
        """Log a loss, and remember it unless the writer knows or another client has deleted the file."""
        path, code = format_node_path(node), find_errno(error)
        log.error(
            "write_lost path=%r error=%s cause=%s",
            path,
            errno.errorcode[code],
            escape_name(describe_cause(error)),
        )
        is_deleted = isinstance(error, OSError) and error.errno == errno.ESTALE
        if not (is_reported or is_deleted or self.code):
            self.code, self.first_path = code, path

    def mark_stale(self, node: FuseNode) -> None:
        """Have the kernel's pages of a file dropped soon.

        A WRITE handler cannot wait for that, because the kernel first waits for the handler's reply.
        """
        node.cached = None
        self._stale[node.id] = self._stale.get(node.id, 0) + 1
        self._has_stale.set()

    def is_stale(self, node: FuseNode) -> bool:
        """Return True if the kernel may still cache data that was lost."""
        return node.id in self._stale

    async def drop_stale_pages(self, invalidate_data: Callable[[int], Awaitable[None]]) -> None:
        """Invalidate the pages of the files passed to `mark_stale`, until cancelled."""
        while True:
            await self._has_stale.wait()
            self._has_stale = trio.Event()
            for number, n_losses in list(self._stale.items()):
                await invalidate_data(number)
                if self._stale[number] == n_losses:
                    del self._stale[number]
