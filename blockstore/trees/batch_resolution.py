"""Resolving the paths of many directories with one request for each level."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from itertools import groupby

from blockstore.client.timeouts import TimeLimit
from blockstore.models.tree import entry_key, inode_key
from blockstore.models.tree_rules import SEARCH, check_access, refuse
from blockstore.trees.context import TreeContext
from blockstore.trees.walking import WalkedDirectory, fetch_inodes, resolve_directory


async def resolve_directories(
    tree: TreeContext, folder: str, names: Iterable[str], timeout: TimeLimit, *, missing_ok: bool = False
) -> dict[str, WalkedDirectory]:
    """Resolve normalized paths below `folder`, whose own name is "", and all their ancestors.

    With `missing_ok`, the result omits those that do not exist.

    Raises:
        OSError: One of them is missing, is not a directory, or cannot be searched.
    """
    wanted: set[str] = set()
    for name in names:
        ancestor = name
        while ancestor and ancestor not in wanted:
            wanted.add(ancestor)
            ancestor = ancestor.rpartition("/")[0]
    resolved = {"": await resolve_directory(tree, folder, timeout)}
    for _, level in groupby(sorted(wanted, key=_count_slashes), _count_slashes):
        parents = {name: parent for name in level if (parent := resolved.get(name.rpartition("/")[0]))}
        keys = {
            name: entry_key(parent.inode.ino, os.fsencode(name.rpartition("/")[2]))
            for name, parent in parents.items()
        }
        entries, _ = await fetch_inodes(tree, list(keys.values()), timeout)
        for name, key in keys.items():
            path = f"{folder.rstrip('/')}/{name}"
            sequence, reference = entries.get(key, (0, None))
            if reference is not None and reference.is_directory:
                resolved[name] = WalkedDirectory(path, reference, 0, (*parents[name].chain, (key, sequence)))
            elif reference is not None or not missing_ok:  # It is a symbolic link, or this reports the error.
                resolved[name] = await resolve_directory(tree, path, timeout)
    storage_keys = [
        inode_key(directory.inode.ino) for directory in resolved.values() if not directory.version
    ]
    inodes, _ = await fetch_inodes(tree, storage_keys, timeout)
    for name, directory in resolved.items():
        if not directory.version:
            if (stored := inodes.get(inode_key(directory.inode.ino))) is None:
                refuse(errno.ENOENT, directory.path)
            resolved[name] = directory._replace(version=stored[0], inode=stored[1])
        check_access(resolved[name].inode, tree.who, SEARCH, directory.path)
    return resolved


def _count_slashes(name: str) -> int:
    return name.count("/")
