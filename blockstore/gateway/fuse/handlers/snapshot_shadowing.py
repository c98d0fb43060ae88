"""Letting programs create a real `.snapshots`, which hides the virtual one.

The virtual directory gives way to a program that creates its name, and programs do that in three ways:

- They create it without looking, as `mkdir`, `mv` and `tar` do. Their lookup finds nothing.
- They look first, as `git` and `rsync` do. If no snapshot contains the directory, they find nothing either.
- Otherwise they see a directory, and create an entry in it or set its modification time. That request fails
  with ESTALE, so the kernel resolves the path again, and this lookup creates the real directory. A caller
  whose path does not lead through the name, such as one that has entered the directory, gets EROFS instead.

Nothing here concerns a request in or below a snapshot, which `MountState.writable` refuses.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from blockstore.bounded_cache import BoundedDict
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import SNAPSHOTS, FuseNode
from blockstore.gateway.fuse.handlers.snapshot_directories import SnapshotDirectories
from blockstore.gateway.fuse.lookup_intents import IntentKind, read_intent
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import MountState, Reply
from blockstore.models.tree_rules import refuse

FILLING_OPS = (FuseOp.CREATE, FuseOp.MKDIR, FuseOp.MKNOD, FuseOp.SYMLINK, FuseOp.SETATTR)
RETRY_SECONDS = 5.0
"""How long the kernel may take to repeat a call. It does not repeat one that names a descriptor."""
RETRIES_MAX = 1_024

_Handler = Callable[[FuseRequest], Awaitable[Reply]]


class _ExpectedRetry(NamedTuple):
    deadline: float
    owner: tuple[int, int] | None  # the user and group for the new directory, or None for its parent's


class SnapshotShadowing:
    def __init__(self, mounted: MountState, snapshots: SnapshotDirectories, make_directory: _Handler) -> None:
        self._state, self._snapshots, self._make_directory = mounted, snapshots, make_directory
        self._retries: BoundedDict[tuple[int, int], _ExpectedRetry] = BoundedDict(RETRIES_MAX)
        """The calls that the kernel is about to repeat, by thread and parent directory."""

    async def fetch_is_visible(self, parent: FuseNode, thread: int) -> bool:
        """Return True if a thread's lookup should find the virtual `.snapshots` of a live directory."""
        if self._state.is_fixed:
            return True
        kind, next_name = await read_intent(thread)
        if kind is IntentKind.CREATE:  # `mkdir -p .snapshots/NAME/new` means to write into a snapshot
            return await self._snapshots.fetch_is_entry(next_name)
        return kind is IntentKind.USE or await self._snapshots.fetch_is_contained(parent.ino)

    async def respond(self, handler: _Handler, r: FuseRequest) -> Reply:
        """Run the handler of one of `FILLING_OPS`, unless the request asks for a real `.snapshots`."""
        node = self._state.nodes.find(r.node)
        if node.is_snapshot_list and not node.is_time_list and _fills_directory(r):
            if self._take_retry(r.pid, node.ino) is not None:
                refuse(errno.EROFS)
            owner = None if r.op == FuseOp.SETATTR else (r.uid, r.gid)
            self._retries.keep(
                (r.pid, node.ino), _ExpectedRetry(self._state.access.now() + RETRY_SECONDS, owner)
            )
            refuse(errno.ESTALE)
        return await handler(r)

    async def create_if_retried(self, parent: FuseNode, lookup: FuseRequest) -> None:
        """Create a real `.snapshots` if this lookup repeats a call that has tried to fill the virtual one."""
        if parent.access.at or (retry := self._take_retry(lookup.pid, parent.ino)) is None:
            return
        inode = await self._state.inode(parent)  # the kernel has checked the call against these permissions
        uid, gid = retry.owner or (inode.uid, inode.gid)
        body = p.MKDIR_IN.pack(stat.S_IMODE(inode.mode), 0) + SNAPSHOTS + b"\0"
        with suppress(FileExistsError):
            reply = await self._make_directory(
                lookup._replace(op=FuseOp.MKDIR, uid=uid, gid=gid, body=memoryview(body))
            )
            assert isinstance(reply, bytes)
            self._state.nodes.forget(p.ENTRY_OUT.unpack_from(reply)[0], 1)
            self._state.invalidate_attributes(parent.id)

    def _take_retry(self, thread: int, ino: int) -> _ExpectedRetry | None:
        retry = self._retries.pop((thread, ino), None)
        return retry if retry is not None and self._state.access.now() <= retry.deadline else None


def _fills_directory(r: FuseRequest) -> bool:
    """Return False for `chmod`, `chown` and `touch`, with which users try to make snapshots writable."""
    if r.op != FuseOp.SETATTR:
        return True
    return bool(p.SETATTR_IN.unpack_from(r.body)[0] & (p.VALID_MTIME | p.VALID_MTIME_NOW) == p.VALID_MTIME)
