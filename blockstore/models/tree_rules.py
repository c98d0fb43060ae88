"""POSIX rules for namespace operations, ownership and permissions in a file tree.

Each operation takes resolved paths and returns one transaction or raises OSError. The transaction is
conditional on the state that was read; if that has changed, it has no effect and the caller resolves the
paths again. Contended counters, such as a directory's entry count, are incremented by the owner, so
concurrent creates in one directory do not conflict.

Moving a directory is conditional on every entry from the root to its destination, so a directory can never
become its own descendant.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, NoReturn

import msgspec

from blockstore.codec.messages import ABSENT, ADD, ANY, SET, KeyMutation
from blockstore.config import INLINE_BYTES_MAX
from blockstore.models.refusals import mark_refusal
from blockstore.models.tree import (
    CTIME,
    LINKS,
    MTIME,
    PARENT,
    SIZE,
    WRITES,
    XATTR_BYTES_MAX,
    Inode,
    clamp_time,
    encode_inode,
    entry_key,
    inode_key,
    orphan_key,
    reference_entry,
)
from blockstore.models.tree_acls import ACL_NAMES, find_access_acl, inherit_acls, is_granted, with_acl

READ, WRITE, SEARCH = 4, 2, 1

DEPTH_MAX: Final = 60
"""The maximum directory depth, which bounds the conditions of a transaction."""


class PosixUser(NamedTuple):
    """The user and groups for permission checks."""

    uid: int
    gid: int
    groups: frozenset[int] = frozenset()
    obeys_acls: bool = False

    def is_in(self, gid: int) -> bool:
        """Return True if `gid` is the user's primary or a supplementary group."""
        return gid == self.gid or gid in self.groups


SUPERUSER = PosixUser(0, 0)
"""The superuser, who passes all permission checks."""


class ResolvedPath(NamedTuple):
    """The result of resolving a path."""

    path: str
    chain: tuple[tuple[bytes, int], ...]  # The key and sequence of each entry along the path.
    directories: tuple[int, ...]  # Inode numbers from the root to the parent.
    directory: Inode  # The parent directory.
    name: bytes  # Empty for the root.
    entry: int  # The entry's sequence, or ABSENT.
    inode: Inode | None
    inode_key: bytes  # The key that stores the inode and the first span.
    version: int  # The sequence of `inode_key`.

    @property
    def key(self) -> bytes:
        """The key of the path's directory entry."""
        return entry_key(self.directory.ino, self.name)


class TreeTransaction(msgspec.Struct):
    """An atomic update of a tree, sent to the owner as one request. `values` holds the new values by key."""

    mutations: dict[bytes, KeyMutation] = msgspec.field(default_factory=dict[bytes, KeyMutation])
    values: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    conditions: dict[bytes, int] = msgspec.field(default_factory=dict[bytes, int])
    bounds: list[tuple[bytes, int, int, int]] = msgspec.field(
        default_factory=list[tuple[bytes, int, int, int]]
    )
    orphans: list[Inode] = msgspec.field(default_factory=list[Inode])
    """Files whose data is to be deleted afterwards."""
    open_orphan: Inode | None = None
    """An open file that loses its last name. Its data is to be deleted when it is closed."""
    retires_names: bool = False
    """Whether mounts must stop resolving a name before the call returns (invariant 23).

    That applies to directories and symbolic links, and to a file that keeps or gets another name: Linux skips
    a rename whose two names seem to be one file.
    """
    is_unconfirmed: bool = False
    """Set by the commit if another mount may still resolve such a name."""
    open_files: tuple[tuple[int, int], ...] = ()
    """The changed files that are still open, each with its writer (`trees/open_writers.py`)."""
    on_held: Callable[[Sequence[tuple[int, int]], int], None] | None = None
    """Called with the commit's sequence if the owner waits for these files to be closed."""

    def rely_on(self, spot: ResolvedPath) -> None:
        """Require that the entries along the path are unchanged."""
        self.conditions.update(spot.chain)

    def put(self, key: bytes, inode: Inode, value: bytes = b"", expected: int = ANY) -> None:
        """Add a write of the inode and an optional value to the transaction."""
        self.mutations[key] = KeyMutation(key, encode_inode(inode), expected=expected)
        if value:
            self.values[key] = value

    def take(
        self,
        key: bytes,
        source: bytes,
        numbers: tuple[tuple[int, int, int], ...] = (),
        expected: int = ANY,
        inode: Inode | None = None,
    ) -> None:
        """Copy `source` to `key` by reference, and apply `numbers` to its metadata integers."""
        existing = self.mutations.get(key)
        if existing is not None and existing.source == source == key:
            self.mutations[key] = KeyMutation(
                key, existing.meta, expected=existing.expected, source=key, numbers=existing.numbers + numbers
            )
            return
        meta = None if inode is None else encode_inode(inode)
        self.mutations[key] = KeyMutation(key, meta, expected=expected, source=source, numbers=numbers)

    def drop(self, key: bytes, expected: int = ANY) -> None:
        """Add the deletion of `key` to the transaction."""
        self.mutations[key] = KeyMutation(key, expected=expected)

    def touch(self, directory: int, now: int, entries: int = 0, links: int = 0) -> None:
        """Update a directory's times and its entry and link counts.

        Adding entries requires that no mount holds a lease on the directory.
        """
        if entries > 0:
            self.bounds.append((inode_key(directory), WRITES, 0, 0))
        numbers = ((SIZE, ADD, entries), (LINKS, ADD, links), (MTIME, SET, now), (CTIME, SET, now))
        self.take(inode_key(directory), inode_key(directory), numbers)


