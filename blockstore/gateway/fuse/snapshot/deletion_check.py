"""Detection of a mounted snapshot's deletion, which neither its index nor the kernel's cache would notice.

Only requests start a check, so an idle mount lets its volume sleep. A busy mount never waits for a check.
After a pause, requests wait briefly for one, and are then served even if the owner has not responded.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from blockstore.errors import BlockStoreError, PermissionDenied
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.models.tree import ROOT
from blockstore.models.tree_rules import refuse

CHECK_SECONDS = 1.0
PAUSE_SECONDS = 3.0
"""The age of the last check from which requests wait for the next one."""
WAIT_SECONDS = 2.0

_READING_OPS = frozenset({
    FuseOp.LOOKUP, FuseOp.OPEN, FuseOp.READ, FuseOp.READLINK, FuseOp.LSEEK, FuseOp.OPENDIR, FuseOp.READDIR,
    FuseOp.READDIRPLUS,
})  # fmt: skip


def _needs_snapshot(r: FuseRequest) -> bool:
    """Return False for the requests with which files are closed and the tree is unmounted."""
    return r.op in _READING_OPS or (r.op == FuseOp.GETATTR and r.node != ROOT)


class DeletionCheck:
    def __init__(self, fetch_exists: Callable[[], Awaitable[bool]]) -> None:
        self._fetch_exists = fetch_exists
        self._checked_at = self._wait_until = trio.current_time()
        self._requested, self._finished = trio.Event(), trio.Event()
        self._error_code = 0

    def admit_now(self, r: FuseRequest) -> bool:
        """Return False if the request must wait in `admit`. Raise OSError to fail it."""
        if not _needs_snapshot(r):
            return True
        now = trio.current_time()
        if now - self._checked_at >= CHECK_SECONDS and not self._requested.is_set():
            self._requested.set()
            if now - self._checked_at >= PAUSE_SECONDS and self._error_code != errno.ESTALE:
                self._wait_until = now + WAIT_SECONDS
        if now < self._wait_until:
            return False
        if self._error_code:
            refuse(self._error_code)
        return True

    async def admit(self, r: FuseRequest) -> None:
        """Return when the request may be served. Raise OSError to fail it."""
        while not self.admit_now(r):
            with trio.move_on_at(self._wait_until):
                await self._finished.wait()

    async def run_until_deleted(self) -> None:
        """Perform the checks that requests start."""
        while self._error_code != errno.ESTALE:
            await self._requested.wait()
            with suppress(BlockStoreError):  # The last result stands while the owner is unreachable.
                try:
                    self._error_code = 0 if await self._fetch_exists() else errno.ESTALE
                except PermissionDenied:
                    self._error_code = errno.EACCES
            self._checked_at = self._wait_until = trio.current_time()
            self._finished.set()
            self._requested, self._finished = trio.Event(), trio.Event()
