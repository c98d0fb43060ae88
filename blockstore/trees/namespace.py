"""Creating, removing, renaming and linking directory entries in a file tree."""

from __future__ import annotations

import errno
import os
import stat
import time

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, KeyMutation
from blockstore.errors import PreconditionFailed
from blockstore.models import tree_rules as rules
from blockstore.models.tree import (
    ENFORCES_ACLS,
    HAS_WATERMARK,
    ROOT,
    TREE_KEY,
    TREE_NUMBERS,
    VERSION_WITH_BLOCKS,
    AnyPath,
    Inode,
    inode_key,
    path_text,
)
from blockstore.models.tree_rules import ResolvedPath, TreeTransaction, refuse
from blockstore.trees.context import (
    TreeContext,
    allocate_number,
    apply_change,
    resolve_existing,
    resolve_path,
)
from blockstore.trees.metadata import format_etag
from blockstore.trees.storage import commit

DIRECTORY_MODE = 0o755


async def make_directory(
    tree: TreeContext,
    path: AnyPath,
    mode: int,
    timeout: TimeLimit,
    *,
    parents: bool = False,
    exist_ok: bool = False,
) -> None:
    """Create a directory and, with `parents`, its missing ancestors."""
    path = path_text(path)
    number = await allocate_number(tree, timeout)

    async def judge() -> TreeTransaction:
        spot, now = await resolve_path(tree, path, timeout, follow=False), time.time_ns()
        inode = rules.new_inode(spot, tree.who, number, stat.S_IFDIR | (mode & 0o7777), now)
        return rules.make_directory(spot, tree.who, inode, now)

    try:
        await apply_change(tree, judge, timeout)
    except FileNotFoundError:
        parent = os.path.dirname(path.rstrip("/"))
        if not parents or parent in ("", "/", path):
            raise
        await make_directory(tree, parent, DIRECTORY_MODE, timeout, parents=True, exist_ok=True)
        await make_directory(tree, path, mode, timeout, exist_ok=exist_ok)
    except FileExistsError, NotADirectoryError:  # The latter also stands for a link before a final slash.
        if not exist_ok or not (await resolve_existing(tree, path, timeout))[1].is_directory:
            raise


async def remove_directory(tree: TreeContext, path: AnyPath, timeout: TimeLimit, *, ino: int = 0) -> None:
    """Remove an empty directory. With `ino`, any other directory counts as missing."""

    async def judge() -> TreeTransaction:
        spot = await resolve_path(tree, path, timeout, follow=False)
        if ino and spot.inode is not None and spot.inode.ino != ino:
            refuse(errno.ENOENT, spot.path)
        return rules.remove_directory(spot, tree.who, time.time_ns())

    await apply_change(tree, judge, timeout)


async def unlink(
    tree: TreeContext, path: AnyPath, timeout: TimeLimit, *, if_etag: str | None = None, parent: int = 0
) -> None:
    """Remove a name. The data of a file that this client has open is kept until it is closed.

    With `parent`, the name counts as missing unless it is in the directory with that inode number.
    """

    async def judge() -> TreeTransaction:
        spot = await resolve_path(tree, path, timeout, follow=False)
        if parent not in (0, spot.directory.ino):
            refuse(errno.ENOENT, spot.path)
        is_conditional = if_etag is not None
        if is_conditional and spot.inode is not None and format_etag(spot.inode.ino, spot.version) != if_etag:
            raise PreconditionFailed(
                f"{path_text(path)!r} no longer has the expected etag, so it was not removed."
            )
        change = rules.unlink(spot, tree.who, time.time_ns(), is_open=_is_open(tree, spot))
        if is_conditional:
            change.conditions[spot.inode_key] = spot.version  # A hard-linked file's inode has its own key.
        return change

    await apply_change(tree, judge, timeout)


async def rename(
    tree: TreeContext, source: AnyPath, target: AnyPath, timeout: TimeLimit, *, replace: bool
) -> None:
    """Rename a file or directory atomically."""

    async def judge() -> TreeTransaction | None:
        source_spot = await resolve_path(tree, source, timeout, follow=False)
        target_spot = await resolve_path(tree, target, timeout, follow=False)
        _track_rename(tree, source_spot, target_spot)
        now, is_open = time.time_ns(), _is_open(tree, target_spot)
        return rules.rename(source_spot, target_spot, tree.who, now, replace=replace, is_open=is_open)

    await apply_change(tree, judge, timeout)


async def exchange(tree: TreeContext, source: AnyPath, target: AnyPath, timeout: TimeLimit) -> None:
    """Swap two existing paths atomically."""

    async def judge() -> TreeTransaction | None:
        source_spot = await resolve_path(tree, source, timeout, follow=False)
        target_spot = await resolve_path(tree, target, timeout, follow=False)
        _track_rename(tree, source_spot, target_spot)
        _track_rename(tree, target_spot, source_spot)
        return rules.exchange(source_spot, target_spot, tree.who, time.time_ns())

    await apply_change(tree, judge, timeout)


def _track_rename(tree: TreeContext, source: ResolvedPath, target: ResolvedPath) -> None:
    """Record the file's new key so that this client's open handles can find it."""
    if source.inode is not None and tree.names.open.get(source.inode.ino):
        tree.names.moved[source.inode.ino] = target.key


def _is_open(tree: TreeContext, spot: ResolvedPath) -> bool:
    """Return True if this client has the file open."""
    return spot.inode is not None and spot.inode.ino in tree.names.open


async def make_symlink(tree: TreeContext, target: str, path: AnyPath, timeout: TimeLimit) -> None:
    """Create a symbolic link at `path` that points to `target`."""
    path = path_text(path)
    value = os.fsencode(target)
    if not value:
        refuse(errno.ENOENT, path)
    if len(value) >= 4_096:
        refuse(errno.ENAMETOOLONG, path)
    number = await allocate_number(tree, timeout)

    async def judge() -> TreeTransaction:
        spot, now = await resolve_path(tree, path, timeout, follow=False), time.time_ns()
        inode = rules.new_inode(spot, tree.who, number, stat.S_IFLNK | 0o777, now)
        return rules.create(spot, tree.who, inode._replace(size=len(value)), value, now)

    await apply_change(tree, judge, timeout)


async def make_hard_link(tree: TreeContext, source: AnyPath, path: AnyPath, timeout: TimeLimit) -> None:
    """Create a hard link at `path` to the file `source`."""

    async def judge() -> TreeTransaction:
        source_spot = (await resolve_existing(tree, source, timeout, follow=False))[0].spot
        return rules.link(
            source_spot, await resolve_path(tree, path, timeout, follow=False), tree.who, time.time_ns()
        )

    await apply_change(tree, judge, timeout)


async def make_root(session: VolumeSession, timeout: TimeLimit) -> bool:
    """Create the root directory, which completes a new tree. Return False if it already exists."""
    change, now = TreeTransaction(), time.time_ns()
    change.mutations[TREE_KEY] = KeyMutation(
        TREE_KEY, TREE_NUMBERS.pack(VERSION_WITH_BLOCKS, HAS_WATERMARK), expected=ABSENT
    )
    change.put(inode_key(ROOT), new_root_inode(now), expected=ABSENT)
    try:
        await commit(session, change, timeout)
    except PreconditionFailed:
        return False
    return True


def new_root_inode(now: int) -> Inode:
    """Return the root directory inode for a new tree."""
    mode = stat.S_IFDIR | DIRECTORY_MODE
    return Inode(
        ROOT, mode, links=2, mtime=now, ctime=now, atime=now, data=ENFORCES_ACLS, parent=ROOT, has_blocks=True
    )