def refuse(code: int, path: str | None = None) -> NoReturn:
    """Raise `OSError` with this errno. A mount passes no `path`, because the kernel needs only the errno."""
    raise mark_refusal(OSError(code, os.strerror(code), path))


# --- permissions


def check_access(inode: Inode, user: PosixUser, access: int, path: str) -> None:
    """Raise EACCES unless the user is root or the mode bits, or an ACL that applies, grant `access`."""
    if user.uid == 0:
        return
    if user.obeys_acls and user.uid != inode.uid and inode.mode & 0o070 and (acl := find_access_acl(inode)):
        if not is_granted(acl, inode, user.uid, {user.gid, *user.groups}, access):
            refuse(errno.EACCES, path)
        return
    shift = 6 if user.uid == inode.uid else 3 if user.is_in(inode.gid) else 0
    if (inode.mode >> shift) & access != access:
        refuse(errno.EACCES, path)


def _check_owner(inode: Inode, user: PosixUser, path: str) -> None:
    """Raise EPERM unless the user is root or owns the inode."""
    if user.uid not in (0, inode.uid):
        refuse(errno.EPERM, path)


def may_remove(directory: Inode, inode: Inode, user: PosixUser) -> bool:
    """Return False if the directory's sticky bit keeps the user from removing this entry."""
    return not directory.mode & stat.S_ISVTX or user.uid in (0, inode.uid, directory.uid)


def _check_removal(resolved: ResolvedPath, user: PosixUser) -> Inode:
    """Check that the entry may be removed, and return its inode."""
    if resolved.inode is None:
        refuse(errno.ENOENT, resolved.path)
    if not resolved.name:
        refuse(errno.EBUSY, resolved.path)
    check_access(resolved.directory, user, WRITE | SEARCH, resolved.path)
    if not may_remove(resolved.directory, resolved.inode, user):
        refuse(errno.EPERM, resolved.path)
    return resolved.inode


def _check_new(resolved: ResolvedPath, user: PosixUser, slash: int = 0) -> None:
    """Check that the entry may be created. `slash` is the errno for a trailing slash, or 0 to allow one."""
    if slash and resolved.path.endswith("/"):
        refuse(slash, resolved.path)
    if resolved.inode is not None:
        refuse(errno.EEXIST, resolved.path)
    if resolved.name == b"..":
        refuse(errno.EEXIST, resolved.path)
    check_access(resolved.directory, user, WRITE | SEARCH, resolved.path)


# --- creation


def new_inode(
    resolved: ResolvedPath, user: PosixUser, ino: int, mode: int, now: int, umask: int = 0
) -> Inode:
    """Return a new inode, which inherits its directory's default ACL and, with setgid, its group."""
    gid = user.gid
    if resolved.directory.mode & stat.S_ISGID:
        gid = resolved.directory.gid
        if stat.S_ISDIR(mode):
            mode |= stat.S_ISGID
    inode = Inode(ino, mode, user.uid, gid, 0, 1, now, now, now, 0, ino)
    inode = inherit_acls(inode, resolved.directory.xattrs, umask)
    check_xattrs(inode.xattrs, resolved.path)
    return inode


