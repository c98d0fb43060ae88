"""Request dispatch for a mount with `--export`.

Before a request is handled, the nodes that it names are restored. Before its reply is sent, new nodes are
written to the ledger. The kernel opens a file handle with a LOOKUP of `.` in the node. It then connects a
directory to the root: it looks up `..`, and lists that parent to learn the directory's name.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.client.history import fetch_snapshots
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode, content_stamp
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, ResolvedEntry
from blockstore.gateway.fuse.export.node_ids import ENTRY_OPS, stamp_generation
from blockstore.gateway.fuse.export.nodes import ExportedNodeTable
from blockstore.gateway.fuse.handlers.locks import LockHandlers
from blockstore.gateway.fuse.operations import FuseDispatcher
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import MountState, Reply, snapshot_list_inode
from blockstore.models.tree import ROOT, Inode, inode_key
from blockstore.models.tree_rules import refuse

PRUNE_SECONDS = 3_600.0
"""How often the entries of deleted snapshots are removed from the ledger."""

_OPS_WITHOUT_NODE = frozenset((
    FuseOp.INIT, FuseOp.DESTROY, FuseOp.STATFS, FuseOp.FORGET, FuseOp.BATCH_FORGET, FuseOp.RELEASEDIR,
))  # fmt: skip
_DOTS = (b".\0", b"..\0")


CALLERS_MAX = 1_024
CALLER_SECONDS = 1.0
"""How long a caller's name is cached. Its PID may be reused."""
BUSY_POLL_SECONDS = 0.001


class NfsConsistency:
    """Close-to-open consistency for the clients of the kernel's NFS server (nfsd).

    A local process gets the current file because OPEN queries the owner. An NFS client's open reaches the
    mount only as a GETATTR, since nfsd keeps files open, and the client caches what it reads until the
    attributes change. For nfsd, GETATTR therefore queries the owner, and replies only after the kernel has
    dropped the pages of older versions.
    """

    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._callers: BoundedDict[int, tuple[bool, float]] = BoundedDict(CALLERS_MAX)
        mounted.cached_lookups.uses_handles = self._is_nfsd

    def must_revalidate(self, r: FuseRequest) -> bool:
        """Return True for a GETATTR of nfsd whose result another client may have changed."""
        if r.op != FuseOp.GETATTR or self._state.is_alone:
            return False
        node = self._state.nodes.find(r.node)
        if node.access.at or node.is_snapshot_list or node.removed_inode is not None or _is_orphan(node):
            return False
        return (node.file is None or node.file.is_clean) and self._is_nfsd(r.pid)

    def check_exists(self, r: FuseRequest) -> None:
        """Raise ESTALE if nfsd reads or writes a file that another client is known to have deleted."""
        if r.op in (FuseOp.READ, FuseOp.WRITE):
            node = self._state.nodes.find(r.node)
            is_deleted = node.file is not None and not node.file.inode.links and not _is_orphan(node)
            if is_deleted and self._is_nfsd(r.pid):
                refuse(errno.ESTALE)

    async def fetch_inode(self, node: FuseNode) -> Inode:
        """Return the node's current inode. Raise ESTALE if it is deleted and not open here."""
        result = await node.access.find(node)
        # A file without changes is locked only briefly, but cannot adopt a version meanwhile.
        while (file := node.file) is not None and file.is_clean and file.busy.locked():  # noqa: ASYNC110
            await trio.sleep(BUSY_POLL_SECONDS)
        if file is None:
            return refuse(errno.ESTALE) if result is None else result[1].inode
        if not file.is_clean:
            return file.inode
        if result is None:
            return await self._note_deleted(file)
        file.adopt(result[1])
        inode = file.inode  # a later version may be adopted before its pages are dropped
        if content_stamp(inode) != node.cached:
            await self._state.drop_pages(node)
            node.cached = content_stamp(inode)
        return inode

    async def _note_deleted(self, file: OpenFile[FuseNode]) -> Inode:
        """Give the file no links. ESTALE would fail a client's CLOSE, and nfsd would keep the file open."""
        if file.inode.links:
            file.inode = file.inode._replace(links=0)
            file.node.cached = None
            await self._state.invalidate_data(file.node.id)
        return file.inode

    def _is_nfsd(self, pid: int) -> bool:
        now = self._state.access.now()
        is_nfsd, expires_at = self._callers.get(pid, (False, now))
        if now >= expires_at:
            try:
                is_nfsd = Path(f"/proc/{pid}/comm").read_bytes() == b"nfsd\n"
            except OSError:  # the caller has exited, or is in another PID namespace
                is_nfsd = False
            self._callers.keep(pid, (is_nfsd, now + CALLER_SECONDS))
        return is_nfsd


def _is_orphan(node: FuseNode) -> bool:
    """Return True for an open file that this mount has removed.

    An NFS client opens files by their handles, so it must learn that another client has removed one, even if
    this mount holds it.
    """
    return node.storage_key.startswith(b"g") and not node.is_unlinked_elsewhere


def find_node_ids(r: FuseRequest) -> tuple[int, ...]:
    """Return the IDs of the nodes that a request's handler needs."""
    if r.op in _OPS_WITHOUT_NODE or not r.node:
        return ()
    if r.op in (FuseOp.RENAME, FuseOp.RENAME2, FuseOp.LINK):
        return r.node, p.LINK_IN.unpack_from(r.body)[0]  # all three begin with the second node
    if r.op == FuseOp.COPY_FILE_RANGE:
        return r.node, p.COPY_IN.unpack_from(r.body)[2]
    return (r.node,)


