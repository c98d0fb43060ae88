"""FUSE handlers for file attributes: mode, owner, times, size, ACLs and extended attributes."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from blockstore.client.history import fetch_snapshots
from blockstore.codec.messages import SET
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.cache.batch_conflicts import ChangeIntent
from blockstore.gateway.fuse.cache.inodes import VersionedInode
from blockstore.gateway.fuse.cache.nodes import ROOT_ID, FuseNode
from blockstore.gateway.fuse.cache.tree_access import UNREACHABLE_ERRORS
from blockstore.gateway.fuse.handlers.resizing import truncate
from blockstore.gateway.fuse.lost_writes import LOST_WRITES_XATTR, STORING_SECONDS, STORING_XATTR
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest
from blockstore.gateway.fuse.state import HandlerTable, MountState
from blockstore.models import tree_rules as rules
from blockstore.models.tree import (
    ATIME,
    CTIME,
    GID,
    MODE,
    MTIME,
    ROOT,
    UID,
    Inode,
)
from blockstore.models.tree_acls import ACCESS_ACL, ACL_NAMES, effective_xattrs, with_acl
from blockstore.models.tree_rules import TreeTransaction, refuse
from blockstore.trees.mount_description import (
    DESCRIPTION_XATTR,
    EXISTENCE_XATTR,
    FLUSH_XATTR,
    OPEN_INODES_MAX,
    FlushReport,
    MountDescription,
    identity_of,
)
from blockstore.trees.storage import is_stored_at

XATTR_CREATE, XATTR_REPLACE = 1, 2
EXISTENCE_SECONDS = 10.0
PERMISSION_FIELDS = frozenset({"mode", "uid", "gid"})

UNSUPPORTED_XATTRS = (b"security.selinux",)
"""Extended attributes that are reported as unsupported.

