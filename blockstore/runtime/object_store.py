"""Storage for backup repositories: immutable files that are created atomically and read by range.

`DirectoryStore` keeps them in a local directory. A file gets its name only once all its data is durable.
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from blockstore.errors import (
    NO_SPACE,
    InvalidRequest,
    NoAccess,
    NoSpace,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from blockstore.ids import MiB
from blockstore.portability import is_system_name, sync_data, sync_file
from blockstore.runtime.file_creation import create_directories, create_file
from blockstore.runtime.interfaces import Buffer

TEMPORARY_PREFIX = ".part-"
"""The name prefix of temporary files."""

SYNC_INTERVAL_BYTES = MiB
"""A file is synced at this interval, which bounds how long other syncs on the disk wait."""

_NO_LINKS = {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOSYS}
"""Errors from `link` on file systems without hard links, such as FAT and some network shares."""


class StoredFile(NamedTuple):
    name: str
    size: int
    modified: float  # Unix time on the storage's clock


class ObjectStore(Protocol):
    """A thread-safe store of immutable files. Names are relative paths with slashes."""

    def create(self, name: str, parts: Sequence[Buffer]) -> bool:
        """Create a file durably from the concatenated parts. Return False, changing nothing, if it exists."""
        ...

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Read `length` bytes from `start`, or everything up to the end of the file.

        A negative `start` counts from the end. The result is shorter if the file is. Raises NotFound if the
        file does not exist.
        """
        ...

    def list(self, folder: str) -> Iterator[StoredFile]:
        """Yield all files below `folder` recursively, in any order. A missing folder is empty."""
        ...

    def delete(self, name: str) -> None:
        """Delete a file. A missing file is not an error."""
        ...

    def drop_unfinished(self, before: float) -> None:
        """Delete temporary files that were last written earlier than `before`, on the store's clock.

        If a writer is still using one, its `create` fails and the name stays free.
        """
        ...

    def clock(self) -> float:
        """Return the store's current time, as it would appear in `modified`."""
        ...

    def stop_retrying(self) -> None:
        """Stop retrying, so that operations in flight fail instead of waiting."""
        ...


class DirectoryStore:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def __str__(self) -> str:
        return str(self.directory)

    def create(self, name: str, parts: Sequence[Buffer]) -> bool:
        """Create a file atomically and durably, and return False if it already exists."""
        path = self.directory / name
        part = path.parent / (TEMPORARY_PREFIX + secrets.token_hex(8))
        try:
            self._make_folder(path.parent)
            file = create_file(part, os.O_WRONLY, 0o666)
            try:
                try:
                    _write(file, parts)
                    sync_file(file)
                finally:
                    os.close(file)
                is_new = _publish(part, path)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(part)
            _sync_folder(path.parent)
        except OSError as error:
            raise _translate_error(path, error) from error
        return is_new

    def _make_folder(self, folder: Path) -> None:
        """Create a directory and its parents durably, since a file is only as durable as its path."""
        if folder.is_dir():
            return
        if folder != self.directory:
            self._make_folder(folder.parent)
        create_directories(folder)
        _sync_folder(folder.parent)

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Read a byte range of a file; a negative `start` counts from the end."""
        path = self.directory / name
        try:
            with path.open("rb") as file:
                if start:
                    size = os.fstat(file.fileno()).st_size
                    file.seek(max(0, size + start) if start < 0 else start)
                return file.read() if length is None else file.read(length)
        except FileNotFoundError:
            raise NotFound(f"file {name!r} in the backup repository {self}", "backup file", name) from None
        except OSError as error:
            raise _translate_error(path, error) from error

    def list(self, folder: str) -> Iterator[StoredFile]:
        """Yield all files below `folder`, recursively."""
        try:
            yield from self._walk(folder)
        except OSError as error:
            raise _translate_error(self.directory / folder, error) from error

    def _walk(self, folder: str) -> Iterator[StoredFile]:
        """Yield the files below `folder` recursively, skipping temporary ones and the system's."""
        try:
            entries = os.scandir(self.directory / folder)
        except FileNotFoundError, NotADirectoryError:
            return
        with entries:
            for entry in entries:
                if is_system_name(entry.name):
                    continue
                name = f"{folder}/{entry.name}" if folder else entry.name
                if entry.is_dir(follow_symlinks=False):
                    yield from self._walk(name)
                elif not entry.name.startswith(TEMPORARY_PREFIX):
                    with suppress(FileNotFoundError):
                        stat_result = entry.stat()
                        yield StoredFile(name, stat_result.st_size, stat_result.st_mtime)

    def delete(self, name: str) -> None:
        """Delete the file if it exists."""
        path = self.directory / name
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise _translate_error(path, error) from error

    def drop_unfinished(self, before: float) -> None:
        """Delete the temporary files that were last modified before `before`."""
        for folder, _, names in os.walk(self.directory):
            for name in names:
                if name.startswith(TEMPORARY_PREFIX):
                    path = Path(folder, name)
                    with suppress(FileNotFoundError):
                        if path.stat().st_mtime < before:
                            path.unlink()

    def clock(self) -> float:
        """Return the file system's current time, taken from a new temporary file."""
        path = self.directory / (TEMPORARY_PREFIX + secrets.token_hex(8))
        try:
            with path.open("xb"):
                pass
            try:
                return path.stat().st_mtime
            finally:
                path.unlink(missing_ok=True)
        except OSError as error:
            raise _translate_error(path, error) from error

    def stop_retrying(self) -> None:
        """Do nothing, because local I/O is never retried."""


def _write(file: int, parts: Sequence[Buffer]) -> None:
    """Write all parts, syncing after every `SYNC_INTERVAL_BYTES`."""
    n_unsynced = 0
    for content in parts:
        view = memoryview(content).cast("B")
        while view:
            n_bytes = os.write(file, view[: SYNC_INTERVAL_BYTES - n_unsynced])
            view, n_unsynced = view[n_bytes:], n_unsynced + n_bytes
            if n_unsynced == SYNC_INTERVAL_BYTES:
                sync_data(file)
                n_unsynced = 0


def _publish(part: Path, path: Path) -> bool:
    """Give the temporary file its final name. Return False if that name exists."""
    try:
        os.link(part, path)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        if path.exists():
            return False
        os.rename(part, path)
    return True


def _sync_folder(folder: Path) -> None:
    """Sync a directory, if the file system supports that."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # the file system cannot sync directories
            raise
    finally:
        os.close(descriptor)


def _translate_error(path: Path, error: OSError) -> InvalidRequest | NoSpace | PermissionDenied | Unavailable:
    """Convert an `OSError` about `path` into the matching store error."""
    if error.errno in NO_SPACE:
        full = NoSpace(str(path))
        full.next_step = (
            "Make room on the repository's file system, or run `blockstore backup prune`. Do not delete the "
            "repository's files by hand."
        )
        return full
    if isinstance(error, PermissionError):
        denied = PermissionDenied(f"Cannot access {path}: {error.strerror}.")
        denied.next_step = NoAccess.next_step
        return denied
    if error.errno in {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENODEV, errno.ENXIO}:
        return Unavailable(f"Cannot reach {path}: {error.strerror}.")
    return InvalidRequest(f"Cannot use {path}: {error.strerror}.")
