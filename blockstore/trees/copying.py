"""Copying a file or directory within a tree by reference, with hundreds of files per request.

The copy is built under a hidden name next to the target, and appears with a final rename. Each file is copied
from one version: its commit is conditional on that version, and is repeated if the file has changed.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, KeyMutation, ListKeys
from blockstore.errors import BlockStoreError, FileChanged
from blockstore.models.tree import (
    Inode,
    decode_inode,
    directory_prefix,
    encode_inode,
    entry_key,
    inode_key,
    span_prefix,
)
from blockstore.models.tree_acls import ACL_NAMES
from blockstore.models.tree_rules import (
    READ,
    SEARCH,
    SUPERUSER,
    WRITE,
    PosixUser,
    TreeTransaction,
    check_access,
    make_directory,
    refuse,
)
from blockstore.trees.context import TreeContext, allocate_number, apply_change, resolve_path
from blockstore.trees.dir_leases import commit_with_recall, reveal_deferred_files
from blockstore.trees.metadata import set_attributes
from blockstore.trees.namespace import make_hard_link, rename
from blockstore.trees.removal import remove_path
from blockstore.trees.storage import copy_parts, drop_spans, is_stored_at, run_unless_conflict

ENTRIES_PER_REQUEST = 200
ATTEMPTS_MAX = 3
HIDDEN_PREFIX = ".copying-"
CLEANUP_SECONDS = 60.0


class SourceFile(NamedTuple):
    path: str
    name: bytes  # of the copy
    inode: Inode
    storage_key: bytes
    sequence: int


def inode_for_user(inode: Inode, user: PosixUser) -> Inode:
    """Return the inode of a copy that `user` makes. Only root preserves what others own, as with `cp -a`."""
    if not user.uid:
        return inode
    gid = inode.gid if user.is_in(inode.gid) else user.gid
    is_preserved = inode.is_directory or (inode.uid, inode.gid) == (user.uid, gid)
    xattrs = {
        name: value for name, value in inode.xattrs.items() if name.startswith("user.") or name in ACL_NAMES
    }
    mode = inode.mode if is_preserved else inode.mode & ~(stat.S_ISUID | stat.S_ISGID)
    return inode._replace(uid=user.uid, gid=gid, mode=mode, xattrs=xattrs)


class TreeCopy:
    """One copy. `source` may be a snapshot of `live`, and each has the user whose permissions apply."""

    def __init__(
        self,
        source: TreeContext,
        live: TreeContext,
        on_progress: Callable[[int, int], None],
        on_skipped: Callable[[str, Exception], None],
        timeout: TimeLimit,
    ) -> None:
        self._source, self._writer = source, live
        self._live = replace(live, who=SUPERUSER, waits_for_mounts=False)  # for what is below the hidden name
        self._on_progress, self._on_skipped, self._timeout = on_progress, on_skipped, timeout
        self._hard_link_paths: dict[int, str] = {}
        self.n_names = self.n_bytes = 0

    async def copy(self, path: str, target: str) -> None:
        """Copy `path` to `target`, which must not exist. Report the entries that cannot be read."""
        live, timeout = self._live, self._timeout
        spot = await resolve_path(self._source, path, timeout)
        place = await resolve_path(self._writer, target.rstrip("/") or "/", timeout, follow=False)
        if spot.inode is None:
            refuse(errno.ENOENT, path)
        if place.inode is not None:
            refuse(errno.EEXIST, target)
        if not self._source.at and spot.inode.ino in place.directories:
            raise OSError(errno.EINVAL, "a directory cannot be copied into itself", target)
        check_access(place.directory, self._writer.who, WRITE | SEARCH, target)
        self._check_readable(spot.inode, path)
        name = f"{HIDDEN_PREFIX}{live.session.cluster.rng.getrandbits(64):016x}"
        hidden = posixpath.join(posixpath.dirname(target.rstrip("/")), name)
        try:
            if spot.inode.is_directory:
                await self._copy_directory(spot.inode, path, hidden)
                await self._check_still_at(path, spot.inode)
            else:
                file = SourceFile(path, name.encode(), spot.inode, spot.inode_key, spot.version)
                await self._copy_file(place.directory.ino, file)
            await rename(live, hidden, target.rstrip("/"), timeout, replace=False)
        except BaseException:
            with live.session.cluster.caller.shield(CLEANUP_SECONDS), suppress(OSError, BlockStoreError):
                await remove_path(live, hidden, timeout)
            raise

    def _check_readable(self, inode: Inode, path: str) -> None:
        if inode.is_directory or stat.S_ISREG(inode.mode):
            check_access(inode, self._source.who, READ | SEARCH * inode.is_directory, path)
        elif self._writer.who.uid and (stat.S_ISCHR(inode.mode) or stat.S_ISBLK(inode.mode)):
            refuse(errno.EPERM, path)

    async def _check_still_at(self, path: str, directory: Inode) -> None:
        """Raise ESTALE if a live directory has left its path, because its copy may then be partial."""
        if self._source.at:
            return
        with suppress(FileNotFoundError, NotADirectoryError):
            current = (await resolve_path(self._live, path, self._timeout)).inode
            if current is not None and current.ino == directory.ino:
                return
        raise OSError(errno.ESTALE, "it was renamed or removed meanwhile and must be copied again", path)

    async def _copy_directory(self, inode: Inode, path: str, target: str) -> None:
        live, timeout = self._live, self._timeout
        number = await allocate_number(live, timeout)

        async def judge() -> TreeTransaction:
            spot, now = await resolve_path(live, target, timeout, follow=False), time.time_ns()
            new = inode._replace(ino=number, data=number, size=0, writes=0, ctime=now)
            return make_directory(spot, SUPERUSER, inode_for_user(new, self._writer.who), now)

        await apply_change(live, judge, timeout)
        if not self._source.at:
            await reveal_deferred_files(live.session, live.view.volume, inode, timeout)
        prefix, start = directory_prefix(inode.ino), b""
        while True:
            request = ListKeys(prefix, at=self._source.at, start=start, limit=ENTRIES_PER_REQUEST)
            page = await live.session.fetch_page(request, timeout)
            entries = [
                SourceFile(
                    posixpath.join(path, os.fsdecode(name := entry.key[len(prefix) :])),
                    name, decode_inode(entry.meta, "a directory entry"), entry.key, entry.sequence,
                )
                for entry in page.entries
            ]  # fmt: skip
            await self._copy_page(await self._resolve(entries), number, target)
            if not page.more:
                break
            start = page.next
        await set_attributes(live, target, timeout, ns=(inode.atime, inode.mtime))

    async def _resolve(self, entries: Sequence[SourceFile]) -> list[SourceFile]:
        """Fetch the inodes of directories and hard links, and omit those that have been deleted."""
        elsewhere = [entry for entry in entries if entry.inode.is_elsewhere]
        current = await self._fetch(
            [entry._replace(storage_key=inode_key(entry.inode.ino)) for entry in elsewhere]
        )
        return [entry for entry in entries if not entry.inode.is_elsewhere] + current

    async def _fetch(self, files: Sequence[SourceFile]) -> list[SourceFile]:
        """Return the current versions of the files that are still at their keys."""
        keys = [file.storage_key for file in files]
        results = await self._live.session.look_up_many(
            keys, [(0, 0)] * len(keys), self._source.at, self._timeout, ENTRIES_PER_REQUEST, want_meta=True
        )
        return [
            file._replace(inode=decode_inode(result.meta, file.path), sequence=result.sequence)
            for file, result in zip(files, results, strict=True)
            if result is not None
        ]

    async def _copy_page(self, entries: Sequence[SourceFile], folder: int, target: str) -> None:
        """Copy the files with one name in one commit, and then the other entries singly."""
        plain, others = list[SourceFile](), list[SourceFile]()
        for entry in entries:
            try:
                self._check_readable(entry.inode, entry.path)
            except OSError as error:
                self._on_skipped(entry.path, error)
            else:
                (others if entry.inode.is_directory or entry.inode.links > 1 else plain).append(entry)
        if plain and not await self._try_copy(folder, plain):
            others += plain
        for entry in others:
            path = f"{target}/{os.fsdecode(entry.name)}"
            if entry.inode.is_directory:
                await self._copy_directory(entry.inode, entry.path, path)
                self._count(1, 0)
                try:
                    await self._check_still_at(entry.path, entry.inode)
                except OSError as error:
                    if error.errno != errno.ESTALE:
                        raise
                    self._on_skipped(entry.path, error)
            elif (first := self._hard_link_paths.get(entry.inode.ino)) is not None:
                await make_hard_link(self._live, first, path, self._timeout)
                self._count(1, 0)
            else:
                try:
                    await self._copy_file(folder, entry)
                except (FileChanged, PermissionError) as error:
                    if isinstance(error, BlockStoreError) and not isinstance(error, FileChanged):
                        raise
                    self._on_skipped(entry.path, error)
                else:
                    self._hard_link_paths[entry.inode.ino] = path

    async def _copy_file(self, folder: int, file: SourceFile) -> None:
        """Copy one file, or raise FileChanged if it keeps changing, or has been moved or deleted."""
        for _ in range(ATTEMPTS_MAX):
            if await self._try_copy(folder, [file]):
                return
            current = await self._fetch([file])
            if not current or not is_stored_at(current[0].inode, current[0].inode.ino, file.storage_key):
                break
            file = current[0]
            self._check_readable(file.inode, file.path)
        raise FileChanged(file.path)

    async def _try_copy(self, folder: int, files: Sequence[SourceFile]) -> bool:
        """Copy the files in one commit, after the spans of large ones. Return False if one has changed."""
        session, at, timeout = self._live.session, self._source.at, self._timeout
        change, now, staged, is_copied = TreeTransaction(), time.time_ns(), list[Inode](), False
        try:
            for file in files:
                number = await allocate_number(self._live, timeout)
                new = inode_for_user(
                    file.inode._replace(ino=number, data=number, links=1, ctime=now), self._writer.who
                )
                if file.inode.has_parts:
                    staged.append(new)
                    if not await self._try_copy_parts(file.inode.data, number):
                        return False
                key = entry_key(folder, file.name)
                change.mutations[key] = KeyMutation(
                    key, encode_inode(new), expected=ABSENT, source=file.storage_key, at=at
                )
                if not at:
                    change.conditions[file.storage_key] = file.sequence
            change.touch(folder, now, len(files))
            is_copied = True  # After an error, the commit may have happened, and its spans must stay.
            is_copied = await run_unless_conflict(
                commit_with_recall(session, self._live.view.volume, change, timeout)
            )
        finally:
            if staged and not is_copied:
                with session.cluster.caller.shield(CLEANUP_SECONDS), suppress(BlockStoreError):
                    await drop_spans(session, staged, timeout)
        if is_copied:
            self._count(len(files), sum(file.inode.size for file in files if stat.S_ISREG(file.inode.mode)))
        return is_copied

    async def _try_copy_parts(self, source: int, target: int) -> bool:
        """Copy a file's spans. The owner may merge them meanwhile, which does not change the inode."""
        before = await self._fetch_part_versions(source)
        copying = copy_parts(self._live.session, source, target, self._source.at, self._timeout)
        return await run_unless_conflict(copying) and before == await self._fetch_part_versions(source)

    async def _fetch_part_versions(self, data: int) -> tuple[int, int]:
        """Return the number of a live file's data keys and the sum of their sequences, which only rise."""
        n_keys, total, start = 0, 0, b""
        while not self._source.at:
            request = ListKeys(span_prefix(data), start=start)
            page = await self._live.session.fetch_page(request, self._timeout)
            n_keys += len(page.entries)
            total += sum(entry.sequence for entry in page.entries)
            if not page.more:
                break
            start = page.next
        return n_keys, total

    def _count(self, n_names: int, n_bytes: int) -> None:
        self.n_names += n_names
        self.n_bytes += n_bytes
        self._on_progress(n_names, n_bytes)
