"""The ledger: a local SQLite database that maps node IDs to the keys of their inodes.

Its entries are hints, which the caller verifies against the tree. No method raises a database error: a failed
read finds nothing, a failed write is dropped, and both increase `n_losses`. A database that is corrupt or
belongs to another tree is replaced by an empty one.

A write has reached the operating system when its method returns, so it survives the death of the process. It
is never synced. See docs/formats/export.md.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from blockstore.gateway.fuse.cache.nodes import SnapshotRoot
from blockstore.gateway.fuse.export.node_ids import VirtualIdentity

log = logging.getLogger("blockstore.fuse")

LEDGER_NAME = "ledger.sqlite"
LEDGER_VERSION = 1
CACHE_KIB = 8_192
"""The size of SQLite's page cache, which bounds the ledger's memory."""
LOG_BYTES_MAX = 16 << 20
"""The size to which SQLite truncates its write-ahead log after a large transaction."""

_SCHEMA = """
CREATE TABLE tree (digest BLOB NOT NULL);
CREATE TABLE files (ino INTEGER PRIMARY KEY, home BLOB NOT NULL);
CREATE INDEX files_by_home ON files (home);
CREATE TABLE virtual_nodes (
    id INTEGER PRIMARY KEY, at INTEGER NOT NULL, ino INTEGER NOT NULL, is_list INTEGER NOT NULL,
    via_ino INTEGER NOT NULL, via_name BLOB NOT NULL, home BLOB NOT NULL
);
CREATE INDEX virtual_nodes_by_snapshot ON virtual_nodes (at);
"""
_PUT_FILE = (
    "INSERT INTO files VALUES (?, ?) "
    "ON CONFLICT (ino) DO UPDATE SET home = excluded.home WHERE home != excluded.home"
)
_TRANSIENT_CODES = frozenset((
    sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_READONLY,
))  # fmt: skip
"""Errors that say nothing about the content of the database."""

VirtualEntry = tuple[VirtualIdentity, bytes]
"""A virtual node's identity and the key of its inode."""


