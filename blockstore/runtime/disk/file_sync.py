"""Syncing the files of one directory tree without waiting for other programs' writes. All functions block."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from blockstore import portability

N_SYNCS_MAX = 256
"""The most files that are synced one by one. Each sync can cost a flush of the device's cache."""

_CANNOT_SYNC = (errno.EACCES, errno.EPERM, errno.ENOENT, errno.EINVAL, errno.EROFS)

DeviceStamp = tuple[int, int, int, int]
"""The device, inode number, size and change time of a file or directory."""


class FileStamp(NamedTuple):
    """The identity of a file's content. No copy or restore can preserve the inode's change time."""

    name: str
    inode: int
    size_bytes: int
    changed_ns: int


class TreeListing(NamedTuple):
    """The subdirectories and the sorted files below a directory, with relative names."""

    directories: list[str]
    files: list[FileStamp]

    def find_newest(self) -> list[FileStamp]:
        """Return the files that can change again within one clock tick, and so without a new stamp."""
        newest_ns = max((file.changed_ns for file in self.files), default=0)
        return [file for file in self.files if file.changed_ns == newest_ns]


def read_listing(root: Path, ignored: Collection[str] = ()) -> TreeListing | None:
    """List a tree. Return None if part of it is unreadable, or is neither a file nor a directory."""
    listing, pending = TreeListing([], []), [""]
    try:
        while pending:
            prefix = pending.pop()
            for name in (prefix + entry for entry in os.listdir(root / prefix)):
                if name in ignored:
                    continue
                status = os.lstat(f"{root}/{name}")
                if stat.S_ISDIR(status.st_mode):
                    listing.directories.append(name)
                    pending.append(f"{name}/")
                elif stat.S_ISREG(status.st_mode):
                    listing.files.append(FileStamp(name, status.st_ino, status.st_size, status.st_ctime_ns))
                else:
                    return None
    except OSError:
        return None
    listing.files.sort()
    return listing


class SyncCache:
    """Syncs files and directories, except those that have not changed since an earlier sync."""

    def __init__(self, earlier: Collection[DeviceStamp] = ()) -> None:
        self._earlier = earlier
        self.durable = set[DeviceStamp]()
        """The stamps that this process has synced or found unchanged."""

    def try_sync(self, paths: Sequence[Path]) -> bool:
        """Act like `try_sync_paths`."""
        began_ns = time.time_ns()
        try:
            stamps = [
                (info.st_dev, info.st_ino, info.st_size, info.st_ctime_ns) for info in map(os.stat, paths)
            ]
        except OSError:
            return False
        known = self.durable.union(self._earlier)
        if not try_sync_paths(path for path, stamp in zip(paths, stamps, strict=True) if stamp not in known):
            return False
        # An entry can change without a new stamp until the clock ticks. A newer entry proves that it has.
        newest_ns = max((stamp[-1] for stamp in stamps if stamp[-1] <= began_ns), default=0)
        self.durable.update(stamp for stamp in stamps if stamp[-1] < newest_ns or stamp in known)
        return True


def try_sync_files(
    root: Path,
    files: Collection[FileStamp],
    directories: Collection[str],
    cache: SyncCache,
    extra: Sequence[Path] = (),
) -> bool:
    """Sync these entries of `root`, and the directories that lead to it, which a copy or move has changed.

    Return False if they are too many, or if one cannot be synced on its own. An I/O error is raised.
    """
    if len(files) + len(directories) > N_SYNCS_MAX:
        return False
    root = root.resolve()
    device = root.stat().st_dev
    parents = [parent for parent in root.parents if parent.stat().st_dev == device]
    names = [*(file.name for file in files), *directories]
    return cache.try_sync([*extra, *(root / name for name in names), root, *parents])


def try_sync_paths(paths: Iterable[Path]) -> bool:
    """Sync files or directories. Return False if one cannot be synced on its own, and raise an I/O error."""
    try:
        for path in paths:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                portability.sync_file(fd)
            finally:
                os.close(fd)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise  # The kernel reports a failed writeback only once, so a second attempt would hide it.
        return False
    return True


def sync_file_system(directory: Path) -> None:
    """Sync thousands of files with one call."""
    fd = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        portability.sync_file_system(fd)
    finally:
        os.close(fd)
