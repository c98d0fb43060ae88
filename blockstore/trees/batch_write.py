"""Creating hundreds of files, links and directories per commit, in any number of directories."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT
from blockstore.config import BATCH_BYTES_MAX, INLINE_BYTES_MAX
from blockstore.ids import MiB
from blockstore.models import tree_rules as rules
from blockstore.models.tree import NAME_BYTES_MAX, PATH_BYTES_MAX, Inode, entry_key
from blockstore.models.tree_batch import KEYS_MAX, TreeBatch
from blockstore.models.tree_rules import (
    DEPTH_MAX,
    SEARCH,
    WRITE,
    PosixUser,
    ResolvedPath,
    TreeTransaction,
    check_access,
    refuse,
)
from blockstore.trees.atomic_write import NewTreeEntry, with_origin
from blockstore.trees.context import TreeContext, allocate_number, apply_change, resolve_existing
from blockstore.trees.storage import BATCH_RESERVE_BYTES

LARGE_BYTES_MAX = 8 * MiB
"""The limit for the values of one commit that are written to chunks."""
ENTRY_BYTES = 150
"""An upper bound for an entry's key and inode, without its name and extended attributes."""
PARENTS_MAX = 50
"""The limit for the existing directories on the paths of one commit. Each needs up to two conditions."""


def new_entry(name: str, mode: int, data: bytes = b"") -> NewTreeEntry:
    """Return an entry that gets its owner, times and ACLs as if it were created by itself."""
    return NewTreeEntry(name, mode, 0, 0, 0, 0, {}, 0, data, inherits=True)


class EntryGroup:
    """New entries that fit in one commit, by their relative paths. A directory precedes its entries."""

    def __init__(self) -> None:
        self.entries: dict[str, NewTreeEntry] = {}
        self._parents: set[str] = set()
        self._n_keys = self._n_inline_bytes = self._n_large_bytes = 0

    def try_add(self, new: NewTreeEntry) -> bool:
        """Add an entry or replace the one of its name. Return False if the group has no room for it."""
        is_directory, is_large = stat.S_ISDIR(new.mode), len(new.data) > INLINE_BYTES_MAX
        parent, _, name = new.name.rpartition("/")
        n_inline = ENTRY_BYTES * (1 + is_directory) + 4 * len(name)  # A character has up to 4 bytes.
        n_inline += sum(4 * len(key) + len(value) + 10 for key, value in new.xattrs.items())
        n_inline, n_large = (n_inline, len(new.data)) if is_large else (n_inline + len(new.data), 0)
        if self.entries and (
            self._n_keys + len(self._parents) >= KEYS_MAX
            or len(self._parents) >= PARENTS_MAX
            or self._n_inline_bytes + n_inline > BATCH_BYTES_MAX - BATCH_RESERVE_BYTES
            or self._n_large_bytes + n_large > LARGE_BYTES_MAX
        ):
            return False
        self._n_keys += 0 if new.name in self.entries else 1 + is_directory
        self._n_inline_bytes += n_inline
        self._n_large_bytes += n_large
        self.entries[new.name] = new
        while parent not in self.entries and parent not in self._parents:
            self._parents.add(parent)
            parent = parent.rpartition("/")[0]
        return True


def split_entries(entries: Iterable[NewTreeEntry]) -> Iterator[list[NewTreeEntry]]:
    """Split entries with distinct names into groups that each fit in one commit."""
    group = EntryGroup()
    for new in entries:
        if not group.try_add(new):
            yield list(group.entries.values())
            group = EntryGroup()
            group.try_add(new)
    if group.entries:
        yield list(group.entries.values())


async def create_entries(
    tree: TreeContext, folder: str, entries: Sequence[NewTreeEntry], timeout: TimeLimit
) -> None:
    """Create the entries of an `EntryGroup` below `folder` atomically.

    A new directory has the times that its entry gives, although the same commit fills it.

    Raises:
        OSError: One of the entries exists or is refused. Nothing was created.
    """
    numbers = [await allocate_number(tree, timeout) for _ in entries]
    await apply_change(tree, partial(_plan_creation, tree, folder, entries, numbers, timeout), timeout)


async def _plan_creation(
    tree: TreeContext, folder: str, entries: Sequence[NewTreeEntry], numbers: list[int], timeout: TimeLimit
) -> TreeTransaction:
    now, top = time.time_ns(), folder.rstrip("/")
    batch = TreeBatch(now)
    parents: dict[str, tuple[Inode, int]] = {}  # With their depths. That of the root is 1.
    existing_parents: set[str] = set()
    to_check: dict[bytes, str] = {}
    for new, number in zip(entries, numbers, strict=True):
        parent_name, _, text = new.name.rpartition("/")
        if parent_name not in parents:
            parent_path = f"{top}/{parent_name}" if parent_name else folder
            parents[parent_name] = await _resolve_parent(tree, parent_path, batch, timeout)
            existing_parents.add(parent_name)
        (parent, depth), name, path = parents[parent_name], os.fsencode(text), f"{top}/{new.name}"
        is_too_deep = stat.S_ISDIR(new.mode) and depth > DEPTH_MAX
        if is_too_deep or len(name) > NAME_BYTES_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX:
            refuse(errno.ENAMETOOLONG, path)
        if name in (b"", b".", b"..") or b"\0" in name:
            refuse(errno.EINVAL, path)
        inode = _build_inode(new, number, parent, tree.who, path, now)
        batch.create(parent.ino, name, inode, new.data)
        if inode.is_directory:
            parents[new.name] = inode, depth + 1
        if parent_name in existing_parents:
            to_check[entry_key(parent.ino, name)] = path
    results = await tree.session.look_up_many(list(to_check), [(0, 0)] * len(to_check), 0, timeout, 250)
    for path, result in zip(to_check.values(), results, strict=True):
        if result is not None:
            refuse(errno.EEXIST, path)
    return batch.finish()


async def _resolve_parent(
    tree: TreeContext, path: str, batch: TreeBatch, timeout: TimeLimit
) -> tuple[Inode, int]:
    """Return an existing directory and its depth, and make the batch conditional on its path."""
    arrival, directory = await resolve_existing(tree, path, timeout)
    if not directory.is_directory:
        refuse(errno.ENOTDIR, path)
    check_access(directory, tree.who, WRITE | SEARCH, path)
    spot = arrival.spot
    batch.require(spot.chain)
    if spot.name:
        batch.require([(spot.key, spot.entry)])
    return directory, len(spot.directories) + 1 if spot.name else 1


def _build_inode(
    new: NewTreeEntry, number: int, parent: Inode, user: PosixUser, path: str, now: int
) -> Inode:
    if not new.inherits and not stat.S_ISDIR(new.mode):
        inode = Inode(
            number, new.mode, new.uid, new.gid, len(new.data), 1, new.mtime, now, new.atime, 0, number,
            new.device, new.xattrs,
        )  # fmt: skip
        return with_origin(inode, new)
    spot = ResolvedPath(path, (), (), parent, b"", ABSENT, None, b"", ABSENT)
    inode = rules.new_inode(spot, user, number, new.mode, now)._replace(size=len(new.data))
    if new.inherits:
        return inode
    return rules.with_attributes(
        inode, user, now, path, mode=new.mode, uid=new.uid, gid=new.gid, times=(new.atime, new.mtime)
    )._replace(xattrs=new.xattrs)
