"""Atomic creation of files together with their content, mode, owner, times and extended attributes.

Data beyond the first MiB is staged under a number that no directory entry refers to. A client that is killed
before the commit leaves only this staged data, which `check` finds.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, NamedTuple, Self

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ABSENT
from blockstore.config import BATCH_BYTES_MAX, OPERATION_SECONDS
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.models import tree_rules as rules
from blockstore.models.copy_origin import origin_mark
from blockstore.models.tree import SPAN_BYTES, Inode, entry_key
from blockstore.models.tree_rules import SEARCH, WRITE, TreeTransaction, check_access, refuse
from blockstore.trees.context import (
    TreeContext,
    allocate_number,
    apply_change,
    resolve_existing,
    resolve_path,
)
from blockstore.trees.storage import check_size, drop_spans, write_spans

FILE_MODE = 0o644
UNDO_SECONDS = 3.0


class NewTreeEntry(NamedTuple):
    """A directory entry to create, with its attributes."""

    name: str
    mode: int  # Includes the file type.
    uid: int
    gid: int
    mtime: int
    atime: int
    xattrs: dict[str, bytes]
    device: int
    data: bytes  # The content of a file of up to 1 MiB, or the target of a symbolic link.
    origin: bytes = b""  # The version of the local file from which a regular file is copied.


class StagedContent(NamedTuple):
    """The content of a file that has not been committed yet."""

    size: int
    first: bytes  # The first span, at most 1 MiB.
    number: int  # The data number of the staged spans, or 0 if there are none.


async def commit_file(
    tree: TreeContext,
    path: str,
    new: NewTreeEntry | None,
    content: StagedContent,
    timeout: TimeLimit,
    *,
    exclusive: bool,
) -> None:
    """Create or replace a file with its contents and attributes in one atomic change.

    A replaced file keeps its inode number, so its other hard links show the new contents. Without `new`, it
    also keeps its owner, mode and extended attributes, and a new file inherits from its directory.
    """
    number = content.number or await allocate_number(tree, timeout)

    async def judge() -> TreeTransaction:
        spot, now = await resolve_path(tree, path, timeout, follow=not exclusive), time.time_ns()
        existing = spot.inode
        if new is not None:
            inode = Inode(
                number, stat.S_IFREG | stat.S_IMODE(new.mode), new.uid, new.gid, content.size, 1, new.mtime,
                now, new.atime, 0, number, 0, new.xattrs,
            )  # fmt: skip
        elif existing is not None and stat.S_ISREG(existing.mode):
            inode = existing._replace(size=content.size, mtime=now, ctime=now, data=number, has_blocks=False)
        else:
            inode = rules.new_inode(spot, tree.who, number, stat.S_IFREG | FILE_MODE, now)
            inode = inode._replace(size=content.size)
        if existing is None or exclusive:
            return rules.create(spot, tree.who, _with_origin(inode, new), content.first, now)
        if existing.is_directory:
            refuse(errno.EISDIR, path)
        check_access(existing, tree.who, WRITE, path)
        change = TreeTransaction()
        change.rely_on(spot)
        inode = inode._replace(ino=existing.ino, links=existing.links, writes=existing.writes + 1)
        change.put(spot.inode_key, _with_origin(inode, new), content.first, spot.version)
        if existing.has_parts:
            change.orphans.append(existing)
        return change

    try:
        await apply_change(tree, judge, timeout)
    except OSError as error:
        if is_refusal(error):
            await drop_staged_data(tree, content.number, timeout)
        raise


def _with_origin(inode: Inode, new: NewTreeEntry | None) -> Inode:
    return inode._replace(parent=origin_mark(new.origin, inode)) if new and new.origin else inode


async def stage_part(tree: TreeContext, number: int, start: int, data: bytes, timeout: TimeLimit) -> int:
    """Store part of a file that is not visible yet, and return the number that it is stored under.

    `start` is a positive multiple of 1 MiB. If `number` is 0, a new number is allocated.
    """
    check_size(start + len(data), tree.view.name)
    number = number or await allocate_number(tree, timeout)
    await write_spans(tree.session, number, memoryview(data), timeout, start)
    return number


async def drop_staged_data(tree: TreeContext, number: int, timeout: TimeLimit) -> None:
    """Delete the data that was staged under `number`, unless `number` is 0."""
    if number:
        await drop_spans(tree.session, [Inode(number, 0, data=number)], timeout)


async def create_entries(
    tree: TreeContext, folder: str, names: Sequence[NewTreeEntry], timeout: TimeLimit
) -> None:
    """Create files, symbolic links and special files in one directory, a few hundred per change."""
    for batch in split_into_batches(names):
        numbers = [await allocate_number(tree, timeout) for _ in batch]

        async def judge(
            batch: Sequence[NewTreeEntry] = batch, numbers: list[int] = numbers
        ) -> TreeTransaction:
            spot = (await resolve_existing(tree, folder, timeout))[0].spot
            directory = spot.inode
            assert directory is not None
            if not directory.is_directory:
                refuse(errno.ENOTDIR, folder)
            check_access(directory, tree.who, WRITE | SEARCH, folder)
            keys = [entry_key(directory.ino, os.fsencode(new.name)) for new in batch]
            existing = await tree.session.look_up_many(keys, [(0, 0)] * len(keys), 0, timeout, 250)
            for new, result in zip(batch, existing, strict=True):
                if result is not None:
                    refuse(errno.EEXIST, f"{folder.rstrip('/')}/{new.name}")
            change, now = TreeTransaction(), time.time_ns()
            change.rely_on(spot)
            if spot.name:
                change.conditions[spot.key] = spot.entry
            for key, new, number in zip(keys, batch, numbers, strict=True):
                inode = Inode(
                    number, new.mode, new.uid, new.gid, len(new.data), 1, new.mtime, now, new.atime, 0,
                    number, new.device, new.xattrs,
                )  # fmt: skip
                change.put(key, _with_origin(inode, new), new.data, ABSENT)
            change.touch(directory.ino, now, len(batch))
            return change

        await apply_change(tree, judge, timeout)


def is_refusal(error: OSError) -> bool:
    """Return True if the error proves that the change was not applied.

    After other errors, such as a lost response, the outcome is unknown.
    """
    return not isinstance(error, BlockStoreError) or isinstance(error, NoSpace)


TreeRunner = Callable[[Callable[[TreeContext], Coroutine[Any, Any, Any]]], Any]


class AtomicFileWriter:
    """A blocking writer for a file that stays invisible until `put`.

    Use it as a context manager in one thread.
    """

    def __init__(self, run: TreeRunner) -> None:
        self._run = run
        self._first_span, self._number = b"", 0

    def write(self, start: int, data: bytes) -> None:
        """Stage `data` at offset `start`, which is a multiple of 1 MiB.

        Only the last piece may end inside a span. Ranges that are not written read as zeros.
        """
        if not start:
            self._first_span = data[:SPAN_BYTES]
            start, data = SPAN_BYTES, data[SPAN_BYTES:]
        if data:
            number = self._number
            self._number = self._run(lambda tree: stage_part(tree, number, start, data, OPERATION_SECONDS))

    def put(self, path: str, new: NewTreeEntry | None, size: int, *, exclusive: bool = False) -> None:
        """Commit the file atomically at `path`, with the attributes in `new`, if any."""
        content = StagedContent(size, self._first_span, self._number)
        # The commit may succeed despite an error, so never discard this data.
        self._first_span, self._number = b"", 0
        self._run(lambda tree: commit_file(tree, path, new, content, OPERATION_SECONDS, exclusive=exclusive))

    def discard(self) -> None:
        """Delete the staged data. The writer can be used again afterward."""
        number, self._first_span, self._number = self._number, b"", 0
        if number:
            self._run(lambda tree: drop_staged_data(tree, number, UNDO_SECONDS))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with suppress(BlockStoreError):  # Leftover data uses space until the tree is repaired.
            self.discard()


def split_into_batches(names: Sequence[NewTreeEntry]) -> Iterator[Sequence[NewTreeEntry]]:
    """Split `names` into batches that each fit in one change."""
    start = n_bytes = 0
    for index, new in enumerate(names):
        cost = 300 + len(new.name) * 4 + sum(len(key) + len(value) for key, value in new.xattrs.items())
        if index > start and n_bytes + cost > BATCH_BYTES_MAX // 4:
            yield names[start:index]
            start, n_bytes = index, 0
        n_bytes += cost
    if names:
        yield names[start:]
