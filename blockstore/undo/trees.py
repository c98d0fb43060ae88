"""Undoing a command in a file tree.

Entries name a directory by its inode number, so files return to it wherever it is now. Directories come back
first, with their old numbers, which lets the undo of an earlier command find them. A file with one name gets
a new number, because a mount may still hold the removed one. Its data is copied by reference.
"""

from __future__ import annotations

import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple, override

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT, ADD, SET
from blockstore.codec.undo import KeyContent
from blockstore.models.tree import (
    CTIME,
    LINKS,
    Inode,
    decode_inode,
    entry_key,
    inode_key,
    orphan_key,
    reference_entry,
)
from blockstore.models.tree_batch import TreeBatch
from blockstore.models.tree_rules import TreeTransaction, drop_link
from blockstore.trees.context import TreeContext, allocate_number, apply_change
from blockstore.trees.metadata import stat_path
from blockstore.trees.namespace import make_directory
from blockstore.trees.storage import drop_spans
from blockstore.undo.log_reader import CommandReader, LoggedChange
from blockstore.undo.reversal import CHANGED_SINCE, DELETED_SINCE, TAKEN_SINCE, Deferred, Reversal
from blockstore.undo.tree_parts import restore_parts
from blockstore.undo.tree_paths import PathFinder

NAMES_PER_COMMIT: Final = 70
"""Each may need a condition for its directory and one for a link count, and has up to 8 KiB of attributes."""
NO_DIRECTORY: Final = "its directory is not there"
OTHER_ACCESS: Final = "a directory with another owner or other permissions has this name now"
STAND_IN_PREFIX: Final = "undo-"


class _Live(NamedTuple):
    """What a key holds now."""

    key: bytes
    sequence: int
    inode: Inode
    crc: int


class _Plan:
    """One attempt at a commit."""

    def __init__(self, live: dict[bytes, _Live]) -> None:
        self.live, self.change, self.now = live, TreeTransaction(), time.time_ns()
        self.n_added = Counter[int]()  # By directory.
        self.n_restored = 0
        self.deferred: list[Deferred] = []
        self.later: list[LoggedChange] = []  # These need an inode that this commit changes.
        self.numbers: set[int] = set()  # The data IDs that it uses.


