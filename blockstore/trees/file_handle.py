"""Open file handles in a file tree, which stay valid across renames and unlinks."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress

from blockstore.arguments.boundary import check_methods
from blockstore.arguments.buffers import view_data
from blockstore.arguments.sizes import Size, to_size_bytes
from blockstore.client.retry import ConflictRetry
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import InvalidArgumentType, PreconditionFailed, in_use
from blockstore.ids import MiB
from blockstore.models.tree import Inode, decode_inode, inode_key, orphan_key
from blockstore.models.tree_rules import refuse
from blockstore.public import public
from blockstore.trees.content.reading import read_file
from blockstore.trees.content.writing import (
    FileWriteCache,
    OpenFileLocation,
    append,
    truncate_file,
    write_runs,
)
from blockstore.trees.context import TreeContext, check_held_locks, ensure_upgraded, walk_path
from blockstore.trees.orphans import fetch_keeps_spans, find_holder, release_orphan
from blockstore.trees.storage import LOOKUP_ATTEMPTS_MAX, check_size, is_stored_at

BYTES_PER_COMMIT = 8 * MiB


@public("blockstore.aio")
@check_methods
class TreeFile:
    """An open file in a file tree, as returned by `FileTree.open_file`.

    The file stays usable if it is renamed or removed through the same `FileTree`. If another client renames
    or removes it, operations may raise `OSError` with `ESTALE`. So does a partial read after the content was
    replaced atomically, because it would continue the old version with the new one.

    Attributes:
        path: The path at which the file was opened.
    """

    def __init__(
        self,
        tree: TreeContext,
        path: str,
        home: bytes,
        ino: int,
        known: deque[FileWriteCache] | None = None,
        *,
        is_writer: bool = False,
    ) -> None:
        """Create a handle. `known` shares the write cache of earlier handles for the same file."""
        self._tree, self.path, self._home, self._ino = tree, path, home, ino
        self._data = 0  # The data number of the content that this handle reads, once it has seen one.
        self._is_writer = is_writer  # Whether the handle counts among the `OpenWriters`.
        self._write_cache = deque[FileWriteCache](maxlen=1) if known is None else known

    @property
    def _session(self) -> VolumeSession:
        return self._tree.session

    async def _relocate(self, timeout: TimeLimit) -> None:
        """Find the file's storage key after a rename, link or unlink. Raise `ESTALE` if the file is gone."""
        moved = self._tree.names.moved.get(self._ino)
        for key in (*(() if moved is None else (moved,)), inode_key(self._ino), orphan_key(self._ino)):
            [result] = await self._session.look_up_many(
                [key], [(0, 0)], self._tree.at, timeout, 1, want_meta=True
            )
            if result is not None and is_stored_at(decode_inode(result.meta, self.path), self._ino, key):
                self._home = key
                return
        try:
            spot = (await walk_path(self._tree, self.path, timeout)).spot
        except OSError:
            refuse(errno.ESTALE, self.path)
        if spot.inode is None or spot.inode.ino != self._ino:
            refuse(errno.ESTALE, self.path)
        self._home = spot.inode_key

    async def _inode(self, timeout: TimeLimit) -> Inode:
        """Fetch the file's current inode."""
        inode = (await self._read(0, 0, timeout))[0]
        self._data = self._data or inode.data
        return inode

    async def _read(self, start: int, end: int, timeout: TimeLimit) -> tuple[Inode, bytes]:
        """Return the inode and a byte range, relocating a moved file or raising ESTALE."""
        for _ in range(3):
            result = await self._read_stored(start, end, timeout)
            if result is not None and is_stored_at(result[0], self._ino, self._home):
                return result
            await self._relocate(timeout)
        return refuse(errno.ESTALE, self.path)

    async def _read_stored(self, start: int, end: int, timeout: TimeLimit) -> tuple[Inode, bytes] | None:
        """Read the inode and a byte range at the last known key, retrying on concurrent changes."""
        for _ in range(LOOKUP_ATTEMPTS_MAX):
            with suppress(PreconditionFailed):  # The file changed during the read.
                return await read_file(self._tree, self._home, start, end, timeout)
        if not await fetch_keeps_spans(self._session, self._tree.names, self._home, self._ino, timeout):
            refuse(errno.ESTALE, self.path)
        raise in_use(f"Cannot read {self.path} because other clients keep modifying it.")

    async def size(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> int:
        """Return the current size in bytes."""
        return (await self._inode(timeout)).size

    async def stat(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> os.stat_result:
        """Return the status of the file, like `os.fstat`."""
        return stat_of(await self._inode(timeout))

    async def read(self, start: int, length: int, *, timeout: TimeLimit = OPERATION_SECONDS) -> bytes:
        """Read up to `length` bytes at offset `start`."""
        inode, data = await self._read(start, start + length, timeout)
        if self._data not in (0, inode.data) and (start or length < inode.size):
            raise OSError(errno.ESTALE, "The file was replaced while it was open. Open it again", self.path)
        self._data = inode.data
        return data

    async def write(self, start: int, data: memoryview, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Write `data` at offset `start`.

        The data is durable when this method returns. Large writes are applied in steps of 8 MiB, so a failed
        write may have been applied partly or completely.
        """
        data = byte_view(data)
        if start < 0:
            refuse(errno.EINVAL, self.path)
        check_size(start + len(data), self.path)
        for at in range(0, len(data), BYTES_PER_COMMIT):
            run = (start + at, bytes(data[at : at + BYTES_PER_COMMIT]))
            await self._retry(lambda run=run: self._write_run(run, timeout), timeout)  # type: ignore[misc]

    async def _write_run(self, run: tuple[int, bytes], timeout: TimeLimit) -> bool:
        """Try once to write an (offset, data) pair, and return whether it was committed."""
        location = await self._locate(timeout)
        with self._writing() as cache:
            return await write_runs(self._session, location, [run], time.time_ns(), timeout, cache)

    async def append(self, data: memoryview, *, timeout: TimeLimit = OPERATION_SECONDS) -> int:
        """Append `data` to the file.

        The data is durable when this method returns. Concurrent appends never overwrite each other, and an
        append of up to 8 MiB is not interleaved with others. A failed append may have been applied partly or
        completely.

        Returns:
            The offset just after the appended data.
        """
        data = byte_view(data)
        if not data:
            return await self.size(timeout=timeout)
        ends: list[int] = []
        for at in range(0, len(data), BYTES_PER_COMMIT):
            part = bytes(data[at : at + BYTES_PER_COMMIT])
            await self._retry(lambda part=part: self._append(part, ends, timeout), timeout)  # type: ignore[misc]
        return ends[-1]

    async def _append(self, data: bytes, ends: list[int], timeout: TimeLimit) -> bool:
        """Try once to append `data`; on success, add the new end to `ends` and return True."""
        location = await self._locate(timeout)
        with self._writing() as cache:
            end = await append(self._session, location, data, time.time_ns(), timeout, cache)
        if end is not None:
            ends.append(end)
        return end is not None

    @contextmanager
    def _writing(self) -> Generator[FileWriteCache]:
        """Borrow the write cache. If another write is using it, start with an empty one."""
        try:
            cache = self._write_cache.pop()
        except IndexError:
            cache = FileWriteCache()
        try:
            yield cache
        finally:
            self._write_cache.append(cache)

    async def _locate(self, timeout: TimeLimit) -> OpenFileLocation:
        """Return the file's location and the guards that a write to it needs."""
        await ensure_upgraded(self._tree, timeout)
        names = self._tree.names
        return OpenFileLocation(self._home, self._ino, self.path, names.guards(), writers=names.writers)

    async def truncate(self, size: Size, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Set the size of the file to `size` bytes. If the file grows, the new range reads as zeros."""
        size = to_size_bytes(size)
        if size < 0:
            refuse(errno.EINVAL, self.path)
        check_size(size, self.path)
        await self._retry(lambda: self._try_truncate(size, timeout), timeout)

    async def _try_truncate(self, size: int, timeout: TimeLimit) -> bool:
        """Try once to set the file's size, and return whether it was committed."""
        return await truncate_file(self._session, await self._locate(timeout), size, time.time_ns(), timeout)

    async def _retry(self, attempt: Callable[[], Awaitable[bool]], timeout: TimeLimit) -> None:
        """Repeat `attempt` with backoff until it succeeds, checking held locks after each failure."""
        retry, started_at = ConflictRetry(self._session.cluster, self.path, timeout), time.time()
        while not await self._attempt(attempt):
            await check_held_locks(self._tree, timeout)
            await retry.pause()
        self._tree.names.renew_hold(self._ino, started_at)

    async def _attempt(self, attempt: Callable[[], Awaitable[bool]]) -> bool:
        """Run `attempt` once, returning False on a conflict or after relocating a moved file."""
        try:
            return await attempt()
        except PreconditionFailed:  # The data that the write was based on has changed.
            return False
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            await self._relocate(OPERATION_SECONDS)
            return False

    async def close(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Close the file. If it was removed while open, closing the last handle deletes its data."""
        was_writer, self._is_writer = self._is_writer, False
        is_held = was_writer and self._tree.names.writers.end(self._ino)
        if self._tree.names.close(self._ino):
            await self._clear(timeout=timeout)
        if is_held:
            await self._send_closes(timeout=timeout)

    async def _send_closes(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        await self._tree.names.writers.send_closes(self._session, timeout)

    async def _clear(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Release the file, which is unlinked and closed. Its data is deleted unless a mount holds it."""
        await release_orphan(self._session, self._ino, find_holder(self._session, self._tree.names), timeout)


def byte_view(data: bytes | bytearray | memoryview) -> memoryview:
    """Return a flat view of a program's buffer, which is copied only if it is not contiguous."""
    try:
        view = view_data(data)
    except TypeError:
        raise InvalidArgumentType(f"Data for a file must be bytes-like, not {type(data).__name__}.") from None
    return view.cast("B") if view.c_contiguous else memoryview(bytes(view))


def stat_of(inode: Inode) -> os.stat_result:
    """Convert an inode to an `os.stat_result`."""
    atime, mtime, ctime = inode.atime, inode.mtime, inode.ctime
    extra_fields = {
        "st_atime": atime / 1e9, "st_mtime": mtime / 1e9, "st_ctime": ctime / 1e9,
        "st_atime_ns": atime, "st_mtime_ns": mtime, "st_ctime_ns": ctime,
        "st_blksize": 4_096, "st_blocks": -(-inode.size // 512),
        "st_rdev": inode.parent if inode.mode & stat.S_IFCHR else 0,  # Block devices also have this bit.
    }  # fmt: skip
    whole_seconds = atime // 10**9, mtime // 10**9, ctime // 10**9
    return os.stat_result(
        (inode.mode, inode.ino, 0, inode.links, inode.uid, inode.gid, inode.size, *whole_seconds),
        extra_fields,
    )
