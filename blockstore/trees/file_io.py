"""Reading, writing, truncating and opening the files of a tree by path."""

from __future__ import annotations

import errno
import os
import stat
import time
from contextlib import suppress

from blockstore.client.timeouts import TimeLimit
from blockstore.errors import InvalidRequest, PreconditionFailed, etag_mismatch, in_use
from blockstore.models import tree_rules as rules
from blockstore.models.tree import SPAN_BYTES, AnyPath, path_text
from blockstore.models.tree_rules import READ, WRITE, TreeTransaction, check_access, refuse
from blockstore.trees.atomic_write import drop_staged_data, is_refusal
from blockstore.trees.content.reading import read_rest
from blockstore.trees.context import (
    TreeContext,
    allocate_number,
    apply_change,
    check_writable,
    resolve_existing,
    resolve_path,
)
from blockstore.trees.file_handle import TreeFile, byte_view
from blockstore.trees.metadata import format_etag
from blockstore.trees.path_cache import read_by_cached_path
from blockstore.trees.storage import LOOKUP_ATTEMPTS_MAX, check_size, write_spans


async def read_path(tree: TreeContext, path: AnyPath, start: int, length: int, timeout: TimeLimit) -> bytes:
    """Read a byte range of a file, retrying if the file changes. A negative `length` reads to the end."""
    path = path_text(path)
    if start < 0:
        refuse(errno.EINVAL, path)
    end = 1 << 62 if length < 0 else start + length
    first_range = (min(start, SPAN_BYTES), min(end, SPAN_BYTES))
    for _ in range(LOOKUP_ATTEMPTS_MAX):
        with suppress(PreconditionFailed):  # The file changed during the read.
            data = None if tree.who.uid else await read_by_cached_path(tree, path, start, end, timeout)
            if data is not None:
                return data
        arrival, inode = await resolve_existing(tree, path, timeout, data=first_range)
        if inode.is_directory:
            refuse(errno.EISDIR, path)
        check_access(inode, tree.who, READ, path)
        assert arrival.looked is not None
        with suppress(PreconditionFailed):  # The file changed during the read.
            return await read_rest(tree, arrival.spot.inode_key, arrival.looked, inode, start, end, timeout)
    raise in_use(f"Cannot read {path} because other clients keep modifying it.")


async def read_link(tree: TreeContext, path: AnyPath, timeout: TimeLimit) -> str:
    """Return the target of a symbolic link."""
    path = path_text(path)
    arrival, inode = await resolve_existing(tree, path, timeout, follow=False, data=(0, SPAN_BYTES))
    if not inode.is_link:
        refuse(errno.EINVAL, path)
    assert arrival.looked is not None
    return os.fsdecode(
        await read_rest(tree, arrival.spot.inode_key, arrival.looked, inode, 0, inode.size, timeout)
    )


async def write_path(
    tree: TreeContext,
    path: AnyPath,
    data: bytes | bytearray | memoryview,
    timeout: TimeLimit,
    *,
    mode: int,
    exclusive: bool,
    if_etag: str | None,
) -> str:
    """Create or replace a file atomically, and return its new etag.

    Data beyond the first span is staged before the commit, and deleted if the commit is rejected.
    """
    if exclusive and if_etag is not None:
        raise InvalidRequest("Pass either exclusive or if_etag, not both.")
    path = path_text(path)
    content = byte_view(data)
    check_size(len(content), path)
    first, number, ino = bytes(content[:SPAN_BYTES]), 0, 0

    async def judge() -> TreeTransaction:
        nonlocal ino
        spot, now = await resolve_path(tree, path, timeout, follow=not exclusive), time.time_ns()
        inode = spot.inode
        if if_etag is not None and (inode is None or format_etag(inode.ino, spot.version) != if_etag):
            raise etag_mismatch(f"{path!r} no longer has the expected etag, so it was not written.")
        if inode is None or exclusive:
            ino = number or await allocate_number(tree, timeout)
            new = rules.new_inode(spot, tree.who, ino, stat.S_IFREG | (mode & 0o7777), now)
            return rules.create(spot, tree.who, new._replace(size=len(content)), first, now)
        if inode.is_directory:
            refuse(errno.EISDIR, path)
        check_access(inode, tree.who, WRITE, path)
        ino, change = inode.ino, TreeTransaction()
        change.rely_on(spot)
        new = rules.with_new_content(inode, len(content), number or await allocate_number(tree, timeout), now)
        change.put(spot.inode_key, new, first, spot.version)
        if inode.has_parts:
            change.orphans.append(inode)
        return change

    if len(content) <= SPAN_BYTES:
        sequence = await apply_change(tree, judge, timeout)
        return format_etag(ino, sequence)  # The commit has set `ino`.
    await judge()  # Report errors before staging any data.
    number = await allocate_number(tree, timeout)
    await write_spans(tree.session, number, content, timeout)
    try:
        sequence = await apply_change(tree, judge, timeout)
    except (OSError, PreconditionFailed) as error:
        if isinstance(error, PreconditionFailed) or is_refusal(error):
            await drop_staged_data(tree, number, timeout)
        raise
    return format_etag(ino, sequence)


