"""Resolving the paths of many directories with two requests for each level."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import groupby

from blockstore.client.timeouts import TimeLimit
from blockstore.models.tree import entry_key, inode_key
from blockstore.models.tree_rules import SEARCH, check_access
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
    resolved = {"": await _resolve_separately(tree, folder, timeout)}
    for _, level in groupby(sorted(wanted, key=_count_slashes), _count_slashes):
        parents = {name: parent for name in level if (parent := resolved.get(name.rpartition("/")[0]))}
        keys = {
            name: entry_key(parent.inode.ino, os.fsencode(name.rpartition("/")[2]))
            for name, parent in parents.items()
        }
        entries, _ = await fetch_inodes(tree, list(keys.values()), timeout)
        storage_keys = {
            key: inode_key(inode.ino) for key, (_, inode) in entries.items() if inode.is_directory
        }
        inodes, _ = await fetch_inodes(tree, list(storage_keys.values()), timeout)
        for name, key in keys.items():
            path = f"{folder.rstrip('/')}/{name}"
            if key in storage_keys and storage_keys[key] in inodes:
                version, inode = inodes[storage_keys[key]]
                check_access(inode, tree.who, SEARCH, path)
                chain = (*parents[name].chain, (key, entries[key][0]))
                resolved[name] = WalkedDirectory(path, inode, version, chain)
            elif key in entries or not missing_ok:  # It is a symbolic link, or this reports the error.
                resolved[name] = await _resolve_separately(tree, path, timeout)
    return resolved


def _count_slashes(name: str) -> int:
    return name.count("/")


async def _resolve_separately(tree: TreeContext, path: str, timeout: TimeLimit) -> WalkedDirectory:
    directory = await resolve_directory(tree, path, timeout)
    check_access(directory.inode, tree.who, SEARCH, path)
    return directory
