"""Detection of an open directory or file that was unmounted, renamed, deleted or replaced.

Open files in such a directory still accept writes and syncs, but the next start would not find their data.
The path may lead to a bare mount point or to another store. A directory is identified by its device and inode
numbers, which cannot be reused while its lock file is open.
"""

from __future__ import annotations

import os
from contextlib import suppress

from blockstore.errors import DiskFailed, disk_gone
from blockstore.runtime.disk.statx import identify
from blockstore.runtime.machine.monotonic import monotonic

GONE = "it was unmounted, moved or deleted"


class DirectoryPresence:
    """Tracks whether a path still leads to the same directory. It is thread-safe."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._is_gone = False
        self._checked_at = monotonic()
        try:
            self._original: os.stat_result | None = os.stat(path)
        except OSError:
            self._original = None  # A directory that is only inspected need not exist.

    def check(self, max_age_seconds: float = 0.0) -> None:
        """Raise DiskFailed if the directory is gone, or was at any earlier check.

        The path is looked up unless the previous lookup is more recent than `max_age_seconds`.
        """
        now = monotonic()
        if now - self._checked_at >= max_age_seconds:
            self._checked_at = now
            if self._has_changed():
                self._is_gone = True
        if self._is_gone:
            raise disk_gone(self._path, GONE)

    def _has_changed(self) -> bool:
        try:
            current = os.stat(self._path)
        except FileNotFoundError, NotADirectoryError:
            return self._original is not None
        except OSError:
            return False  # This proves nothing, and any access through the path fails too.
        return self._original is None or not os.path.samestat(current, self._original)


class FilePresence:
    """Tracks whether a path still leads to an open file.

    The link count does not show that: a file that was deleted or replaced may have another name in a backup.
    """

    __slots__ = ("_directory", "_fd", "_identity", "_path")

    def __init__(self, directory: DirectoryPresence, path: str, fd: int) -> None:
        self._directory, self._path, self._fd = directory, os.fsencode(path), fd
        self._identity: tuple[int, int] | None = None

    def is_gone(self) -> bool:
        """Return True if the next start would not find the file in its directory. It must still be open."""
        with suppress(OSError):
            if identify(self._path) == self._identity:
                return False
        try:
            self._identity = identify(self._fd)
            self._directory.check()
            try:
                return identify(self._path) != self._identity
            except FileNotFoundError, NotADirectoryError:
                self._directory.check()
                return True
        except DiskFailed, OSError:  # The lookup proves nothing. The whole directory may come back.
            with suppress(OSError):
                return not os.fstat(self._fd).st_nlink
            return False