class TreeReversal(Reversal):
    def __init__(
        self,
        tree: TreeContext,
        folders: dict[int, int],
        log: CommandReader,
        on_restored: Callable[[int], object],
        timeout: TimeLimit,
        *,
        even_deleted: bool,
    ) -> None:
        """`folders` has the new directories that stand in for removed ones. The undo adds to it."""
        super().__init__(tree.session, log, on_restored, timeout, even_deleted=even_deleted)
        self._tree, self._folders = tree, folders
        self._removed: dict[int, LoggedChange] = {}  # The inodes that had keys of their own.
        self._directories: dict[int, LoggedChange] = {}  # The entries of those that are directories.
        self._staged: dict[bytes, int] = {}  # The data ID of each entry's copy, until it is committed.

    @override
    async def run(self) -> list[tuple[str, str]]:
        replaced: list[LoggedChange] = []
        for change in await self._log.fetch_all(b"i"):
            if change.left is None:
                self._removed.setdefault(_old_inode(change).ino, change)
            else:
                replaced.append(change)
        if any(_old_inode(change).is_directory for change in self._removed.values()):
            start: bytes | None = b""
            while start is not None:
                page, start = await self._log.fetch_page(b"e", start)
                for change in filter(_is_directory, page):
                    self._directories.setdefault(_old_inode(change).ino, change)
        blocked = await self._restore_directories()
        await self._run_passes(b"e", lambda change: not _is_directory(change))
        await self._revert_in_groups(replaced)
        await self._retry_waiting()
        if self._even_deleted and await self._replace_lost_directories([*blocked, *self._waiting.values()]):
            blocked = await self._restore_directories()
            await self._retry_waiting()
        paths = PathFinder(
            self._tree, {ino: each.key for ino, each in self._directories.items()}, self._timeout
        )
        conflicts = (*blocked, *self._waiting.values())
        return [(await paths.fetch_path(change.key), reason) for change, reason in conflicts]

    def _key_of(self, change: LoggedChange) -> bytes:
        """Return the key that a change has now."""
        if not change.key.startswith(b"e"):
            return change.key
        return entry_key(self._folders.get(_parent_of(change.key), _parent_of(change.key)), change.key[9:])

    async def _fetch(self, keys: Iterable[bytes]) -> dict[bytes, _Live]:
        keys = list(dict.fromkeys(keys))
        versions = await self._session.look_up_many(
            keys, [(0, 0)] * len(keys), 0, self._timeout, NAMES_PER_COMMIT, want_meta=True
        )
        return {
            key: _Live(key, version.sequence, decode_inode(version.meta, "a file"), version.crc)
            for key, version in zip(keys, versions, strict=True)
            if version is not None
        }

    async def _fetch_names(self, changes: Sequence[LoggedChange]) -> dict[bytes, _Live]:
        """Fetch the changes' keys and directories, and the inodes that they refer or referred to."""
        keys = [self._key_of(change) for change in changes]
        parents = [inode_key(_parent_of(key)) for key in keys if key.startswith(b"e")]
        old = [inode.ino for inode in map(_old_inode, changes) if inode.is_elsewhere]
        live = await self._fetch([*keys, *parents, *map(inode_key, old), *map(orphan_key, old)])
        referenced = {
            inode_key(each.inode.ino)
            for key, each in live.items()
            if key.startswith(b"e") and each.inode.is_elsewhere
        }
        return live | await self._fetch(referenced - live.keys())

    async def _commit(self, build: Callable[[bool], Awaitable[TreeTransaction]]) -> None:
        """Commit what `build` returns, unless it is empty. Its argument is True after a conflict."""
        is_retry = False

        async def judge() -> TreeTransaction | None:
            nonlocal is_retry
            if is_retry:
                await self._log.refresh()
            change, is_retry = await build(is_retry), True
            change.conditions.update([self._log.condition])
            return change if change.mutations else None

        await apply_change(self._tree, judge, self._timeout)

    # --- directories

    async def _restore_directories(self) -> list[Deferred]:
        """Create the removed directories from the top, and return those that cannot be."""
        children = defaultdict[int, list[LoggedChange]](list)
        for change in self._directories.values():
            children[_parent_of(change.key)].append(change)
        level = [
            each for parent in children.keys() - self._directories.keys() for each in children.pop(parent)
        ]
        blocked: list[Deferred] = []
        while level or children:
            level = level or children.popitem()[1]  # Renames between the removals can close a cycle.
            for changes in batched(sorted(level), NAMES_PER_COMMIT, strict=False):
                blocked += await self._restore_level(changes)
            level = [each for change in level for each in children.pop(_old_inode(change).ino, ())]
        return blocked

    async def _replace_lost_directories(self, conflicts: Sequence[Deferred]) -> bool:
        """Provide a stand-in for each directory that others have removed, and return True if there is any.

        Its path and permissions are unknown, so only its owner may enter it.
        """
        parents = {_parent_of(change.key) for change, reason in conflicts if reason == NO_DIRECTORY}
        tree, lost = self._tree, parents - self._directories.keys()
        for ino in sorted(lost):
            path = f"/{STAND_IN_PREFIX}{ino}"
            with suppress(FileExistsError):
                await make_directory(tree, path, 0o700, self._timeout, parents=False, exist_ok=False)
            status = await stat_path(tree, path, self._timeout, follow_symlinks=False)
            if (status.st_mode & ~stat.S_ISGID, status.st_uid) == (stat.S_IFDIR | 0o700, tree.who.uid):
                self._folders[ino] = status.st_ino
        return bool(lost)

    async def _restore_level(self, changes: Sequence[LoggedChange]) -> list[Deferred]:
        blocked, created = list[Deferred](), set[bytes]()

        async def build(is_retry: bool) -> TreeTransaction:
            live, now = await self._fetch_names(changes), time.time_ns()
            batch = TreeBatch(now)
            blocked.clear()
            created.clear()
            for change in changes:
                key, ino = self._key_of(change), _old_inode(change).ino
                if inode_key(ino) in live:
                    continue
                if ino not in self._removed:  # The command's entries are being swept.
                    await self._log.refresh()
                inode, existing = _old_inode(self._removed[ino]), _resolve(live, key)
                if inode_key(_parent_of(key)) not in live:
                    blocked.append((change, NO_DIRECTORY))
                elif existing is not None and _access_of(existing.inode) == _access_of(inode):
                    self._folders[ino] = existing.inode.ino
                elif existing is not None and existing.inode.is_directory:  # It could expose the files.
                    blocked.append((change, OTHER_ACCESS))
                elif key in live or key in created:
                    blocked.append((change, TAKEN_SINCE))
                else:
                    batch.create(_parent_of(key), key[9:], inode._replace(ctime=now))
                    created.add(key)
            return batch.finish()

        await self._commit(build)
        self._on_restored(len(created))
        return blocked

    # --- files

    @override
    async def _revert(self, changes: Sequence[LoggedChange]) -> list[Deferred]:
        remaining, deferred = list(changes), list[Deferred]()
        while remaining:
            plan = await self._revert_files(remaining[:NAMES_PER_COMMIT])
            remaining = plan.later + remaining[NAMES_PER_COMMIT:]
            deferred += plan.deferred
        return deferred

    async def _revert_files(self, changes: list[LoggedChange]) -> _Plan:
        """Revert changes in one commit, and return its plan."""
        plan = _Plan({})

        async def build(is_retry: bool) -> TreeTransaction:
            nonlocal plan, changes
            if is_retry:
                changes = await self._log.fetch_remaining(changes)
            plan = _Plan(await self._fetch_names(changes))
            for change in changes:
                await self._plan_file(plan, change)
            for directory, n_added in plan.n_added.items():
                plan.change.touch(directory, plan.now, n_added)
            return plan.change

        await self._commit(build)
        unused, self._staged = set(self._staged.values()) - plan.numbers, {}
        await drop_spans(self._session, [Inode(number, 0, data=number) for number in unused], self._timeout)
        self._on_restored(plan.n_restored)
        return plan

    async def _plan_file(self, plan: _Plan, change: LoggedChange) -> None:
        key, old = self._key_of(change), _old_inode(change)
        name, current = plan.live.get(key), _resolve(plan.live, key)
        needed = {
            key,
            *([current.key] if current else ()),
            *([inode_key(old.ino)] if old.is_elsewhere else ()),
        }
        if not needed.isdisjoint(plan.change.mutations):
            plan.later.append(change)
        elif current is not None and _is_revived(current, change):
            plan.change.drop(change.entry_key)
        elif reason := self._find_conflict(plan, change, key):
            plan.deferred.append((change, reason))
        else:
            if key.startswith(b"i"):
                assert current is not None
                await self._plan_content(plan, change, current)
            else:
                await self._plan_name(plan, change, key, name, current)
            plan.change.drop(change.entry_key)
            plan.n_restored += 1

    def _find_conflict(self, plan: _Plan, change: LoggedChange, key: bytes) -> str:
        old, current = _old_inode(change), _resolve(plan.live, key)
        if key.startswith(b"e") and inode_key(_parent_of(key)) not in plan.live:
            return NO_DIRECTORY
        if change.left is None and key in plan.live:
            return TAKEN_SINCE
        if change.left is not None and key.startswith(b"e") and key not in plan.live:
            if not self._even_deleted:
                return DELETED_SINCE
        elif change.left is not None and (current is None or not _holds(current, change.left)):
            return CHANGED_SINCE
        if old.is_elsewhere and inode_key(old.ino) not in plan.live:
            if old.ino not in self._removed:
                return "its other hard links were deleted after the command"
            if orphan_key(old.ino) in plan.live:
                return "it has hard links, and a program still has it open"
        return ""

    async def _plan_name(
        self, plan: _Plan, change: LoggedChange, key: bytes, name: _Live | None, current: _Live | None
    ) -> None:
        """Give a name its old file, in place of the one that the command has left."""
        old, transaction = _old_inode(change), plan.change
        expected = ABSENT if name is None else name.sequence
        plan.n_added[_parent_of(key)] += name is None
        if current is not None:
            transaction.conditions[current.key] = current.sequence
            drop_link(transaction, key, current.key, current.inode, plan.now)
        if not old.is_elsewhere:
            number = await self._stage(plan, change)
            new = old._replace(ino=number, data=number, ctime=plan.now)
            transaction.take(key, change.entry_key, (), expected, new)
            return
        storage_key = inode_key(old.ino)
        transaction.put(key, reference_entry(old), expected=expected)
        if (stored := plan.live.get(storage_key)) is not None:
            transaction.take(
                storage_key, storage_key, ((LINKS, ADD, 1), (CTIME, SET, plan.now)), stored.sequence
            )
        else:
            removed = self._removed[old.ino]
            new = _old_inode(removed)._replace(links=1, data=await self._stage(plan, removed), ctime=plan.now)
            transaction.take(storage_key, removed.entry_key, (), ABSENT, new)

    async def _plan_content(self, plan: _Plan, change: LoggedChange, current: _Live) -> None:
        """Give a file with hard links its old content and attributes."""
        number = await self._stage(plan, change)
        new = _old_inode(change)._replace(links=current.inode.links, data=number, ctime=plan.now)
        plan.change.take(current.key, change.entry_key, (), current.sequence, new)
        if current.inode.has_parts:
            plan.change.orphans.append(current.inode)

    async def _stage(self, plan: _Plan, change: LoggedChange) -> int:
        """Return a new data ID, which has the data keys of the change's old file."""
        number = self._staged.get(change.entry_key) or await allocate_number(self._tree, self._timeout)
        if change.entry_key not in self._staged and _old_inode(change).has_parts:
            await restore_parts(
                self._session, self._log, _old_inode(change).data, change.sequence, number, self._timeout
            )
            self._staged[change.entry_key] = number
        plan.numbers.add(number)
        return number


