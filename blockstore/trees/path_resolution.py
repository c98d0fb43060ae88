"""Path resolution.

Cached components are not looked up one by one. A single atomic request fetches every entry that the path is
expected to traverse, and the walk continues from the first one that has changed.
"""

from __future__ import annotations

import errno
import os
import stat
from collections import deque
from itertools import pairwise
from typing import NamedTuple

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT
from blockstore.errors import NotFound
from blockstore.models.tree import ROOT, Inode, decode_inode, entry_key, inode_key, split_path
from blockstore.models.tree_rules import SEARCH, PosixUser, ResolvedPath, check_access, refuse
from blockstore.trees.client_state import TreeClientState

LINKS_MAX = 40
"""The maximum number of symbolic links in one path resolution."""

LINK_BYTES = 4_096
KEYS_PER_REQUEST = 250


class WalkStep(NamedTuple):
    """A directory that the walk has entered."""

    ino: int
    name: bytes  # Its name in the parent directory.
    sequence: int  # The sequence of that directory entry.


class WalkResult(NamedTuple):
    """A resolved path and the data that was fetched with it."""

    spot: ResolvedPath
    looked: FetchedVersion | None  # The storage key's entry, with the requested byte range.


class PathWalker:
    """One path resolution, at the snapshot sequence `at`, or in the live tree if `at` is 0."""

    def __init__(
        self, session: VolumeSession, names: TreeClientState, at: int, who: PosixUser, timeout: TimeLimit
    ) -> None:
        self._session, self._names, self._at = session, names, at
        self._user, self._timeout = who, timeout
        self._seen: dict[bytes, FetchedVersion | None] = {}
        self._only_reads = False
        self._ranges: dict[bytes, tuple[int, int]] = {}  # The byte range that was fetched for each key.

    async def walk(
        self, path: str, *, follow: bool = True, data: tuple[int, int] = (0, 0), only_reads: bool = False
    ) -> WalkResult:
        """Resolve `path`, whose last component does not have to exist.

        Args:
            path: The path to resolve.
            follow: Follow a symbolic link in the last component.
            data: The byte range of the first span to fetch in the same request.
            only_reads: Skip fetching the parent directory's inode, which only changes need.

        Raises:
            FileNotFoundError: An intermediate directory is missing.
        """
        self._only_reads = only_reads and not self._user.uid
        steps, rest, n_links = [WalkStep(ROOT, b"", 0)], deque(split_path(path)), 0
        while rest:
            name = rest.popleft()
            if name == b"..":
                if len(steps) > 1:
                    steps.pop()
                continue
            looked = await self._look_up_entry(steps, name, rest, data)
            if looked is None:
                if rest:
                    refuse(errno.ENOENT, path)
                return await self._finish(path, steps, name, None, data)
            cached = self._names.directories.get((steps[-1].ino, name))
            if cached is not None and cached[1] == looked.sequence:
                steps.append(WalkStep(cached[0], name, looked.sequence))
                continue
            inode = decode_inode(looked.meta, path)
            if inode.is_directory:
                self._names.note(steps[-1].ino, name, inode.ino, looked.sequence)
                steps.append(WalkStep(inode.ino, name, looked.sequence))
                continue
            if inode.is_link and (rest or follow):
                n_links += 1
                if n_links > LINKS_MAX:
                    refuse(errno.ELOOP, path)
                target = await self._read_link(steps[-1].ino, name, inode, looked)
                if target.startswith("/"):
                    del steps[1:]
                rest.extendleft(reversed(split_path(target)))
                continue
            if rest:
                refuse(errno.ENOTDIR, path)
            return await self._finish(path, steps, name, looked, data)
        return await self._finish_at_directory(path, steps)

    async def _look_up_entry(
        self, steps: list[WalkStep], name: bytes, rest: deque[bytes], data: tuple[int, int]
    ) -> FetchedVersion | None:
        """Look up `name`, and prefetch the entries that the cache predicts for `rest`."""
        directory = steps[-1].ino
        key = entry_key(directory, name)
        if key not in self._seen:
            keys, ranges = self._predict_keys(directory, name, rest, data)
            reads = self._only_reads and data != (0, 0)
            results = await self._session.look_up_many(
                keys, ranges, self._at, self._timeout, KEYS_PER_REQUEST, want_meta=True, remember=reads
            )
            self._seen.update(zip(keys, results, strict=True))
            self._ranges.update(zip(keys, ranges, strict=True))
        return self._seen[key]

    def _predict_keys(
        self, directory: int, name: bytes, rest: deque[bytes], data: tuple[int, int]
    ) -> tuple[list[bytes], list[tuple[int, int]]]:
        """Return the keys and byte ranges that the walk will need if the cache is still valid."""
        keys: list[bytes] = []
        ranges: list[tuple[int, int]] = []
        names = [name, *rest]
        for index, component in enumerate(names[: KEYS_PER_REQUEST // 2]):
            if component == b"..":
                break
            is_last = index == len(names) - 1
            keys.append(entry_key(directory, component))
            ranges.append(data if is_last and data != (0, 0) else (0, LINK_BYTES))
            cached = self._names.directories.get((directory, component))
            if is_last and not self._only_reads:
                keys.append(inode_key(directory))
                ranges.append((0, 0))
            if cached is None:
                break
            directory = cached[0]
            if is_last:
                keys.append(inode_key(directory))
                ranges.append((0, 0))
        return keys, ranges

    async def _look_up_key(self, key: bytes, data: tuple[int, int] = (0, 0)) -> FetchedVersion | None:
        """Look up a key and a range of its value, reusing an earlier result if it suffices."""
        if key not in self._seen or data not in ((0, 0), self._ranges[key]):
            [self._seen[key]] = await self._session.look_up_many(
                [key], [data], self._at, self._timeout, 1, want_meta=True
            )
            self._ranges[key] = data
        return self._seen[key]

    async def _inode(self, ino: int, path: str) -> tuple[Inode, int]:
        """Return the inode and sequence of a directory on the path."""
        looked = await self._look_up_key(inode_key(ino))
        if looked is None:
            refuse(errno.ENOENT, path)
        inode = decode_inode(looked.meta, path)
        if not self._at:
            self._names.note_inode(inode)
        return inode, looked.sequence

    async def _read_link(self, directory: int, name: bytes, inode: Inode, looked: FetchedVersion) -> str:
        """Return the target of a symlink, fetching it if the lookup did not include it."""
        if inode.is_elsewhere:
            result = await self._look_up_key(inode_key(inode.ino), (0, LINK_BYTES))
            if result is None:
                raise NotFound(f"symlink {name!r}")
            looked = result
        data = looked.data
        if data is None:
            _, data = await self._session.fetch(
                entry_key(directory, name) if not inode.is_elsewhere else inode_key(inode.ino),
                self._at, 0, -1, self._timeout,
            )  # fmt: skip
        return os.fsdecode(data)

    # --- The last component

    def _chain(self, steps: list[WalkStep]) -> tuple[tuple[bytes, int], ...]:
        """Return the key and sequence number of each directory entry that the walk passed."""
        return tuple((entry_key(parent.ino, step.name), step.sequence) for parent, step in pairwise(steps))

    async def _finish(
        self,
        path: str,
        steps: list[WalkStep],
        name: bytes,
        looked: FetchedVersion | None,
        data: tuple[int, int],
    ) -> WalkResult:
        """Check search permissions and build the result for a final name, which may not exist."""
        directory = Inode(steps[-1].ino, stat.S_IFDIR)
        if not self._only_reads:
            directory, _ = await self._inode(steps[-1].ino, path)
        if self._user.uid:
            for step in steps:
                check_access((await self._inode(step.ino, path))[0], self._user, SEARCH, path)
        chain, through = self._chain(steps), tuple(step.ino for step in steps)
        key = entry_key(directory.ino, name)
        if looked is None:
            return WalkResult(
                ResolvedPath(path, chain, through, directory, name, ABSENT, None, key, ABSENT), None
            )
        if path.endswith("/"):
            refuse(errno.ENOTDIR, path)
        if data not in ((0, 0), self._ranges[key]):
            looked = await self._look_up_key(key, data) or looked
        inode, storage_key, stored_entry = decode_inode(looked.meta, path), key, looked
        if inode.is_elsewhere:
            storage_key = inode_key(inode.ino)
            inode_entry = await self._look_up_key(storage_key, data)
            if inode_entry is None:
                refuse(errno.ENOENT, path)
            inode, stored_entry = decode_inode(inode_entry.meta, path), inode_entry
        spot = ResolvedPath(
            path, chain, through, directory, name, looked.sequence, inode, storage_key, stored_entry.sequence
        )
        return WalkResult(spot, stored_entry)

    async def _finish_at_directory(self, path: str, steps: list[WalkStep]) -> WalkResult:
        """Check search permissions and build the result for a path that ends at a directory."""
        inode, sequence = await self._inode(steps[-1].ino, path)
        storage_key = inode_key(inode.ino)
        if len(steps) == 1:
            root = ResolvedPath(path, (), (ROOT,), inode, b"", sequence, inode, storage_key, sequence)
            return WalkResult(root, None)
        ancestors, last = steps[:-1], steps[-1]
        directory = Inode(ancestors[-1].ino, stat.S_IFDIR)
        if not self._only_reads:
            directory, _ = await self._inode(directory.ino, path)
        if self._user.uid:
            for step in ancestors:
                check_access((await self._inode(step.ino, path))[0], self._user, SEARCH, path)
        through = tuple(step.ino for step in ancestors)
        spot = ResolvedPath(
            path,
            self._chain(ancestors),
            through,
            directory,
            last.name,
            last.sequence,
            inode,
            storage_key,
            sequence,
        )
        return WalkResult(spot, None)
