"""The checks that keep an incomplete file from being published under another name (invariant 14).

Shells ignore errors of `close`, so `program > doc.tmp && mv doc.tmp doc` relies on the rename to fail. No
check sends a request while the mount knows of no incomplete file.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping
from contextlib import aclosing, suppress
from typing import NoReturn

from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.batch_conflicts import format_path
from blockstore.gateway.fuse.cache.tree_access import NO_VIEW, TreeAccess
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import ROOT, Inode, entry_key, inode_key

log = logging.getLogger("blockstore.fuse")


async def check_file_complete(mounted: MountState, ino: int, key: bytes) -> None:
    """Raise EIO if the file with this inode number and key has lost writes."""
    if ino in mounted.incomplete.marks:
        await _refuse_file(mounted.access, ino, key)


async def check_directory_complete(mounted: MountState, directory: int) -> None:
    """Raise EIO if a file at any depth below `directory` has lost writes, or cannot be stored."""
    access = mounted.access
    failing = {file.node.ino: file for file in mounted.files if file.reported_error and not file.is_clean}
    if not failing and not mounted.incomplete.marks:
        return
    storage_keys = {ino: file.node.storage_key for ino, file in failing.items()}
    for ino, key in (await _fetch_files_below(mounted, directory, storage_keys)).items():
        if failing[ino] in mounted.files:  # otherwise RELEASE has dealt with it meanwhile
            with suppress(OSError, BlockStoreError):
                await failing[ino].flush()
            if not failing[ino].is_clean:
                await _refuse_file(access, ino, key)
    storage_keys = {ino: _find_storage_key(mounted, ino) for ino in mounted.incomplete.marks}
    below = await _fetch_files_below(mounted, directory, storage_keys)
    for (ino, key), seen in zip(below.items(), await access.fetch(list(below.values())), strict=True):
        if mounted.incomplete.missing.get(key) == ino if seen is None else seen.inode.ino == ino:
            await check_file_complete(mounted, ino, key)
        else:  # it was removed, replaced or moved
            mounted.incomplete.forget_storage_key(ino)


async def report_missing_files(mounted: MountState, directory: int, *, is_data_only: bool) -> None:
    """Raise EIO once if the creation of a file below `directory` was lost, and end the file's mark.

    Such a file has no fsync, and the user may know only the directory that could not be renamed.
    An fdatasync covers only the directory's own entries and keeps the marks, because SQLite makes that call
    and ignores its result.
    """
    incomplete = mounted.incomplete
    storage_keys = {
        ino: key
        for key, ino in incomplete.missing.items()
        if not is_data_only or (_parent_of(key) == directory and not incomplete.marks[ino].is_reported)
    }
    if keys := await _fetch_files_below(mounted, directory, storage_keys):
        entries = await mounted.access.fetch(list(keys.values()))
        if absent := [ino for ino, seen in zip(keys, entries, strict=True) if seen is None]:
            for ino in absent:
                if is_data_only:
                    incomplete.note_reported(ino)
                else:
                    incomplete.note_name_used(keys[ino])
            raise OSError(errno.EIO, "The creation of a file below the directory was lost.")


def _parent_of(key: bytes) -> int:
    return int.from_bytes(key[1:9], "big")


def _find_storage_key(mounted: MountState, ino: int) -> bytes:
    """Return a marked file's key. Its node knows better if it was looked up after another client moved it."""
    node, mark = mounted.nodes.find_file(ino), mounted.incomplete.marks[ino]
    return mark.storage_key if node is None else node.storage_key


async def _fetch_files_below(
    mounted: MountState, directory: int, storage_keys: Mapping[int, bytes]
) -> dict[int, bytes]:
    """Return the entry keys of the files in `storage_keys` that belong below `directory`, by inode number."""
    access = mounted.access
    entries = {ino: storage_key for ino, storage_key in storage_keys.items() if storage_key.startswith(b"e")}
    parents = await _fetch_parents(access, map(_parent_of, entries.values()))
    below: dict[int, bytes] = {}
    for ino, key in entries.items():
        if _parent_of(key) != ROOT and _parent_of(key) not in parents:
            mounted.incomplete.forget_storage_key(ino)  # its directory was removed
        elif directory in _list_ancestors(key, parents):
            below[ino] = key
    linked = [ino for ino, storage_key in storage_keys.items() if storage_key == inode_key(ino)]
    inodes = await access.fetch([inode_key(ino) for ino in linked]) if linked else []
    if existing := {seen.inode.ino for seen in inodes if seen is not None}:
        below |= await _search_subtree(access, directory, existing)
    return below


async def _fetch_parents(access: TreeAccess, directories: Iterable[int]) -> dict[int, int]:
    """Return the parents of these directories and their ancestors, except for removed directories."""
    parents: dict[int, int] = {}
    level = set(directories) - {ROOT}
    while level:
        inodes = await access.fetch([inode_key(ino) for ino in level])
        fetched = {seen.inode.ino: seen.inode.parent for seen in inodes if seen is not None}
        parents |= fetched
        level = {parent for parent in fetched.values() if parent != ROOT and parent not in parents}
    return parents


def _list_ancestors(key: bytes, parents: Mapping[int, int]) -> list[int]:
    """Return the directories above an entry, innermost first. Renames can make `parents` cyclic."""
    chain = [_parent_of(key)]
    while chain[-1] in parents and len(chain) <= len(parents):
        chain.append(parents[chain[-1]])
    return chain


async def _search_subtree(access: TreeAccess, top: int, numbers: Collection[int]) -> dict[int, bytes]:
    """Return an entry key below `top` for these inodes. A hard-linked file does not record its names."""
    keys, directories = dict[int, bytes](), [top]
    while directories:
        async with aclosing(_fetch_entries(access, directories.pop())) as entries:
            async for key, inode in entries:
                if inode.is_directory:
                    directories.append(inode.ino)
                elif inode.ino in numbers:
                    keys[inode.ino] = key
    return keys


async def _fetch_entries(access: TreeAccess, directory: int) -> AsyncGenerator[tuple[bytes, Inode]]:
    start = b""
    while True:
        entries, _, start = await access.list_names(directory, NO_VIEW, start)
        for name, inode, _ in entries:
            yield entry_key(directory, name), inode
        if not start:
            return


async def _refuse_file(access: TreeAccess, ino: int, key: bytes) -> NoReturn:
    path = await _fetch_path(access, key) if key.startswith(b"e") else f"<inode {ino}>"
    log.error("incomplete_file_refused path=%r reason='writes to it were lost'", path)
    raise OSError(errno.EIO, "A file is incomplete, because writes to it were lost.")


async def _fetch_path(access: TreeAccess, key: bytes) -> str:
    await fetch_directory_names(access, [key])
    return format_path(key, access.inode_cache.directory_entries)


async def fetch_directory_names(access: TreeAccess, keys: Iterable[bytes]) -> None:
    """Cache the names of the directories above these entries, which a new server has not seen."""
    names = access.inode_cache.directory_entries
    directories = [_parent_of(key) for key in keys if key.startswith(b"e")]
    for directory, parent in (await _fetch_parents(access, directories)).items():
        async with aclosing(_fetch_entries(access, parent)) as entries:
            while directory not in names and await anext(entries, None) is not None:
                pass  # listing fills `names`
