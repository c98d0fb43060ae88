"""What a running mount tells local programs about itself, through an extended attribute."""

from __future__ import annotations

import msgspec

from blockstore.codec.messages import SnapshotRecord, VolumeView

TYPE = "fuse.blockstore"
"""The file system type in the mount table."""
DESCRIPTION_XATTR = b"system.blockstore.mount"
"""An unlisted attribute of every file and directory. Its value is a `MountDescription` in JSON."""
EXISTENCE_XATTR = b"system.blockstore.exists"
"""An unlisted, empty attribute. Reading it asks the store whether the mounted tree or snapshot still exists.

Only a deletion gives ESTALE, even if the name is in use again. An unreachable store gives EIO. A
mount that has lost its node's lock gives ENOLCK.
"""
FLUSH_XATTR = b"system.blockstore.flush"
"""An unlisted attribute. Reading it stores the mount's buffered changes, and gives a JSON `FlushReport`."""
OPEN_INODES_MAX = 3_000
"""More might not fit in an extended attribute."""
NODE_LOCK_XATTR_PREFIX = b"system.blockstore.node_lock."
"""Followed by a CSI mount's random ID, which pods do not know, this names an unlisted, empty attribute.

Reading it acquires the node's lock, or fails with EAGAIN. Setting an attribute instead would block the root
directory until the store has responded.
"""


class MountDescription(msgspec.Struct, frozen=True):
    """A mount, and the path in it whose attribute was read.

    Attributes:
        tree: The tree's name.
        snapshot: The name of the snapshot that was mounted with `--at`, or "".
        identity: A text that is the same for all mounts of this tree or snapshot, and for no others.
        is_read_only: The mount refuses all changes, whatever its flags are.
        is_exported: The mount has `--export`.
        stored_by_fsync: The mount has `--stored-by-fsync`.
        is_root: The path is the root directory of the tree.
        is_in_snapshots: The path is a `.snapshots` directory or is below one.
        enforces_acls: The kernel checks POSIX ACLs in this mount.
        inode: The path's inode number in the tree, or 0 before release 0.6.0.
        sequence: The sequence of the snapshot that the path is in, or 0.
        checks_modes: The kernel checks modes and owners. Otherwise, the mount's only user may do anything.
    """

    tree: str
    snapshot: str
    identity: str
    is_read_only: bool
    is_exported: bool
    stored_by_fsync: bool
    is_root: bool
    is_in_snapshots: bool
    enforces_acls: bool = False
    inode: int = 0
    sequence: int = 0
    checks_modes: bool = True


class FlushReport(msgspec.Struct, frozen=True):
    """The state of a mount after it has stored its buffered changes.

    Attributes:
        is_complete: All were stored, and no file lacks writes that were discarded (invariant 14).
        open_inodes: The files that are open in the live tree, or None if there are too many.
    """

    is_complete: bool
    open_inodes: tuple[int, ...] | None


def identity_of(cluster_id: str, view: VolumeView, record: SnapshotRecord | None) -> str:
    """Return `MountDescription.identity`. Creation times tell apart numbers that a recovery has reused."""
    identity = f"{cluster_id} {view.volume} {view.created!r}"
    return f"{identity} {record.sequence} {record.created!r}" if record else identity
