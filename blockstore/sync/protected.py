"""Local paths that a copy must not write to or delete: stores that are in use, and files the caller needs.

A store is recognised by its files and by its lock being held, so it does not matter which process has it open
or by which path. Paths given to `protecting` are compared by device and inode.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import warnings
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from blockstore.errors import InvalidRequest
from blockstore.portability import is_system_name
from blockstore.runtime.disk.directory_lock import LOCK_NAME
from blockstore.runtime.machine.lazy_module import lazy_module

if TYPE_CHECKING:
    from blockstore.sync import walker
else:
    walker = lazy_module("blockstore.sync.walker")

STORE_IN_USE = "the directory of a store that is in use"
CREDENTIALS_IN_USE = "the credentials file that is in use"

_credential_files: frozenset[str] = frozenset()
_reasons: ContextVar[Mapping[tuple[int, int], str]] = ContextVar("protected", default=MappingProxyType({}))


class StoreNotCopied(PermissionError):
    """An upload skipped a store that is in use: a copy of its changing files would be inconsistent."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.EPERM, STORE_IN_USE, path)


def protect_credentials(path: str) -> None:
    """Protect a credentials file that this process has loaded, until the process ends."""
    global _credential_files
    _credential_files |= {os.path.abspath(path), os.path.realpath(path)}


@contextmanager
def protecting(paths: Mapping[str, str]) -> Generator[None]:
    """Protect more paths in this context. The values describe them in messages."""
    reasons = dict(_reasons.get())
    for path, reason in paths.items():
        for follow in (False, True):
            with suppress(OSError, ValueError):
                status = os.stat(path, follow_symlinks=follow)
                reasons[status.st_dev, status.st_ino] = reason
    token = _reasons.set(reasons)
    try:
        yield
    finally:
        _reasons.reset(token)


def why_protected(path: str | Path) -> str:
    """Describe the protected file or directory at `path`, or return "". Its parents are not examined."""
    try:
        status = os.lstat(path)
    except OSError, ValueError:
        return ""
    if reason := _reasons.get().get((status.st_dev, status.st_ino)):
        return reason
    for credentials in _credential_files:
        with suppress(OSError):
            if os.path.samestat(status, os.lstat(credentials)):
                return CREDENTIALS_IN_USE
    return STORE_IN_USE if stat.S_ISDIR(status.st_mode) and _is_store_in_use(os.fspath(path)) else ""


def why_enclosed(path: str | Path) -> str:
    """Like `why_protected`, but resolve symbolic links and examine every parent too."""
    resolved = Path(os.path.realpath(path))
    return next(filter(None, map(why_protected, (resolved, *resolved.parents))), "")


def check_target(path: str | Path) -> None:
    """Raise InvalidRequest if writing to `path` would change something protected."""
    if reason := why_enclosed(path):
        raise InvalidRequest(f"Writing to {path} would change {reason}. Choose another target.")


def check_source(directory: str | Path) -> None:
    """Raise InvalidRequest if the directory belongs to a store that is in use."""
    if why_enclosed(directory) == STORE_IN_USE:
        raise InvalidRequest(
            f"{directory} is part of {STORE_IN_USE}, so a copy would be inconsistent. Use `blockstore "
            "backup` instead."
        )


def find_protected(directory: str) -> dict[str, str]:
    """Return the topmost protected paths below `directory`, with their descriptions."""
    protected: dict[str, str] = {}

    def visit(entry: os.DirEntry[str], name: str) -> bool:
        if reason := why_protected(entry.path):
            protected[entry.path] = reason
            return False
        with suppress(OSError):
            return entry.is_dir(follow_symlinks=False)
        return False

    walker.walk([(directory, "")], visit, on_error=lambda path, name, error: None)
    return protected


def warn_spared(spared: Mapping[str, str]) -> None:
    """Warn that the protected paths returned by `find_protected` are not deleted."""
    for path, reason in spared.items():
        warnings.warn(f"{path} was not deleted because it is {reason}.", stacklevel=3)


def _is_store_in_use(directory: str) -> bool:
    """Return True if the directory holds the locked control data or disk of a store."""
    if os.path.lexists(f"{directory}/node.json") and _is_locked(f"{directory}/control"):
        return True
    if _is_disk_in_use(directory):
        return True
    if os.path.lexists(f"{directory}/control-members") and _is_locked(directory):
        return True
    if _is_disk_in_use(f"{directory}/disk"):  # an embedded store's further directories hold only this
        with suppress(OSError):
            return all(name == "disk" or is_system_name(name) for name in os.listdir(directory))
    return False


def _is_disk_in_use(directory: str) -> bool:
    """Return True if the directory has a superblock and is locked."""
    return os.path.lexists(f"{directory}/superblock") and _is_locked(directory)


def _is_locked(directory: str) -> bool:
    """Return True if a process holds the directory's lock, or if that cannot be determined."""
    try:
        descriptor = os.open(f"{directory}/{LOCK_NAME}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    except OSError:
        return True
    finally:
        os.close(descriptor)
    return False
