"""The table that maps directory cookies back to names, in the state directory of an exported mount.

The table holds only hints. Each row is checked against its hash when it is read, and a listing also works
without its row. The file is therefore never synced, and a file that cannot be used is replaced.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from blockstore.gateway.fuse import cookies
from blockstore.runtime.file_creation import open_or_create

log = logging.getLogger("blockstore.fuse")

FILE_NAME = "cookies.sqlite"
NAMES_MAX = 100_000
"""A name is forgotten after this many later names have been listed."""

_SCHEMA = """
    PRAGMA synchronous = OFF;
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS cookies_v1 (
        serial INTEGER PRIMARY KEY, cookie INTEGER UNIQUE, attempt INTEGER, name BLOB
    );
"""


class CookieTable:
    """The cookies of the most recently listed names. No method fails because of the file."""

    def __init__(self, directory: Path, names_max: int = NAMES_MAX) -> None:
        self._path, self._names_max = directory / FILE_NAME, names_max
        try:
            os.close(open_or_create(self._path, os.O_RDWR))  # SQLite would let other users read the names
            self._database = _connect(self._path)
        except (OSError, sqlite3.Error) as error:
            self._start_over(error)

    def read_name(self, cookie: int) -> bytes | None:
        """Return the name that a cookie stands for, or None if it is forgotten."""
        try:
            return self._read_name(cookie)
        except sqlite3.Error as error:
            self._database.close()
            self._start_over(error)
            return None

    def assign(self, names: Sequence[bytes]) -> list[int]:
        """Return the cookies of distinct names. A process that starts after this call knows them too."""
        try:
            return self._assign(names)
        except sqlite3.Error as error:
            self._database.close()
            self._start_over(error)
            return self._assign(names)

    def close(self) -> None:
        self._database.close()

    def _read_name(self, cookie: int) -> bytes | None:
        query = "SELECT name, attempt FROM cookies_v1 WHERE cookie = ?"
        match self._database.execute(query, (cookie,)).fetchone():
            case (bytes(name), int(attempt)) if attempt >= 0 and cookies.hash_name(name, attempt) == cookie:
                return name
            case _:
                return None

    def _assign(self, names: Sequence[bytes]) -> list[int]:
        with self._database as database:
            database.execute("BEGIN")
            rows = cookies.assign_cookies(names, self._read_name)
            database.executemany("REPLACE INTO cookies_v1 (cookie, attempt, name) VALUES (?, ?, ?)", rows)
            database.execute(
                "DELETE FROM cookies_v1 WHERE serial <= (SELECT max(serial) FROM cookies_v1) - ?",
                (self._names_max,),
            )
        return [cookie for cookie, _, _ in rows]

    def _start_over(self, error: Exception) -> None:
        """Continue in memory, which also works on a full disk. The next process creates a new file."""
        log.warning("cookie_table_discarded path=%s error=%s", self._path, error)
        for suffix in ("-wal", "-shm", ""):
            with suppress(OSError):
                Path(f"{self._path}{suffix}").unlink()
        self._database = _connect(":memory:")


def _connect(path: Path | str) -> sqlite3.Connection:
    database = sqlite3.connect(path, timeout=0, isolation_level=None)
    try:
        database.executescript(_SCHEMA)
    except sqlite3.Error:
        database.close()
        raise
    return database