The kernel handles SELinux labels itself. `ls -l` requests them for every file until it gets EOPNOTSUPP.
"""


class AttributeHandlers:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.handlers: HandlerTable = {
            FuseOp.ACCESS: self._check_access, FuseOp.GETATTR: self._get_attributes,
            FuseOp.SETATTR: self._set_attributes, FuseOp.GETXATTR: self._read_xattrs,
            FuseOp.LISTXATTR: self._read_xattrs, FuseOp.SETXATTR: self._set_xattr,
            FuseOp.REMOVEXATTR: self._remove_xattr,
        }  # fmt: skip

    async def _get_attributes(self, r: FuseRequest) -> bytes:
        """Handle GETATTR by replying with the node's attributes."""
        node = self._state.nodes.find(r.node)
        inode = await self._state.inode(node)
        if self._state.is_outdated_read(node, r):
            refuse(errno.ESTALE)
        return self._state.attributes(node, inode)

    async def _check_access(self, r: FuseRequest) -> bytes:
        """Handle ACCESS, which the kernel sends only if it does not check permissions itself.

        The user who mounted the tree may do everything except run a file that has no execute bit.
        """
        [mask, _] = p.ACCESS_IN.unpack_from(r.body)
        inode = await self._state.inode(self._state.nodes.find(r.node))
        if mask & os.X_OK and stat.S_ISREG(inode.mode) and not inode.mode & 0o111:
            refuse(errno.EACCES)
        return b""

    async def _set_attributes(self, r: FuseRequest) -> bytes:
        """Handle SETATTR by changing the mode, owner, times or size."""
        (valid, _, _, size, _, atime, mtime, _, atime_ns, mtime_ns, _, mode, _, uid, gid, _) = (
            p.SETATTR_IN.unpack_from(r.body)
        )
        node, now = self._state.writable(r.node), time.time_ns()
        await self._state.inode(node)
        updates: dict[str, Any] = {}
        if valid & p.VALID_MODE:
            updates["mode"] = mode & 0o7777
        if valid & p.VALID_UID:
            updates["uid"] = uid
        if valid & p.VALID_GID:
            updates["gid"] = gid
        if valid & (p.VALID_ATIME | p.VALID_MTIME | p.VALID_ATIME_NOW | p.VALID_MTIME_NOW):
            updates["times"] = (
                now if valid & p.VALID_ATIME_NOW else _signed(atime) * 10**9 + atime_ns
                if valid & p.VALID_ATIME else None,
                now if valid & p.VALID_MTIME_NOW else _signed(mtime) * 10**9 + mtime_ns
                if valid & p.VALID_MTIME else None,
            )  # fmt: skip
        if valid & p.VALID_SIZE:
            await truncate(self._state, node, size, now, None if valid & p.VALID_HANDLE else r.pid)
        if updates:
            await self._change_attributes(node, now, updates)
        return self._state.attributes(node, await self._state.inode(node))

    async def _change_attributes(self, node: FuseNode, now: int, updates: dict[str, Any]) -> Inode:
        """Apply attribute updates, together with the file's buffered writes if it has any.

        Permissions of a file that other mounts can see are stored now, or they would undo later changes.
        """
        file = node.file
        if file is not None and not file.is_clean:
            async with file.busy:
                new = _with_updates(file.inode, now, updates)
                names = _find_updated_fields(updates) | ({"mode"} if new.mode != file.inode.mode else set())
                file.set_attributes(new, names)
            if names & PERMISSION_FIELDS and file.is_shared and file.deferred_create is None:
                await file.flush()
            return new
        return await self._change_inode(node, lambda inode: _with_updates(inode, now, updates))

    async def _change_inode(self, node: FuseNode, transform: Callable[[Inode], Inode]) -> Inode:
        """Replace the stored inode with `transform(inode)` and return the result. The data is unchanged."""
        updated: list[VersionedInode] = []

        async def judge(refresh: bool) -> TreeTransaction:
            seen = None if refresh else self._state.access.find_cached_inode(node.storage_key)
            if seen is not None and is_stored_at(seen.inode, node.ino, node.storage_key):
                with suppress(OSError):  # only the current inode can justify an error
                    return build(node.storage_key, seen)
            [seen] = await self._state.access.fetch([node.storage_key])
            if seen is None or not is_stored_at(seen.inode, node.ino, node.storage_key):
                result = await self._state.access.find(node)  # another client may have renamed or linked it
                if result is None:
                    refuse(errno.ESTALE)
                seen = result[1]
            return build(node.storage_key, seen)

        def build(storage_key: bytes, seen: VersionedInode) -> TreeTransaction:
            new = transform(seen.inode)
            updated[:] = [VersionedInode(new, 0)]
            if may_batch and new.is_directory and new.xattrs == seen.inode.xattrs:
                return _update_directory(storage_key, seen.inode, new)
            change = TreeTransaction()
            change.take(storage_key, storage_key, (), seen.sequence, new)
            return change

        # A flush in progress changes the file's version without updating the cache.
        may_batch = self._state.access.stored_by_fsync and not (node.file and node.file.busy.locked())
        intent = ChangeIntent(node.storage_key, node.ino, build)
        sequence = await self._state.access.change(judge, may_batch=may_batch, intent=intent)
        if node.file is not None:
            node.file.adopt(VersionedInode(updated[0].inode, sequence))
        return updated[0].inode

    def read_xattrs_now(self, r: FuseRequest) -> bytes | None:
        """Reply to GETXATTR or LISTXATTR from the cache, or return None on a cache miss."""
        if _asks_for_description(r):
            return self._describe_mount(r)
        if _asks_for_existence(r) or _asks_for_flush(r):
            return None
        if _asks_root_for(r, STORING_XATTR):
            is_storing = self._state.access.session.seconds_since_write_progress < STORING_SECONDS
            raise OSError(errno.EINPROGRESS if is_storing else errno.ENODATA, STORING_XATTR)
        inode = self._state.find_cached_inode(self._state.nodes.find(r.node))
        return None if inode is None or _asks_root_for(r, LOST_WRITES_XATTR) else encode_xattrs(r, inode)

    async def _read_xattrs(self, r: FuseRequest) -> bytes:
        """Reply with the value of one extended attribute or with the list of names."""
        if _asks_for_description(r):
            return self._describe_mount(r)
        if _asks_for_flush(r):
            return _fit_xattr_reply(
                msgspec.json.encode(await self._flush()), p.GETXATTR_IN.unpack_from(r.body)[0]
            )
        if _asks_for_existence(r):
            await self._check_existence()
            return _fit_xattr_reply(b"", p.GETXATTR_IN.unpack_from(r.body)[0])
        if _asks_root_for(r, LOST_WRITES_XATTR):
            for file in list(self._state.files):
                if not file.n_open:  # wait for the outcome of its RELEASE
                    with suppress(OSError, BlockStoreError):
                        await file.flush()
            refuse(self._state.lost_writes.code or errno.ENODATA)
        return encode_xattrs(r, await self._state.inode(self._state.nodes.find(r.node)))

    async def _flush(self) -> FlushReport:
        """Store the buffered changes. A full store does not fail this, and writers still get their errors."""
        state, has_failed = self._state, False
        for file in [file for file in state.files if not file.node.storage_key.startswith(b"g")]:
            try:
                await file.flush()
            except UNREACHABLE_ERRORS:
                raise
            except OSError, BlockStoreError:
                has_failed = True
        await state.access.batches.drain()
        inodes = tuple(file.node.ino for file in state.files if file.node.access is state.access)
        is_complete = not (has_failed or state.incomplete.marks or state.access.batches.failure)
        return FlushReport(is_complete, inodes if len(inodes) <= OPEN_INODES_MAX else None)

    async def _check_existence(self) -> None:
        """Raise NotFound or ESTALE if the mounted tree or snapshot was deleted. No cache is consulted."""
        tree = self._state.tree
        if (await tree.session.fetch_view(EXISTENCE_SECONDS)).volume != tree.view.volume:
            refuse(errno.ESTALE)
        if tree.record is not None:
            records = await fetch_snapshots(tree.session, EXISTENCE_SECONDS)
            if (tree.record.name, tree.record.sequence) not in {(r.name, r.sequence) for r in records}:
                refuse(errno.ESTALE)

    def _describe_mount(self, r: FuseRequest) -> bytes:
        state, node = self._state, self._state.nodes.find(r.node)
        view, record = state.tree.view, state.tree.record
        description = MountDescription(
            tree=state.tree.name,
            snapshot=record.name if record else "",
            identity=identity_of(state.tree.session.cluster.cluster_id, view, record),
            is_read_only=state.is_fixed or state.is_demoted,
            is_exported=state.export is not None,
            stored_by_fsync=state.access.stored_by_fsync,
            is_root=node.ino == ROOT,
            is_in_snapshots=node.is_snapshot_list or node.access is not state.access,
            enforces_acls=state.permissions.enforces_acls,
            inode=node.ino,
            sequence=node.access.at,
            checks_modes=state.permissions.allow_other,
        )
        return _fit_xattr_reply(msgspec.json.encode(description), p.GETXATTR_IN.unpack_from(r.body)[0])

    async def _set_xattr(self, r: FuseRequest) -> bytes:
        encoded_name, value, flags, more_flags = p.parse_setxattr(r.body)
        if (name := os.fsdecode(encoded_name)) in ACL_NAMES:
            await self._change_acl(r, name, value, clears_sgid=bool(more_flags & p.SETXATTR_CLEARS_SGID))
        else:
            await self._change_xattr(self._state.writable(r.node), name, value, flags)
        return b""

    async def _remove_xattr(self, r: FuseRequest) -> bytes:
        node, name = self._state.writable(r.node), os.fsdecode(bytes(r.body[:-1]))
        if name not in ACL_NAMES:
            await self._change_xattr(node, name, None, XATTR_REPLACE)
        elif node.file is not None or not await self._lacks_xattr(node, name):
            await self._change_acl(r, name, b"")
        return b""

    async def _lacks_xattr(self, node: FuseNode, name: str) -> bool:
        """Return True if the owner confirms it. This saves `cp -a` a commit for each directory."""
        [seen] = await self._state.access.fetch([node.storage_key])
        if seen is None or not is_stored_at(seen.inode, node.ino, node.storage_key):
            return False
        return name not in seen.inode.xattrs

    async def _change_acl(
        self, r: FuseRequest, name: str, value: bytes, *, clears_sgid: bool = False
    ) -> None:
        """Set an ACL together with the mode, or remove it if `value` is empty."""
        node = self._state.writable(r.node)

        def transform(inode: Inode) -> Inode:
            if not self._state.permissions.may_change_acl(r.uid, inode.uid):
                refuse(errno.EPERM)
            new = with_acl(inode, name, value)
            rules.check_xattrs(new.xattrs)
            cleared = stat.S_ISGID if clears_sgid and name == ACCESS_ACL else 0
            return new._replace(mode=new.mode & ~cleared, ctime=time.time_ns())

        if not await self._try_buffer_acl(node, transform):
            if node.file is not None:
                await self._state.settle(node.file)
            stored = await self._change_inode(node, transform)
            if (file := node.file) is not None and file.inode != stored:
                async with file.busy:  # buffered writes have kept it from adopting the stored inode
                    if file.is_clean:
                        await file.reload()
                    else:
                        new = file.inode._replace(mode=stored.mode, xattrs=stored.xattrs)
                        file.set_attributes(new, {"mode"})
        if not self._state.permissions.enforces_acls:  # the kernel does not expect a new mode
            self._state.invalidate_attributes(node.id)

    async def _try_buffer_acl(self, node: FuseNode, transform: Callable[[Inode], Inode]) -> bool:
        """Add a change to the file's buffered writes if it is only a chmod, or if the file is not stored yet.

        `cp -a` sets an ACL on every file before it closes it, which must not cost a second commit. If other
        mounts can see the file, that commit is made now, as for a chmod.
        """
        if (file := node.file) is None or file.is_clean:
            return False
        if file.is_shared:
            await file.revalidate()
        async with file.busy:
            new = transform(file.inode)
            if file.deferred_create is None and (file.is_clean or new.xattrs != file.inode.xattrs):
                return False
            file.set_attributes(new, {"mode"})
        if file.is_shared and file.deferred_create is None:
            await file.flush()
        return True

    async def _change_xattr(self, node: FuseNode, name: str, value: bytes | None, flags: int) -> None:
        """Set an extended attribute, or remove it if `value` is None."""
        if name.startswith("system."):
            refuse(errno.EOPNOTSUPP)
        if node.file is not None:
            await self._state.settle(node.file)

        def become(inode: Inode) -> Inode:
            xattrs = dict(inode.xattrs)
            if flags & XATTR_CREATE and name in xattrs:
                refuse(errno.EEXIST)
            if flags & XATTR_REPLACE and name not in xattrs:
                refuse(errno.ENODATA)
            xattrs.pop(name, None)
            if value is not None:
                xattrs[name] = value
            rules.check_xattrs(xattrs)
            return inode._replace(xattrs=xattrs, ctime=time.time_ns())

        await self._change_inode(node, become)


