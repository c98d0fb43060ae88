"""Confining an SQLite database in WAL mode to one mount at a time.

The connections of such a database share an index, which they map from `NAME-shm`. Two mounts cannot share
mapped pages. Each connection holds a shared lock on one byte of the index, which SQLite calls the dead-man
switch and this code calls the *index lock*. A connection that finds the byte unlocked rebuilds the index from
the log, `NAME-wal`. See `unixLockSharedMemory` in SQLite's `os_unix.c`.

`locks.py` grants index locks to one mount at a time. SQLite never locks the log, and expects all connections
to see unsynced writes. The index lock therefore also covers its *companions*, the log and the database:

- They are refreshed when the mount gets its first index lock, and stored before an index lock is released.
- Their writes are conditional on the mount's index locks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from blockstore.bounded_cache import BoundedDict
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.lost_writes import find_errno, format_node_path
from blockstore.gateway.fuse.state import MountState
from blockstore.gateway.fuse.wal_indexes import INDEX_SUFFIX, LOG_SUFFIX, is_index_key
from blockstore.trees.range_locks import RangeLock

log = logging.getLogger("blockstore.fuse")

INDEX_LOCK_RANGE = (128, 129)
LOG_INTERVAL_SECONDS = 60.0
"""SQLite tries a hundred times for each statement, so refusals of one database are logged only this often."""
REMEMBERED_MAX = 1024


def select_index_locks(locks: Iterable[RangeLock]) -> list[RangeLock]:
    """Return the index locks among the locks on an index."""
    return [lock for lock in locks if (lock.start, lock.end) == INDEX_LOCK_RANGE]


class WalDatabases:
    """Files are named by the inode numbers of `FuseLockHolder`, so those of flock() locks match no file."""

    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.companions: dict[int, set[int]] = {}
        """The companions of each index on which this mount holds an index lock."""
        self._logged_at: BoundedDict[int, float] = BoundedDict(REMEMBERED_MAX)

    def is_index(self, ino: int) -> bool:
        """Return True if the file is an index. SQLite unlinks an index before it unlocks it."""
        node = self._state.nodes.find_file(ino)
        return ino in self.companions or (node is not None and is_index_key(node.storage_key))

    def is_index_lock(self, ino: int, start: int, end: int) -> bool:
        return (start, end) == INDEX_LOCK_RANGE and self.is_index(ino)

    def find_indexes(self, ino: int) -> list[int]:
        """Return the locked indexes of which this file is a companion."""
        return [index for index, companions in self.companions.items() if ino in companions]

    def find_companions(self, ino: int) -> list[OpenFile[FuseNode]]:
        """Return the open log and database of an index, or the open log of any other file."""
        node, companion_inos = self._state.nodes.find_file(ino), self.companions.get(ino, ())
        if node is None:
            return []
        storage_keys = [node.storage_key + LOG_SUFFIX]
        if is_index_key(node.storage_key):
            database = node.storage_key.removesuffix(INDEX_SUFFIX)
            storage_keys = [database, database + LOG_SUFFIX]
        return [
            file
            for file in self._state.files
            if (file.node.storage_key in storage_keys or file.node.ino in companion_inos)
            and not file.node.access.at
        ]

    def note_index_locks(self, ino: int, *, is_locked: bool) -> set[int]:
        """Note that the index locks on a file have changed, and return the companions that this affects."""
        companions = {file.node.ino for file in self.find_companions(ino)}
        if is_locked:
            self.companions[ino] = companions
        else:
            self.companions.pop(ino, None)
        return companions

    async def create_companions(self, ino: int) -> None:
        """Create deferred companions, so that no batch depends on an index lock that is being released."""
        for file in self.find_companions(ino):
            if file.deferred_create is not None:
                await file.flush()

    async def refresh_companions(self, ino: int) -> None:
        """Expose what the previous mount wrote. SQLite opens the companions before it locks the index."""
        for file in self.find_companions(ino):
            await self._state.refresh(file.node)

    async def store_companions(self, ino: int, *, is_last: bool) -> None:
        """Flush the companions before a holder releases its locks on a file.

        After the last holder, another mount may continue the log. Writes that cannot be stored now are then
        discarded, and their writers get errors. Otherwise they stay buffered for the remaining holders.
        """
        for file in self.find_companions(ino):
            try:
                if not file.node.storage_key.startswith(b"g"):
                    await file.flush()
            except (OSError, BlockStoreError) as error:
                if is_last:
                    for handle in self._state.find_writers(file):
                        handle.error_code = find_errno(error)
                    await self._state.discard_changes(file, error)

    def log_refusal(self, ino: int) -> None:
        """Log that another client holds the index lock of a file."""
        node, now = self._state.nodes.find_file(ino), self._state.access.now()
        if node is not None and now - self._logged_at.get(ino, float("-inf")) >= LOG_INTERVAL_SECONDS:
            self._logged_at.keep(ino, now)
            log.warning(
                "database_in_use path=%r remedy=%r",
                format_node_path(node).removesuffix(INDEX_SUFFIX.decode()),
                "SQLite in WAL mode works through one mount at a time. Close the database on the other "
                "mount, or set PRAGMA journal_mode=DELETE.",
            )
