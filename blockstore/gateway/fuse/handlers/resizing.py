"""Truncation and `fallocate`.

A change of size or a hole is stored before it is acknowledged (invariant 16). If it were buffered, it would
later erase what other mounts have written in the meantime.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Awaitable, Callable

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.protocol import FuseRequest
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree_rules import refuse

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16


async def truncate(mounted: MountState, node: FuseNode, size: int, now: int, pid: int | None = None) -> None:
    """Set the file's size. Pass the caller's `pid` if it has named the file by its path."""
    if pid is not None:
        await mounted.cached_lookups.verify(pid, node.ino)
    file = node.file
    if file is None:
        result = await mounted.access.find(node)
        if result is None:
            refuse(errno.ESTALE)
        file = node.file or OpenFile(mounted.access, node, *result[1])
    await file.resize(size, now)
    if not file.n_open:
        await file.flush()
    mounted.incomplete.note_truncation(node.ino, size)


async def allocate(
    mounted: MountState, fetch_space: Callable[[], Awaitable[tuple[int, int]]], r: FuseRequest
) -> bytes:
    """Handle FALLOCATE by zeroing a range or growing the file; no space is reserved."""
    number, start, length, mode, _ = p.FALLOCATE_IN.unpack_from(r.body)
    file, end = mounted.handle(number).file, start + length
    if mode & ~(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE):
        refuse(errno.EOPNOTSUPP)
    mounted.check_not_demoted()
    if file.is_shared:
        await file.revalidate()
    if not mode & PUNCH_HOLE and end > file.inode.size:
        _, free = await fetch_space()
        if end - file.inode.size > free:
            refuse(errno.ENOSPC)
    if mode & (PUNCH_HOLE | ZERO_RANGE) and start < file.inode.size:
        await file.punch(start, end, time.time_ns())
    if not mode & KEEP_SIZE:
        await file.resize(end, time.time_ns(), may_shrink=False)
    return b""