def _old_inode(change: LoggedChange) -> Inode:
    assert change.old is not None, "a tree has no entries for new names"
    return decode_inode(change.old.meta, repr(os.fsdecode(change.key[9:])))


def _is_directory(change: LoggedChange) -> bool:
    return _old_inode(change).is_directory


def _parent_of(key: bytes) -> int:
    return int.from_bytes(key[1:9], "big")


def _resolve(live: dict[bytes, _Live], key: bytes) -> _Live | None:
    """Return the inode at a key, or the one that its entry refers to."""
    entry = live.get(key)
    return live.get(inode_key(entry.inode.ino)) if entry and entry.inode.is_elsewhere else entry


def _holds(current: _Live, content: KeyContent | None) -> bool:
    """Return True if a file is the same write as `content`, whatever its inode number and links."""
    if content is None or current.crc != content.crc:
        return False
    return _identify(current.inode) == _identify(decode_inode(content.meta, "a file"))


def _is_revived(current: _Live, change: LoggedChange) -> bool:
    """Return True if the very file is back already, as after a rollback. An equal one could hide a loss."""
    old = _old_inode(change)
    is_same = old.is_elsewhere or (current.inode.data == old.data and _holds(current, change.old))
    return current.inode.ino == old.ino and is_same


def _identify(inode: Inode) -> tuple[object, ...]:
    """Return what tells two writes apart. A copy's origin does so even if it has kept its size and mtime."""
    return *_access_of(inode), inode.size, inode.mtime, inode.writes, inode.parent


def _access_of(inode: Inode) -> tuple[object, ...]:
    return inode.mode, inode.uid, inode.gid, inode.xattrs
