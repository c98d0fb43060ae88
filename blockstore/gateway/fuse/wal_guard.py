"""Keeping SQLite and LMDB away from a database whose index no longer matches its files (`wal_indexes.py`).

The database and its log can be neither opened, read, changed nor synced. Pages that the kernel still has
from before the loss match the index, so they may be read. Closes and locks work, so that connections can end.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable

import trio

from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.batch_conflicts import format_path
from blockstore.gateway.fuse.lmdb_files import find_data_key
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import FuseFileHandle, MountState, Reply
from blockstore.gateway.fuse.wal_indexes import INDEX_SUFFIX, LOG_SUFFIX, build_invalid_index, is_index_key

log = logging.getLogger("blockstore.fuse")

INVALID_DATABASE = "The database has lost writes. Close all its connections."
READING_OPS = (FuseOp.READ, FuseOp.GETATTR)
"""These fail with ESTALE. SQLite reports EIO from a read as corruption, which may trigger a restore."""
_CONTENT_OPS = frozenset({FuseOp.OPEN, FuseOp.READ, FuseOp.WRITE, FuseOp.FSYNC, FuseOp.FALLOCATE})


def _find_used_nodes(r: FuseRequest) -> tuple[int, ...]:
    """Return the IDs of the nodes whose content a request uses."""
    if r.op == FuseOp.COPY_FILE_RANGE:
        return r.node, p.COPY_IN.unpack_from(r.body)[2]
    if r.op == FuseOp.SETATTR:
        return (r.node,) if p.SETATTR_IN.unpack_from(r.body)[0] & p.VALID_SIZE else ()
    if r.op == FuseOp.GETATTR:  # a read beyond the known size sends only this
        return (r.node,) if p.GETATTR_IN.unpack_from(r.body)[0] & p.GETATTR_HAS_HANDLE else ()
    return (r.node,) if r.op in _CONTENT_OPS else ()


class WalGuard:
    def __init__(self, mounted: MountState) -> None:
        self._state, self._indexes = mounted, mounted.wal_indexes
        self._indexes.on_invalid.append(self._log_invalid)
        self._releases: dict[int, trio.Event] = {}  # running releases of invalid indexes, by request ID

    def intercept(self, r: FuseRequest) -> bytes | None:
        """Return a reply or raise OSError if the request uses an invalid database, and else return None."""
        if not self._indexes.invalid:
            return None
        if r.op == FuseOp.READ:
            handle, start, n_bytes, *_ = p.READ_IN.unpack_from(r.body)
            if self._is_invalid_sqlite_index(r.node, handle):
                return build_invalid_index(start, n_bytes)
        for number in _find_used_nodes(r):
            node = self._state.nodes.find_file(number)
            if node is None or node.access.at or not self._indexes.is_invalid_file(node.storage_key):
                continue
            if r.op == FuseOp.WRITE:
                handle, start, n_bytes, write_flags, *_ = p.WRITE_IN.unpack_from(r.body)
                if self._is_invalid_sqlite_index(r.node, handle):
                    return None  # the index will be rebuilt, and no caller would get the error
                if write_flags & p.WRITE_CACHE and node.file is not None:
                    self._state.note_lost_pages(
                        node.file, start, n_bytes, OSError(errno.EIO, INVALID_DATABASE)
                    )
            raise OSError(errno.ESTALE if r.op in READING_OPS else errno.EIO, INVALID_DATABASE)
        return None

    def _is_invalid_sqlite_index(self, number: int, handle: int) -> bool:
        """Return False for LMDB, which does not validate its lock file once it has mapped it."""
        node = self._state.nodes.find_file(number)
        is_lmdb = node is not None and find_data_key(node.storage_key) is not None
        return self._indexes.is_invalid_handle(handle) and not is_lmdb

    async def respond(self, handler: Callable[[FuseRequest], Awaitable[Reply]], r: FuseRequest) -> Reply:
        """Run a request's handler unless it uses an invalid database, and track the handles of indexes."""
        if self._indexes.invalid:
            await self._order_after_releases(r)
        if (replacement := self.intercept(r)) is not None:
            return replacement
        try:
            reply = await handler(r)
        finally:
            if r.op == FuseOp.RELEASE:
                self._indexes.note_release(*p.HANDLE_IN.unpack_from(r.body))
                if (released := self._releases.pop(r.unique, None)) is not None:
                    released.set()
        if r.op not in (FuseOp.OPEN, FuseOp.CREATE):
            return self.intercept(r) or reply  # the loss may have happened while the handler waited
        assert isinstance(reply, bytes)
        number = p.OPEN_OUT.unpack_from(reply, len(reply) - p.OPEN_OUT.size)[0]
        handle = self._state.handle(number)
        if is_index_key(handle.node.storage_key) and not handle.node.access.at:
            self._note_open_index(number, handle)
        return reply

    async def _order_after_releases(self, r: FuseRequest) -> None:
        """Delay an OPEN until earlier releases of invalid indexes end. `close` does not wait for them."""
        if r.op == FuseOp.RELEASE and self._indexes.is_invalid_handle(*p.HANDLE_IN.unpack_from(r.body)):
            self._releases[r.unique] = trio.Event()
        elif r.op == FuseOp.OPEN:
            await trio.lowlevel.checkpoint()  # the tasks of requests that arrived together start in any order
            for released in list(self._releases.values()):
                await released.wait()

    def _note_open_index(self, number: int, handle: FuseFileHandle) -> None:
        """Track a handle. The first connection repairs the index and the log, which ends their marks."""
        database = handle.node.storage_key.removesuffix(INDEX_SUFFIX)
        if self._state.incomplete.marks and database not in self._indexes.databases.values():
            for file in self._state.files:
                if (
                    file.node.storage_key == database + LOG_SUFFIX
                    and not file.node.access.at
                    and handle.is_writable
                ):
                    self._state.incomplete.forget(file.node.ino)
                    self._state.incomplete.forget(handle.node.ino)
        self._indexes.note_open(number, database)

    def _log_invalid(self, database: bytes) -> None:
        log.error(
            "database_invalid path=%r remedy=%r",
            format_path(database, self._state.access.inode_cache.directory_entries),
            "Writes to this database were lost. Close all its connections, and then open it again.",
        )