def _asks_for_description(r: FuseRequest) -> bool:
    return r.op == FuseOp.GETXATTR and r.body[p.GETXATTR_IN.size : -1] == DESCRIPTION_XATTR


def _asks_for_flush(r: FuseRequest) -> bool:
    return r.op == FuseOp.GETXATTR and r.body[p.GETXATTR_IN.size : -1] == FLUSH_XATTR


def _asks_for_existence(r: FuseRequest) -> bool:
    return r.op == FuseOp.GETXATTR and r.body[p.GETXATTR_IN.size : -1] == EXISTENCE_XATTR


def _asks_root_for(r: FuseRequest, name: str) -> bool:
    if r.node != ROOT_ID or r.op != FuseOp.GETXATTR:
        return False
    return p.parse_names(r.body, p.GETXATTR_IN.size)[0] == name.encode()


def _find_updated_fields(updates: dict[str, Any]) -> set[str]:
    """Return the fields that a SETATTR request sets. Storing others could undo another client's change."""
    times = zip(("atime", "mtime"), updates.get("times", (None, None)), strict=True)
    return (updates.keys() & PERMISSION_FIELDS) | {name for name, value in times if value is not None}


def _with_updates(inode: Inode, now: int, updates: dict[str, Any]) -> Inode:
    """Return the inode with the updates of a SETATTR request. A time of None keeps its value."""
    if "times" in updates:
        atime, mtime = updates["times"]
        times = (inode.atime if atime is None else atime, inode.mtime if mtime is None else mtime)
        updates = updates | {"times": times}
    return rules.with_attributes(inode, rules.SUPERUSER, now, "it", **updates)


