"""The open indexes of SQLite databases in WAL mode, and whether each still matches its files.

This module performs no I/O. An index, `NAME-shm`, says which frame of the log, `NAME-wal`, holds each page of
the database. SQLite verifies frames only when it rebuilds the index, which it does when no connection has the
index open. It expects that unsynced writes are lost only together with all connections.

If one of the three files loses acknowledged writes while the index is open, the database is therefore
*invalid* until the index's last handle has been released. Handles count instead of locks, because the kernel
keeps the locks of a mount with `--alone` to itself. Files are named by their entry keys.

LMDB's lock file is an index in the same sense: it says which commit of the data file is the latest.
"""

from __future__ import annotations

from collections.abc import Callable

from blockstore.gateway.fuse.lmdb_files import find_data_key

INDEX_SUFFIX, LOG_SUFFIX = b"-shm", b"-wal"
INDEX_HEADER_BYTES = 136


def is_index_key(storage_key: bytes) -> bool:
    return storage_key.startswith(b"e") and storage_key.endswith(INDEX_SUFFIX)


def _list_databases(storage_key: bytes) -> set[bytes]:
    """Return the keys of the databases of which a file may be a part."""
    sqlite_keys = storage_key.removesuffix(INDEX_SUFFIX), storage_key.removesuffix(LOG_SUFFIX)
    return {storage_key, *sqlite_keys, find_data_key(storage_key) or storage_key}


def build_invalid_index(start: int, n_bytes: int) -> bytes:
    """Return a range of an index that SQLite cannot use. A read error would kill its process with SIGBUS.

    The header is zero, so a new transaction tries to rebuild the index. The hash tables have no free slot, so
    a running transaction fails at its next search. With empty tables, it would skip the log's pages.
    """
    return bytes(min(n_bytes, max(0, INDEX_HEADER_BYTES - start))).ljust(n_bytes, b"\1")


class WalIndexes:
    def __init__(self) -> None:
        self.databases: dict[int, bytes] = {}
        """The database of each open handle of an index. Only this class changes it."""
        self.invalid: set[bytes] = set()
        """The invalid databases. Only this class changes it."""
        self.on_invalid: list[Callable[[bytes], None]] = []
        """Are called with a database when it becomes invalid."""

    def note_open(self, handle: int, database: bytes, *, is_invalid: bool = False) -> None:
        self.databases[handle] = database
        if is_invalid:
            self.invalid.add(database)

    def note_release(self, handle: int) -> None:
        """Forget a handle of any file. Its locks must have been released."""
        database = self.databases.pop(handle, None)
        if database in self.invalid and database not in self.databases.values():
            self.invalid.remove(database)

    def note_loss(self, storage_key: bytes) -> None:
        """Record that a file has lost acknowledged writes."""
        self._invalidate(_list_databases(storage_key).intersection(self.databases.values()))

    def note_unknown_loss(self) -> None:
        """Record that any file may have lost acknowledged writes."""
        self._invalidate(set(self.databases.values()))

    def _invalidate(self, databases: set[bytes]) -> None:
        for database in sorted(databases - self.invalid):
            self.invalid.add(database)
            for notify in self.on_invalid:
                notify(database)

    def is_invalid_file(self, storage_key: bytes) -> bool:
        """Return True if the file is an invalid database, or its log or index."""
        return not self.invalid.isdisjoint(_list_databases(storage_key))

    def is_invalid_handle(self, handle: int) -> bool:
        """Return True if this is a handle of an invalid database's index."""
        return self.databases.get(handle) in self.invalid
