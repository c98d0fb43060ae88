"""The one door by which a store's files, folders and sockets are made.

What root makes gets the owner of the directory that it is made in. Else one command by root (`sudo blockstore
cluster status --store data`) would leave files in a store of `app` that `app` cannot open again. Where the
system refuses that (a share that maps root to nobody, a container without CAP_CHOWN), the file stays root's:
the work that it is made for matters more, and who may not read it later is told so (`refused_file.py`).

Root works here in directories that are somebody else's. So the owner is that of the directory that was
opened, whatever its name leads to by then, and a file that is there already, or a link, is never given away.

Who makes a file syncs it before it gets its name, and its owner with it. A new folder is synced here. When
power fails between the making of a lock file and its giving away, it stays root's."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

StrPath = str | os.PathLike[str]

_SEARCH = getattr(os, "O_PATH", os.O_RDONLY)  # a directory may be written to, and not be read


def make_file(path: StrPath, flags: int = os.O_RDWR, mode: int = 0o600) -> int:
    """The descriptor of a new file. FileExistsError for whatever has the name, a link that leads nowhere
    too."""
    flags |= os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    if os.geteuid():
        return os.open(path, flags, mode)
    with _parent(path) as (folder, name):
        fd = os.open(name, flags, mode, dir_fd=folder)
        _give(fd, folder)
        return fd


def make_part(path: StrPath, flags: int = os.O_RDWR, mode: int = 0o600) -> int:
    """`make_file` for one that gets its name when it is whole; what an interrupted process left goes."""
    try:
        return make_file(path, flags, mode)
    except FileExistsError:
        os.unlink(path)
        return make_file(path, flags, mode)


def open_or_make(path: StrPath, flags: int, mode: int = 0o600) -> int:
    """The descriptor of the file, which is empty if it was not there."""
    with suppress(FileNotFoundError):
        return os.open(path, flags | os.O_CLOEXEC)
    try:
        return make_file(path, flags, mode)
    except FileExistsError:  # another process was quicker
        return os.open(path, flags | os.O_CLOEXEC)


def make_folder(path: StrPath, mode: int = 0o777, *, exist_ok: bool = False) -> None:
    """Its name is durable when its parent is synced. FileExistsError, with `exist_ok` only for what is no
    folder."""
    if exist_ok and os.path.isdir(path):
        return
    try:
        _make_folder(path, mode)
    except FileExistsError:
        if not exist_ok or not os.path.isdir(path):
            raise


def make_folders(path: StrPath, mode: int = 0o777) -> None:
    """It, and those above it, as far as they are missing. FileExistsError if it is no folder."""
    try:
        make_folder(path, mode, exist_ok=True)
    except FileNotFoundError:
        if (above := Path(path).parent) == Path(path):
            raise
        make_folders(above)
        make_folder(path, mode, exist_ok=True)


def _make_folder(path: StrPath, mode: int) -> None:
    if os.geteuid():
        os.mkdir(path, mode)
        return
    with _parent(path) as (parent, name):
        os.mkdir(name, mode, dir_fd=parent)
        if os.fstat(parent).st_uid:
            folder = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            try:
                _give(folder, parent)
                os.fsync(folder)
            finally:
                os.close(folder)


def give_folder(path: StrPath, like: StrPath) -> None:
    """Gives a folder to the owner of the directory `like`, durably, if root asks and is not that owner. It is
    for a new node's empty disks, which lie anywhere. Only a link of root's own is followed."""
    owner = os.stat(like)
    if os.geteuid() or not owner.st_uid:
        return
    with suppress(OSError):
        follow = os.O_NOFOLLOW if os.lstat(path).st_uid else 0
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | follow)
        try:
            os.fchown(folder, owner.st_uid, owner.st_gid)
            os.fsync(folder)
        finally:
            os.close(folder)


def give_socket(path: StrPath) -> None:
    """To the directory's owner: a socket's file, which was made by binding it."""
    if os.geteuid():
        return
    with _parent(path) as (folder, name):
        owner = os.fstat(folder)
        if owner.st_uid:
            with suppress(OSError):
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=folder, follow_symlinks=False)


@contextmanager
def _parent(path: StrPath) -> Generator[tuple[int, str]]:
    """The directory that it is in, open, and its name there."""
    above, name = Path(path).parent, Path(path).name
    folder = os.open(above, _SEARCH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield folder, name
    except OSError as error:
        error.filename = os.fspath(path)  # whoever reads the error knows no other
        raise
    finally:
        os.close(folder)


def _give(fd: int, folder: int) -> None:
    owner = os.fstat(folder)
    if owner.st_uid:
        with suppress(OSError):
            os.fchown(fd, owner.st_uid, owner.st_gid)