async def truncate_path(tree: TreeContext, path: AnyPath, size: int, timeout: TimeLimit) -> None:
    """Set the size of a file."""
    path = path_text(path)
    check_writable(tree)
    spot = (await resolve_existing(tree, path, timeout))[0].spot
    assert spot.inode is not None
    if spot.inode.is_directory:
        refuse(errno.EISDIR, path)
    check_access(spot.inode, tree.who, WRITE, path)
    await TreeFile(tree, path, spot.inode_key, spot.inode.ino).truncate(size, timeout=timeout)


async def open_path(tree: TreeContext, path: AnyPath, flags: int, mode: int, timeout: TimeLimit) -> TreeFile:
    """Open a file with the flags of `os.open`."""
    path = path_text(path)
    wants_write = flags & os.O_ACCMODE != os.O_RDONLY
    if wants_write or flags & os.O_CREAT:
        check_writable(tree)
    exclusive, number = bool(flags & os.O_EXCL), 0
    if flags & os.O_CREAT and (exclusive or (await resolve_path(tree, path, timeout)).inode is None):
        number = await allocate_number(tree, timeout)
    with tree.names.writers.opening(number, is_writer=bool(number) and wants_write):
        if number:
            await _create_empty_file(tree, path, number, mode, timeout, exclusive=exclusive)
        return await _open_existing(tree, path, flags, timeout)


async def _open_existing(tree: TreeContext, path: str, flags: int, timeout: TimeLimit) -> TreeFile:
    arrival, inode = await resolve_existing(tree, path, timeout)
    if inode.is_directory:
        refuse(errno.EISDIR, path)
    access = {os.O_RDONLY: READ, os.O_WRONLY: WRITE}.get(flags & os.O_ACCMODE, READ | WRITE)
    check_access(inode, tree.who, access, path)
    is_writer = bool(access & WRITE)
    file = TreeFile(tree, path, arrival.spot.inode_key, inode.ino, is_writer=is_writer)
    tree.names.begin(inode.ino)
    with tree.names.writers.opening(inode.ino, is_writer=is_writer):
        if flags & os.O_TRUNC and is_writer and inode.size:
            await file.truncate(0, timeout=timeout)
        if is_writer:
            tree.names.writers.begin(inode.ino)
    return file


async def _create_empty_file(
    tree: TreeContext, path: AnyPath, number: int, mode: int, timeout: TimeLimit, *, exclusive: bool
) -> None:
    """Create an empty file with the inode `number`, unless the path exists."""

    async def judge() -> TreeTransaction | None:
        spot, now = await resolve_path(tree, path, timeout, follow=not exclusive), time.time_ns()
        if spot.inode is not None and not exclusive:
            return None
        inode = rules.new_inode(spot, tree.who, number, stat.S_IFREG | (mode & 0o7777), now)
        return tree.names.writers.mark(rules.create(spot, tree.who, inode, b"", now), (number,))

    await apply_change(tree, judge, timeout)