class Ledger:
    def __init__(self, directory: Path, tree_digest: bytes) -> None:
        """Create the ledger of the tree with this digest. The database is opened on first use."""
        self._path, self._tree_digest = directory / LEDGER_NAME, tree_digest
        self._database: sqlite3.Connection | None = None
        self._is_failing = False
        self.n_losses = 0
        """Increases whenever an entry may have been lost or overlooked."""

    def read_storage_key(self, ino: int) -> bytes | None:
        """Return the key at which a file of the mounted tree was last seen, or None."""
        match self._run(lambda db: db.execute("SELECT home FROM files WHERE ino = ?", (ino,)).fetchone()):
            case (bytes(storage_key),):
                return storage_key
        return None

    def read_virtual(self, number: int) -> VirtualEntry | None:
        """Return what was recorded for a virtual node ID, or None."""
        query = "SELECT at, ino, is_list, via_ino, via_name, home FROM virtual_nodes WHERE id = ?"
        match self._run(lambda db: db.execute(query, (number,)).fetchone()):
            case (int(at), int(ino), int(is_list), int(via_ino), bytes(name), bytes(storage_key)):
                if min(at, ino, via_ino) >= 0:
                    via = SnapshotRoot(via_ino, name) if via_ino else None
                    return VirtualIdentity(at, ino, bool(is_list), via), storage_key
        return None

    def record(self, storage_keys: Mapping[int, bytes | None], virtual: Mapping[int, VirtualEntry]) -> None:
        """Record the keys of files by inode number, and virtual nodes by ID. None removes a file's entry."""

        def write(db: sqlite3.Connection) -> None:
            db.executemany(_PUT_FILE, (item for item in storage_keys.items() if item[1] is not None))
            db.executemany(
                "DELETE FROM files WHERE ino = ?",
                ((ino,) for ino, storage_key in storage_keys.items() if storage_key is None),
            )
            db.executemany(
                "INSERT OR REPLACE INTO virtual_nodes VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    (number, at, ino, is_list, *(via or (0, b"")), storage_key)
                    for number, ((at, ino, is_list, via), storage_key) in virtual.items()
                ),
            )

        self._run(write)

    def replace_keys(self, keys: Iterable[bytes], storage_keys: Mapping[int, bytes]) -> None:
        """Record that `storage_keys` has all the files that are stored at `keys`."""

        def write(db: sqlite3.Connection) -> None:
            db.executemany("DELETE FROM files WHERE home = ?", ((key,) for key in keys))
            db.executemany(_PUT_FILE, storage_keys.items())

        self._run(write)

    def replace_range(self, start: bytes, end: bytes, storage_keys: Mapping[int, bytes]) -> None:
        """Record that `storage_keys` has all the files stored from the key `start` to before `end`."""

        def write(db: sqlite3.Connection) -> None:
            db.execute("DELETE FROM files WHERE home >= ? AND home < ?", (start, end))
            db.executemany(_PUT_FILE, storage_keys.items())

        self._run(write)

    def remove_virtual(self, number: int) -> None:
        self._run(lambda db: db.execute("DELETE FROM virtual_nodes WHERE id = ?", (number,)))

    def read_snapshots(self) -> list[int]:
        """Return the sequences of the snapshots that have entries."""
        query = "SELECT DISTINCT at FROM virtual_nodes WHERE at > 0"
        return self._run(lambda db: [at for (at,) in db.execute(query)]) or []

    def remove_snapshots(self, sequences: Collection[int]) -> None:
        query = "DELETE FROM virtual_nodes WHERE at = ?"
        self._run(lambda db: db.executemany(query, ((at,) for at in sequences)))

    def close(self) -> None:
        database, self._database = self._database, None
        if database is not None:
            with suppress(sqlite3.Error):
                database.close()

    def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T | None:
        """Run `work` in a transaction and return its result, or None if it failed."""
        for _ in range(2):
            try:
                database = self._database or self._open()
                n_changes = database.total_changes
                with database:
                    result = work(database)
            except (sqlite3.Error, OSError) as error:
                if not self._recover(error):
                    break
            else:
                self._is_failing &= database.total_changes == n_changes
                return result
        return None

    def _recover(self, error: sqlite3.Error | OSError) -> bool:
        """Count a failure and delete the database if it is unusable. Return True if a retry may succeed."""
        self.n_losses += 1
        if not self._is_failing:
            log.warning("ledger_failed path=%r error=%r", str(self._path), str(error))
        self._is_failing = True
        if isinstance(error, OSError) or getattr(error, "sqlite_errorcode", 0) & 0xFF in _TRANSIENT_CODES:
            return False
        self.close()
        try:
            for suffix in ("-wal", ""):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        except OSError:
            return False
        return True

    def _open(self) -> sqlite3.Connection:
        """Open or create the database. Raise DatabaseError if it has another version or another tree."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):  # the entries reveal file names
            os.close(os.open(self._path, os.O_CREAT | os.O_EXCL, 0o600))
        database = sqlite3.connect(self._path, timeout=0)
        try:
            # Exclusive locking needs no shared memory, whose pages would raise SIGBUS on a full disk.
            database.executescript(
                "PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL;"
                f"PRAGMA cache_size = -{CACHE_KIB}; PRAGMA journal_size_limit = {LOG_BYTES_MAX};"
            )
            [version] = database.execute("PRAGMA user_version").fetchone()
            if not version:
                database.executescript(
                    f"BEGIN; {_SCHEMA} INSERT INTO tree VALUES (x'{self._tree_digest.hex()}');"
                    f"PRAGMA user_version = {LEDGER_VERSION}; COMMIT;"
                )
            elif version != LEDGER_VERSION:
                raise sqlite3.DatabaseError(f"the ledger has the unknown version {version}")
            if database.execute("SELECT digest FROM tree").fetchall() != [(self._tree_digest,)]:
                raise sqlite3.DatabaseError("the ledger belongs to another tree")
        except BaseException:
            database.close()
            raise
        self._database = database
        return database
