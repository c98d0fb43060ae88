"""Close-to-open consistency for the clients of the kernel's NFS server (nfsd).

A local process gets the current file because OPEN queries the owner. An NFS client's open reaches the mount
only as a GETATTR, since nfsd keeps files open, and the client caches what it reads until the attributes
change. For nfsd, GETATTR therefore queries the owner, and replies only after the kernel has dropped the pages
of older versions.
"""

from __future__ import annotations

import errno
from pathlib import Path

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.gateway.fuse.cache.nodes import FuseNode, content_stamp
from blockstore.gateway.fuse.cache.open_file import OpenFile
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import Inode
from blockstore.models.tree_rules import refuse

CALLERS_MAX = 1_024
CALLER_SECONDS = 1.0
"""How long a caller's name is cached. Its PID may be reused."""
BUSY_POLL_SECONDS = 0.001


class NfsConsistency:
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
    return node.storage_key.startswith(b"g")