def create(resolved: ResolvedPath, user: PosixUser, inode: Inode, value: bytes, now: int) -> TreeTransaction:
    """Return the transaction that creates a file, symlink or special file with its initial data."""
    _check_new(resolved, user, errno.EISDIR if stat.S_ISREG(inode.mode) else errno.ENOENT)
    change = TreeTransaction()
    change.rely_on(resolved)
    change.put(resolved.key, inode, value, ABSENT)
    change.touch(resolved.directory.ino, now, 1)
    return change


def with_new_content(inode: Inode, size: int, data: int, now: int) -> Inode:
    """Return a file's inode after its content was replaced atomically by that under the number `data`."""
    return inode._replace(
        size=size, mtime=now, ctime=now, writes=inode.writes + 1, data=data, has_blocks=False
    )


def make_directory(resolved: ResolvedPath, user: PosixUser, inode: Inode, now: int) -> TreeTransaction:
    """Check the rules for mkdir and return the transaction that creates the directory."""
    _check_new(resolved, user)
    if len(resolved.directories) > DEPTH_MAX:
        refuse(errno.ENAMETOOLONG, resolved.path)
    change = TreeTransaction()
    change.rely_on(resolved)
    change.put(resolved.key, reference_entry(inode), expected=ABSENT)
    change.put(inode_key(inode.ino), inode._replace(links=2, parent=resolved.directory.ino), expected=ABSENT)
    change.touch(resolved.directory.ino, now, 1, 1)
    return change


def link(source: ResolvedPath, target: ResolvedPath, user: PosixUser, now: int) -> TreeTransaction:
    """Return the transaction that adds a hard link, which moves the inode to its own `i` key."""
    inode = source.inode
    if inode is None:
        refuse(errno.ENOENT, source.path)
    _check_new(target, user, errno.ENOENT)
    if inode.is_directory:
        refuse(errno.EPERM, source.path)
    change = TreeTransaction()
    change.rely_on(source)
    change.rely_on(target)
    if source.inode_key == source.key:
        change.take(inode_key(inode.ino), source.inode_key, ((LINKS, SET, 2), (CTIME, SET, now)), ABSENT)
        change.put(source.key, reference_entry(inode), expected=source.entry)
    else:
        change.conditions[source.key] = source.entry
        change.take(source.inode_key, source.inode_key, ((LINKS, ADD, 1), (CTIME, SET, now)))
    change.put(target.key, reference_entry(inode), expected=ABSENT)
    change.touch(target.directory.ino, now, 1)
    return change


# --- removal


def unlink(resolved: ResolvedPath, user: PosixUser, now: int, *, is_open: bool = False) -> TreeTransaction:
    """Return the transaction that unlinks a file. With `is_open`, it remains an orphan until closed."""
    inode = _check_removal(resolved, user)
    if inode.is_directory:
        refuse(errno.EISDIR, resolved.path)
    change = TreeTransaction()
    change.rely_on(resolved)
    change.drop(resolved.key, resolved.entry)
    drop_link(change, resolved.key, resolved.inode_key, inode, now, is_open=is_open)
    change.touch(resolved.directory.ino, now, -1)
    return change


def drop_link(
    change: TreeTransaction, key: bytes, storage_key: bytes, inode: Inode, now: int, *, is_open: bool = False
) -> None:
    """Decrement the link count, and delete or orphan the inode if the entry at `key` was its last link."""
    change.retires_names |= inode.is_link or inode.links > 1
    if storage_key != key and inode.links > 1:
        change.bounds.append((storage_key, LINKS, 2, 1 << 40))
        change.take(storage_key, storage_key, ((LINKS, ADD, -1), (CTIME, SET, now)))
        return
    if storage_key != key:
        change.bounds.append((storage_key, LINKS, 1, 1))
    keep_as_orphan(change, storage_key, inode, now, is_open=is_open)
    if storage_key != key:
        change.drop(storage_key)


def is_read_in_parts(inode: Inode) -> bool:
    """Return True unless the file is so small that a mount gets all of its data when it opens it."""
    return inode.has_parts or inode.size > INLINE_BYTES_MAX


