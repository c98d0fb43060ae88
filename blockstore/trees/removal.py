"""Recursive directory removal, with hundreds of entries per request.

Entries are removed bottom-up and every commit leaves the tree consistent, so an interrupted removal can be
repeated. Entries that other clients create concurrently are removed in further passes. After `PASSES_MAX`
passes, the removal fails with `ENOTEMPTY`. A directory that is moved out of the removed path meanwhile keeps
its remaining entries, and a directory that takes that path is left alone.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import batched

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import Entry, ListKeys
from blockstore.models.tree import Inode, decode_inode, directory_prefix
from blockstore.models.tree_rules import (
    READ,
    SEARCH,
    WRITE,
    ResolvedPath,
    TreeTransaction,
    check_access,
    is_read_in_parts,
    keep_as_orphan,
    may_remove,
    refuse,
)
from blockstore.trees.context import TreeContext, finish_change, resolve_existing, walk_path
from blockstore.trees.metadata import path_exists
from blockstore.trees.namespace import remove_directory, unlink
from blockstore.trees.orphans import add_first_holds
from blockstore.trees.storage import commit, run_unless_conflict, wait_for_mounts

ENTRIES_PER_REQUEST = 500
ORPHANS_PER_REQUEST = 240
"""Each needs two more keys in the commit."""
PASSES_MAX = 10

OnRemoved = Callable[[int], None]
"""A progress callback that receives a count of removed entries."""


async def remove_path(tree: TreeContext, path: str, timeout: TimeLimit) -> None:
    """Remove a file, a symbolic link, or a directory with its contents."""
    _, inode = await resolve_existing(tree, path, timeout, follow=False)
    if inode.is_directory:
        await remove_tree(tree, path, lambda n_removed: None, timeout)
    else:
        await unlink(tree, path, timeout)


async def remove_tree(tree: TreeContext, path: str, on_removed: OnRemoved, timeout: TimeLimit) -> None:
    """Remove a directory and its contents. The timeout applies to each request."""
    spot = await _resolve_directory(tree, path, timeout)
    try:
        await _remove_tree(replace(tree, waits_for_mounts=False), path, spot, on_removed, timeout)
    except FileNotFoundError as error:
        if not await path_exists(tree, path, timeout):
            raise
        reason = "another directory took this name during the removal, and was left alone"
        raise OSError(errno.ESTALE, reason, path) from error
    await wait_for_mounts(tree.session)


async def _resolve_directory(
    tree: TreeContext, path: str, timeout: TimeLimit, parent: int = 0
) -> ResolvedPath:
    spot = (await walk_path(tree, path, timeout, follow=False)).spot
    if spot.inode is None or parent not in (0, spot.directory.ino):
        refuse(errno.ENOENT, path)
    if not spot.inode.is_directory:
        refuse(errno.ENOTDIR, path)
    return spot


async def _remove_tree(
    tree: TreeContext, path: str, spot: ResolvedPath, on_removed: OnRemoved, timeout: TimeLimit
) -> None:
    assert spot.inode is not None
    await _empty(tree, path, spot, on_removed, timeout)
    if not spot.name:
        return  # The root is never removed.
    for _ in range(PASSES_MAX):
        try:
            await remove_directory(tree, path, timeout, ino=spot.inode.ino)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            await _empty(tree, path, spot, on_removed, timeout)
            continue
        on_removed(1)
        return
    refuse(errno.ENOTEMPTY, path)


async def _empty(
    tree: TreeContext, path: str, folder: ResolvedPath, on_removed: OnRemoved, timeout: TimeLimit
) -> None:
    """Recursively remove the contents of a directory, deleting plain files in batches."""
    assert folder.inode is not None
    check_access(folder.inode, tree.who, READ if folder.inode.size else 0, path)
    prefix, start = directory_prefix(folder.inode.ino), b""
    while True:
        op = ListKeys(prefix=prefix, start=start, limit=ENTRIES_PER_REQUEST)
        page = await tree.session.fetch_page(op, timeout)
        plain: list[tuple[Entry, Inode]] = []
        for entry in page.entries:
            name = os.fsdecode(entry.key[len(prefix) :])
            child_path = f"{path.rstrip('/')}/{name}"
            inode = decode_inode(entry.meta, child_path)
            if inode.is_directory:
                async with _ignore_vanished(tree, folder, timeout):
                    child = await _resolve_directory(tree, child_path, timeout, folder.inode.ino)
                    await _remove_tree(tree, child_path, child, on_removed, timeout)
            elif (
                not may_remove(folder.inode, inode, tree.who)  # The single removal reports it.
                or inode.is_elsewhere
                or inode.has_parts
                or tree.names.open.get(inode.ino)
            ):
                await _remove_entry(tree, folder, child_path, on_removed, timeout)
            else:
                plain.append((entry, inode))
        is_light = sum(is_read_in_parts(inode) for _, inode in plain) <= ORPHANS_PER_REQUEST
        for files in batched(plain, ENTRIES_PER_REQUEST if is_light else ORPHANS_PER_REQUEST, strict=False):
            if await run_unless_conflict(_remove_plain(tree, folder, files, timeout)):
                on_removed(len(files))
                continue
            for entry, _ in files:  # Another client changed one of the entries.
                child_path = f"{path.rstrip('/')}/{os.fsdecode(entry.key[len(prefix) :])}"
                await _remove_entry(tree, folder, child_path, on_removed, timeout)
        if not page.more:
            return
        start = page.next


@asynccontextmanager
async def _ignore_vanished(
    tree: TreeContext, folder: ResolvedPath, timeout: TimeLimit
) -> AsyncGenerator[None]:
    """Ignore that another client has removed an entry, but raise ENOENT if `folder` has lost its name."""
    try:
        yield
    except FileNotFoundError:
        _, current = await resolve_existing(tree, folder.path, timeout, follow=False)
        if folder.inode is None or current.ino != folder.inode.ino:
            refuse(errno.ENOENT, folder.path)


async def _remove_entry(
    tree: TreeContext, folder: ResolvedPath, path: str, on_removed: OnRemoved, timeout: TimeLimit
) -> None:
    """Unlink one entry and report it, unless it is already gone."""
    assert folder.inode is not None
    async with _ignore_vanished(tree, folder, timeout):
        await unlink(tree, path, timeout, parent=folder.inode.ino)
        on_removed(1)


async def _remove_plain(
    tree: TreeContext, folder: ResolvedPath, files: Sequence[tuple[Entry, Inode]], timeout: TimeLimit
) -> None:
    """Remove small files with a single link in one commit. Raise the errors of `commit` after a conflict."""
    assert folder.inode is not None
    check_access(folder.inode, tree.who, WRITE | SEARCH, folder.path)
    change = TreeTransaction(bounds=tree.names.guards())
    change.rely_on(folder)  # A directory that has been renamed keeps its remaining files.
    if folder.name:
        change.conditions[folder.key] = folder.entry
    now = time.time_ns()
    for entry, inode in files:
        change.drop(entry.key, entry.sequence)
        keep_as_orphan(change, entry.key, inode, now)
    change.touch(folder.inode.ino, now, -len(files))
    add_first_holds(tree.session, tree.names, change)
    await finish_change(tree, change, await commit(tree.session, change, timeout), timeout)