class ExportDispatcher(FuseDispatcher):
    def __init__(
        self,
        mounted: MountState,
        space: Callable[[], Awaitable[tuple[int, int]]],
        locks: LockHandlers | None = None,
    ) -> None:
        super().__init__(mounted, space, locks)
        assert isinstance(mounted.nodes, ExportedNodeTable)
        self._nodes = mounted.nodes
        self._nodes.fetch_snapshot = self._snapshots.fetch_access
        self._look_up_name = self._handlers[FuseOp.LOOKUP]
        self._handlers[FuseOp.LOOKUP] = self._look_up
        self._nfs = NfsConsistency(mounted)
        self._get_cached_attributes = self._handlers[FuseOp.GETATTR]
        self._handlers[FuseOp.GETATTR] = self._get_attributes

    async def maintain(self) -> None:
        """Keep the ledger up to date until cancelled, and then close it."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._nodes.locator.follow)
                while True:
                    with suppress(BlockStoreError):
                        await self._prune_snapshots()
                    await trio.sleep(PRUNE_SECONDS)
        finally:
            self._nodes.ledger.close()

    async def _prune_snapshots(self) -> None:
        if recorded := set(self._nodes.ledger.read_snapshots()):
            snapshots = await fetch_snapshots(self._state.tree.session, TIMEOUT_SECONDS)
            existing = {snapshot.sequence for snapshot in snapshots}
            self._nodes.ledger.remove_snapshots(recorded - existing)

    def is_cancellable(self, r: FuseRequest) -> bool:
        return _is_dot_lookup(r) or super().is_cancellable(r)  # opening a handle may scan the tree

    def handle_now(self, r: FuseRequest) -> Reply | None:
        if _is_dot_lookup(r) or any(number not in self._nodes for number in find_node_ids(r)):
            return None
        if self._nfs.must_revalidate(r):
            return None
        self._nfs.check_exists(r)
        reply = super().handle_now(r)
        return None if reply is None else self._finish(r, reply)

    async def respond(self, r: FuseRequest) -> Reply:
        numbers = find_node_ids(r)
        with self._nodes.pinned(numbers):
            reply = None
            if any(number not in self._nodes for number in numbers):
                # The kernel will send a FORGET for any node in a request, except for one that it is probing.
                is_probe = r.op == FuseOp.LOOKUP and bytes(r.body) == b".\0"
                for number in numbers:
                    await self._nodes.resolve(number, 0 if is_probe else 1)
                reply = self.handle_now(r)  # some requests are only handled there
            if r.op == FuseOp.OPEN:
                _check_linked(self._nodes.find(r.node))
            return self._finish(r, await super().respond(r)) if reply is None else reply

    def _finish(self, r: FuseRequest, reply: Reply) -> Reply:
        self._nodes.save()
        if r.op in ENTRY_OPS or r.op == FuseOp.READDIRPLUS:
            assert isinstance(reply, bytes)
            return stamp_generation(r.op, reply, self._nodes.generation)
        return reply

    async def _get_attributes(self, r: FuseRequest) -> Reply:
        if not self._nfs.must_revalidate(r):
            return await self._get_cached_attributes(r)
        node = self._nodes.find(r.node)
        return self._state.attributes(node, await self._nfs.fetch_inode(node))

    # --- `.` and `..`

    async def _look_up(self, r: FuseRequest) -> Reply:
        """Handle LOOKUP, including that of `.` and `..`."""
        if not _is_dot_lookup(r):
            return await self._look_up_name(r)
        node = self._nodes.find(r.node)
        if bytes(r.body) == b"..\0":
            return await self._look_up_parent(node)
        inode = await self._state.inode(node)
        _check_linked(node)
        node.n_lookups += 1
        return p.encode_entry(inode, node.id, 0)

    async def _look_up_parent(self, node: FuseNode) -> bytes:
        if node.is_time_list:
            parent = self._note_list(node.ino)
        elif node.via is not None and node.via.directory_ino == node.ino:
            parent = self._note_list(node.ino, is_by_time=node.via.name.startswith(b"@"))
        else:
            inode = await self._state.inode(node)
            if not inode.is_directory:
                refuse(errno.ENOTDIR)
            ino = node.ino if node.is_snapshot_list or node.ino == ROOT else inode.parent
            [seen] = await node.access.fetch([inode_key(ino)])
            if seen is None:
                refuse(errno.ESTALE)
            return self._state.entry(node.access, ResolvedEntry(seen.inode, inode_key(ino), 0, 0), node.via)
        return p.encode_entry(snapshot_list_inode(parent, self._state.mounted_at_ns), parent.id, 0)

    def _note_list(self, ino: int, *, is_by_time: bool = False) -> FuseNode:
        """Return the `.snapshots` or `.snapshots/.by-time` of a directory, and count one kernel lookup."""
        parent = FuseNode(ino, self._state.access, ino, inode_key(ino), is_list=is_by_time)
        return self._nodes.note_snapshot_list(parent)


def _is_dot_lookup(r: FuseRequest) -> bool:
    return r.op == FuseOp.LOOKUP and r.body in _DOTS


def _check_linked(node: FuseNode) -> None:
    """Raise ESTALE for an unlinked file that is not open here. Another client may be deleting its data."""
    if node.file is None and (node.storage_key.startswith(b"g") or node.removed_inode is not None):
        refuse(errno.ESTALE)