def keep_as_orphan(
    change: TreeTransaction, storage_key: bytes, inode: Inode, now: int, *, is_open: bool = False
) -> None:
    """Make a file that loses its last name an orphan, unless no client can need it any more."""
    change.retires_names |= is_read_in_parts(inode)  # A mount takes its hold before it confirms the change.
    if is_open or is_read_in_parts(inode):
        change.take(orphan_key(inode.ino), storage_key, ((LINKS, SET, 0), (CTIME, SET, now)))
        if is_open:
            change.open_orphan = inode
        else:
            change.orphans.append(inode)


def remove_directory(resolved: ResolvedPath, user: PosixUser, now: int) -> TreeTransaction:
    """Check the rules for rmdir and return the transaction that removes the directory."""
    inode = _check_removal(resolved, user)
    if not inode.is_directory:
        refuse(errno.ENOTDIR, resolved.path)
    if inode.size:
        refuse(errno.ENOTEMPTY, resolved.path)
    change = TreeTransaction()
    change.rely_on(resolved)
    change.drop(resolved.key, resolved.entry)
    _drop_directory(change, inode)
    change.touch(resolved.directory.ino, now, -1, -1)
    return change


def _drop_directory(change: TreeTransaction, inode: Inode) -> None:
    """Add the deletion of a directory's inode, on condition that it is still empty."""
    change.retires_names = True
    change.bounds += ((inode_key(inode.ino), SIZE, 0, 0), (inode_key(inode.ino), WRITES, 0, 0))
    change.drop(inode_key(inode.ino))


# --- renaming


def rename(
    source: ResolvedPath,
    target: ResolvedPath,
    user: PosixUser,
    now: int,
    *,
    replace: bool = True,
    is_open: bool = False,
) -> TreeTransaction | None:
    """Return the transaction for a rename, or None if both paths are links to the same file.

    `is_open` means that the replaced file is open.
    """
    inode = _check_removal(source, user)
    _check_cycle(source, target)
    existing = target.inode
    if existing is None:
        _check_new(target, user, 0 if inode.is_directory else errno.ENOTDIR)
    elif not replace:
        refuse(errno.EEXIST, target.path)
    elif existing.ino == inode.ino:
        return None
    elif existing.ino in source.directories:
        refuse(errno.ENOTEMPTY, target.path)
    else:
        _check_removal(target, user)
        if inode.is_directory and not existing.is_directory:
            refuse(errno.ENOTDIR, target.path)
        if existing.is_directory and not inode.is_directory:
            refuse(errno.EISDIR, target.path)
        if existing.is_directory and existing.size:
            refuse(errno.ENOTEMPTY, target.path)
    change = TreeTransaction()
    change.rely_on(source)
    change.rely_on(target)
    _move(change, source, inode, target, now)
    change.drop(source.key, source.entry)
    is_directory = int(inode.is_directory)
    change.touch(source.directory.ino, now, -1, -is_directory)
    if existing is None:
        change.touch(target.directory.ino, now, 1, is_directory)
    elif existing.is_directory:
        _drop_directory(change, existing)
        change.touch(target.directory.ino, now)
    else:
        drop_link(change, target.key, target.inode_key, existing, now, is_open=is_open)
        change.touch(target.directory.ino, now)
    return change


def exchange(source: ResolvedPath, target: ResolvedPath, user: PosixUser, now: int) -> TreeTransaction | None:
    """Return the transaction that swaps two entries, or None if they are links to the same file."""
    source_inode, target_inode = _check_removal(source, user), _check_removal(target, user)
    _check_cycle(source, target)
    _check_cycle(target, source)
    if source_inode.ino == target_inode.ino:
        return None
    change = TreeTransaction()
    change.rely_on(source)
    change.rely_on(target)
    _move(change, source, source_inode, target, now)
    _move(change, target, target_inode, source, now)
    link_delta = int(source_inode.is_directory) - int(target_inode.is_directory)
    change.touch(source.directory.ino, now, 0, -link_delta)
    change.touch(target.directory.ino, now, 0, link_delta)
    return change


def _check_cycle(source: ResolvedPath, target: ResolvedPath) -> None:
    """Raise EINVAL if a rename would move a directory into its own subtree."""
    if source.inode is not None and source.inode.ino in target.directories:
        refuse(errno.EINVAL, target.path)


