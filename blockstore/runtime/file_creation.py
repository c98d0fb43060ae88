"""Creation of a store's files, directories and sockets with the right owner.

Anything that root creates gets the owner of its parent directory. Otherwise one command such as `sudo
blockstore cluster status --store data` would leave files that the store's owner cannot open. If the change is
refused (root squashing, or a container without CAP_CHOWN), the file stays root's and the operation continues.
A user who cannot read it later gets an explanation (`refused_file.py`).

Root works in other users' directories here, so the owner is taken from the open directory and not from its
path. Existing files and symlinks are never chowned.

Callers sync a new file before giving it its final name, which also persists the owner. New directories are
synced here. A power failure between creating and chowning a lock file leaves it owned by root.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from blockstore.portability import sync_file

StrPath = str | os.PathLike[str]

_SEARCH = getattr(os, "O_PATH", os.O_RDONLY)  # a directory can be writable without being readable


def create_file(path: StrPath, flags: int = os.O_RDWR, mode: int = 0o600) -> int:
    """Create a file and return its descriptor. Raise FileExistsError even for a dangling symlink."""
    flags |= os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    if os.geteuid():
        return os.open(path, flags, mode)
    with _open_parent(path) as (folder, name):
        fd = os.open(name, flags, mode, dir_fd=folder)
        _chown_to_parent(fd, folder)
        return fd


def create_temporary_file(path: StrPath, flags: int = os.O_RDWR, mode: int = 0o600) -> int:
    """Create a temporary file like `create_file`, replacing one left by an interrupted process."""
    try:
        return create_file(path, flags, mode)
    except FileExistsError:
        os.unlink(path)
        return create_file(path, flags, mode)


def open_or_create(path: StrPath, flags: int, mode: int = 0o600) -> int:
    """Open a file, creating it if it is missing, and return its descriptor."""
    with suppress(FileNotFoundError):
        return os.open(path, flags | os.O_CLOEXEC)
    try:
        return create_file(path, flags, mode)
    except FileExistsError:  # another process created it first
        return os.open(path, flags | os.O_CLOEXEC)


def create_directory(path: StrPath, mode: int = 0o777, *, exist_ok: bool = False) -> None:
    """Create a directory. Its name is durable once the parent is synced.

    Raises FileExistsError if the name exists, unless it is a directory and `exist_ok` is set.
    """
    if exist_ok and os.path.isdir(path):
        return
    try:
        _create_directory(path, mode)
    except FileExistsError:
        if not exist_ok or not os.path.isdir(path):
            raise


def create_directories(path: StrPath, mode: int = 0o777) -> None:
    """Create a directory and its missing parents. Raise FileExistsError if the path is not a directory."""
    try:
        create_directory(path, mode, exist_ok=True)
    except FileNotFoundError:
        if (parent := Path(path).parent) == Path(path):
            raise
        create_directories(parent)
        create_directory(path, mode, exist_ok=True)


def _create_directory(path: StrPath, mode: int) -> None:
    """Create a directory; as root, give it the owner of its parent."""
    if os.geteuid():
        os.mkdir(path, mode)
        return
    with _open_parent(path) as (parent, name):
        os.mkdir(name, mode, dir_fd=parent)
        if os.fstat(parent).st_uid:
            folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            try:
                _chown_to_parent(folder, parent)
                sync_file(folder)
            finally:
                os.close(folder)


def chown_directory(path: StrPath, like: StrPath) -> None:
    """Chown a directory durably to the owner of `like`, if running as root and that owner is not root.

    This is for a new node's empty disks, which can be anywhere. Only a symlink owned by root is followed.
    """
    owner = os.stat(like)
    if os.geteuid() or not owner.st_uid:
        return
    with suppress(OSError):
        follow = os.O_NOFOLLOW if os.lstat(path).st_uid else 0
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | follow)
        try:
            os.fchown(folder, owner.st_uid, owner.st_gid)
            sync_file(folder)
        finally:
            os.close(folder)


def chown_socket(path: StrPath) -> None:
    """Chown a newly bound socket file to the owner of its directory, if running as root."""
    if os.geteuid():
        return
    with _open_parent(path) as (folder, name):
        owner = os.fstat(folder)
        if owner.st_uid:
            with suppress(OSError):
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=folder, follow_symlinks=False)


@contextmanager
def _open_parent(path: StrPath) -> Generator[tuple[int, str]]:
    """Open the parent directory, and yield its descriptor and the last component of `path`."""
    parent, name = Path(path).parent, Path(path).name
    folder = os.open(parent, _SEARCH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield folder, name
    except OSError as error:
        error.filename = os.fspath(path)  # report the full path
        raise
    finally:
        os.close(folder)


def _chown_to_parent(fd: int, folder: int) -> None:
    """Try to give `fd` the owner and group of `folder`, unless root owns the folder."""
    owner = os.fstat(folder)
    if owner.st_uid:
        with suppress(OSError):
            os.fchown(fd, owner.st_uid, owner.st_gid)
