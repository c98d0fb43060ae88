"""Permissions for a local file that a download creates or replaces, which must never widen access."""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from blockstore.models.tree_acls import ACCESS_ACL, ACL_NAMES
from blockstore.portability import get_xattr, list_xattrs, read_macos_acl, remove_xattr, set_xattr


def stat_regular_file(name: str, folder_fd: int) -> os.stat_result | None:
    """Return the status of a regular file, or None if the name is missing or anything else."""
    try:
        status = os.stat(name, dir_fd=folder_fd, follow_symlinks=False)
    except FileNotFoundError:
        return None
    return status if stat.S_ISREG(status.st_mode) else None


def inherit_permissions(descriptor: int, path: Path, replaced: os.stat_result) -> None:
    """Give a new private file the owner, mode and ACL of the file at `path`, as far as that is permitted.

    The set-user-ID and set-group-ID bits are dropped, because the content changes. If the group cannot be
    kept, the new group gets no access.
    """
    for uid, gid in ((-1, replaced.st_gid), (replaced.st_uid, -1)):
        with suppress(OSError):
            os.fchown(descriptor, uid, gid)
    mode = replaced.st_mode & 0o777
    if os.fstat(descriptor).st_gid != replaced.st_gid:
        mode &= ~stat.S_IRWXG
    else:
        with suppress(OSError):  # The directory's default ACL may name other users.
            remove_xattr(descriptor, ACCESS_ACL)
        with suppress(OSError):  # Most files have no ACL.
            set_xattr(descriptor, ACCESS_ACL, get_xattr(str(path), ACCESS_ACL))
    with suppress(OSError):  # Some file systems, such as FAT, have no modes.
        os.fchmod(descriptor, mode)


def check_replaceable(path: str) -> None:
    """Raise `OSError` if a file has entries in its macOS ACL that its replacement would not inherit."""
    if not (entries := read_macos_acl(path)):
        return
    # An entry stays marked as inherited after the file has moved, or its directory's ACL has changed.
    parent = read_macos_acl(os.path.realpath(os.path.dirname(path)))
    inherited = (_strip_flags(entry) for entry in parent if ",file_inherit" in entry)
    # Each search consumes the iterator, so the order must match too: the first applicable entry wins.
    if any(",inherited" not in entry or _strip_flags(entry) not in inherited for entry in entries):
        raise OSError(
            errno.ENOTSUP, "the local file would lose its macOS ACL, which `chmod -N` removes", path
        )


def _strip_flags(entry: str) -> str:
    return re.sub(r"(:allow|:deny),[^:]*", r"\1", entry)


def lacks_acl_support(file: int | str) -> bool:
    """Return True if a local file cannot have POSIX ACLs. That includes every symbolic link."""
    try:
        get_xattr(file, ACCESS_ACL)
    except OSError as error:
        return error.errno in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
    return False


def has_custom_macos_acl(path: str) -> bool:
    """Return True for more than the entry with which macOS protects standard folders, such as Documents."""
    return any(not entry.endswith(":everyone:12:deny:delete") for entry in read_macos_acl(path))


def open_private(path: str, flags: int) -> int:
    """Open a file. A new one is accessible only to its owner, whatever its directory's default ACL."""
    return os.open(path, flags, 0o600)


def read_stale_acls(target: str | int, xattrs: Mapping[str, bytes]) -> list[str]:
    """Return the names of a local file's ACLs that are absent from, or different in, its source's xattrs."""
    try:
        names = list_xattrs(target)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENOSYS):
            raise
        return []
    return [name for name in ACL_NAMES if name in names and get_xattr(target, name) != xattrs.get(name)]


def remove_stale_acls(target: str | int, xattrs: Mapping[str, bytes]) -> None:
    """Remove the ACLs that a copy has inherited or its source has revoked. The caller then sets the mode."""
    for name in read_stale_acls(target, xattrs):
        if name == ACCESS_ACL:  # Without the ACL, the mode would admit users that it denies.
            os.chmod(target, stat.S_IMODE(os.stat(target).st_mode) & ~0o077)
        remove_xattr(target, name)