def _move(
    change: TreeTransaction, source: ResolvedPath, inode: Inode, target: ResolvedPath, now: int
) -> None:
    """Point the target entry at the source's inode."""
    change.retires_names = True
    if source.inode_key == source.key:
        change.take(target.key, source.key, ((CTIME, SET, now),), target.entry)
        return
    change.conditions[source.key] = source.entry
    change.take(target.key, source.key, (), target.entry)
    numbers: tuple[tuple[int, int, int], ...] = ((CTIME, SET, now),)
    if inode.is_directory:
        numbers += ((PARENT, SET, target.directory.ino),)
    change.take(source.inode_key, source.inode_key, numbers)


# --- attributes


def change_attributes(
    resolved: ResolvedPath,
    user: PosixUser,
    now: int,
    *,
    mode: int | None = None,
    uid: int = -1,
    gid: int = -1,
    times: tuple[int, int] | None = None,
) -> TreeTransaction:
    """Return the transaction for chmod, chown or utimensat. `times` is (atime, mtime)."""
    if resolved.inode is None:
        refuse(errno.ENOENT, resolved.path)
    new = with_attributes(resolved.inode, user, now, resolved.path, mode=mode, uid=uid, gid=gid, times=times)
    return _with_inode(resolved, new)


def with_attributes(
    inode: Inode,
    user: PosixUser,
    now: int,
    path: str,
    *,
    mode: int | None = None,
    uid: int = -1,
    gid: int = -1,
    times: tuple[int, int] | None = None,
) -> Inode:
    """Check permissions and return the inode with the given attributes changed."""
    new = inode._replace(ctime=now)
    if mode is not None:
        _check_owner(inode, user, path)
        mode &= 0o7777
        if user.uid and not user.is_in(inode.gid):
            mode &= ~stat.S_ISGID
        new = new._replace(mode=stat.S_IFMT(inode.mode) | mode)
    if uid not in (-1, inode.uid) and user.uid:
        refuse(errno.EPERM, path)
    if gid != -1 and user.uid and (user.uid != inode.uid or not user.is_in(gid)):
        refuse(errno.EPERM, path)
    if uid != -1 or gid != -1:
        new = new._replace(uid=inode.uid if uid == -1 else uid, gid=inode.gid if gid == -1 else gid)
        if stat.S_ISREG(inode.mode) and mode is None:
            dropped = stat.S_ISUID | (stat.S_ISGID if new.mode & stat.S_IXGRP else 0)
            new = new._replace(mode=new.mode & ~dropped)
    if times is not None:
        _check_owner(inode, user, path)
        new = new._replace(atime=clamp_time(times[0]), mtime=clamp_time(times[1]))
    return new


def check_xattrs(xattrs: Mapping[str, bytes], path: str | None = None) -> None:
    """Raise OSError if a name is not valid UTF-8 or the attributes are too large."""
    try:
        n_bytes = sum(len(name.encode()) + len(value) for name, value in xattrs.items())
    except UnicodeEncodeError:
        refuse(errno.EOPNOTSUPP, path)
    if n_bytes > XATTR_BYTES_MAX:
        refuse(errno.ENOSPC, path)


def change_xattrs(
    resolved: ResolvedPath, user: PosixUser, changes: Mapping[str, bytes | None], now: int
) -> TreeTransaction:
    """Return the transaction that sets extended attributes, and removes those whose value is None."""
    if resolved.inode is None:
        refuse(errno.ENOENT, resolved.path)
    check_access(resolved.inode, user, WRITE, resolved.path)
    inode = resolved.inode
    for name, value in changes.items():
        if value is None and name not in inode.xattrs:
            refuse(errno.ENODATA, resolved.path)
        if name in ACL_NAMES:
            _check_owner(inode, user, resolved.path)
            inode = with_acl(inode, name, bytes(value or b""), resolved.path)
        elif value is None:
            inode = inode._replace(xattrs={key: old for key, old in inode.xattrs.items() if key != name})
        else:
            inode = inode._replace(xattrs={**inode.xattrs, name: bytes(value)})
    check_xattrs(inode.xattrs, resolved.path)
    return _with_inode(resolved, inode._replace(ctime=now))


def _with_inode(resolved: ResolvedPath, inode: Inode) -> TreeTransaction:
    """Return the transaction that replaces an inode and keeps its data."""
    change = TreeTransaction()
    change.rely_on(resolved)
    change.take(resolved.inode_key, resolved.inode_key, (), resolved.version, inode)
    return change