def _update_directory(storage_key: bytes, old: Inode, new: Inode) -> TreeTransaction:
    """Return a change of a directory's attributes that does not conflict with changes of its entries."""
    before, after = old[:12], new[:12]
    change = TreeTransaction(
        bounds=[(storage_key, field, before[field], before[field]) for field in (MODE, UID, GID)]
    )
    fields = [field for field in (MODE, UID, GID, ATIME, MTIME, CTIME) if after[field] != before[field]]
    change.take(storage_key, storage_key, tuple((field, SET, after[field]) for field in fields))
    return change


def encode_xattrs(r: FuseRequest, inode: Inode) -> bytes:
    """Encode one attribute's value for GETXATTR, or all names for LISTXATTR."""
    n_bytes, _ = p.GETXATTR_IN.unpack_from(r.body)
    xattrs = effective_xattrs(inode)
    if r.op == FuseOp.LISTXATTR:
        return _fit_xattr_reply(b"".join(os.fsencode(name) + b"\0" for name in xattrs), n_bytes)
    [name] = p.parse_names(r.body, p.GETXATTR_IN.size)
    value = xattrs.get(os.fsdecode(name))
    if value is None:
        refuse(errno.EOPNOTSUPP if name.startswith(UNSUPPORTED_XATTRS) else errno.ENODATA)
    return _fit_xattr_reply(value, n_bytes)


def _fit_xattr_reply(value: bytes, n_bytes: int) -> bytes:
    """Return `value`, or only its size if the caller's buffer size is 0. Raise ERANGE if it does not fit."""
    if not n_bytes:
        return p.XATTR_OUT.pack(len(value), 0)
    if len(value) > n_bytes:
        refuse(errno.ERANGE)
    return value


def _signed(seconds: int) -> int:
    """Reinterpret an unsigned 64-bit integer as signed."""
    return seconds - 2**64 if seconds >= 2**63 else seconds
