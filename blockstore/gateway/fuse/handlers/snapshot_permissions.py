"""Applying the present permissions of directories to what is reached through `.snapshots`.

A `.snapshots` and its `.by-time` have the permissions of their directory. A directory below them grants only
what it granted in the snapshot and, if its inode number still exists, also grants now.

The kernel does the checking, because only it knows the caller's groups and ID mapping, and it serves cached
names and pages without a request. It checks every directory of a path, so it suffices that the attributes of
directories expire like live ones. Every reply must carry the limited attributes, since all users share them.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable

from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.handlers.attributes import encode_xattrs
from blockstore.gateway.fuse.permission_limits import limit_permissions
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import ATTRIBUTE_CACHE_NANOSECONDS, MountState, Reply
from blockstore.models.tree import ROOT, Inode, inode_key
from blockstore.models.tree_acls import ACCESS_ACL

PERMISSION_OPS = frozenset({FuseOp.GETATTR, FuseOp.GETXATTR, FuseOp.LISTXATTR})
_ACCESS_ACL_NAME = os.fsencode(ACCESS_ACL) + b"\0"


def follows_live_tree(mounted: MountState, node: FuseNode) -> bool:
    """Return True if the permissions of a virtual directory, and those below it, depend on the live tree."""
    return node.is_snapshot_list or (node.via is not None and mounted.permissions.allow_other)


class SnapshotPermissions:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted

    def is_query(self, r: FuseRequest) -> bool:
        """Return True if the request reads permissions that depend on the live tree."""
        if r.op not in PERMISSION_OPS or not follows_live_tree(self._state, self._state.nodes.find(r.node)):
            return False
        return r.op != FuseOp.GETXATTR or r.body[p.GETXATTR_IN.size :] == _ACCESS_ACL_NAME

    async def respond(self, r: FuseRequest) -> Reply:
        """Handle a request for which `is_query` holds."""
        node = self._state.nodes.find(r.node)
        inode = await self._fetch_inode(node)
        if r.op != FuseOp.GETATTR:
            return encode_xattrs(r, inode)
        return p.ATTRIBUTES_OUT.pack(0, ATTRIBUTE_CACHE_NANOSECONDS, 0) + p.encode_attributes(inode, node.id)

    async def look_up(self, handler: Callable[[FuseRequest], Awaitable[Reply]], r: FuseRequest) -> Reply:
        """Run the handler of LOOKUP, and limit the permissions in its reply."""
        reply, nodes = await handler(r), self._state.nodes
        assert isinstance(reply, bytes)
        number, _, name_seconds, *_ = p.ENTRY_OUT.unpack_from(reply)
        if not number or not follows_live_tree(self._state, node := nodes.find(number)):
            return reply
        try:
            inode = await self._fetch_inode(node)
        except OSError, BlockStoreError:
            nodes.forget(number, 1)
            raise
        return p.encode_entry(inode, number, 0, name_seconds, ATTRIBUTE_CACHE_NANOSECONDS)

    async def _fetch_inode(self, node: FuseNode) -> Inode:
        """Return the inode that the kernel must check."""
        inode, present = await self._state.inode(node), await self._fetch_present(node.ino)
        if present is None:
            return inode
        if node.is_snapshot_list:
            xattrs = {name: value for name, value in present.xattrs.items() if name == ACCESS_ACL}
            return inode._replace(mode=present.mode, uid=present.uid, gid=present.gid, xattrs=xattrs)
        assert node.via is not None
        ancestors: list[Inode] = []
        if present.parent != inode.parent:  # the kernel has checked only the path that the caller has used
            checked = await self._fetch_lineage(inode.parent) | await self._fetch_lineage(
                node.via.directory_ino
            )
            lineage = await self._fetch_lineage(present.parent)
            ancestors = [ancestor for ino, ancestor in lineage.items() if ino not in checked]
        return limit_permissions(
            inode, present, ancestors, enforces_acls=self._state.permissions.enforces_acls
        )

    async def _fetch_lineage(self, ino: int) -> dict[int, Inode]:
        """Return a live directory and its ancestors by their numbers, or nothing if it no longer exists."""
        lineage: dict[int, Inode] = {}
        while ino not in lineage and (directory := await self._fetch_present(ino)) is not None:
            lineage[ino] = directory
            ino = ino if ino == ROOT else directory.parent
        return lineage

    async def _fetch_present(self, ino: int) -> Inode | None:
        access, key = self._state.access, inode_key(ino)
        seen = access.find_cached_inode(key) or (await access.fetch([key]))[0]
        return seen.inode if seen is not None and seen.inode.is_directory else None
