"""What a running mount tells local programs about itself, through an extended attribute."""

from __future__ import annotations

import msgspec

DESCRIPTION_XATTR = b"system.blockstore.mount"
"""An unlisted attribute of every file and directory. Its value is a `MountDescription` in JSON."""
EXISTENCE_XATTR = b"system.blockstore.exists"
"""An unlisted, empty attribute. Reading it asks the store whether the mounted tree or snapshot still exists.

Only a deletion gives ESTALE, even if the name is in use again. An unreachable store gives EIO. A
mount that has lost its node's lock gives ENOLCK.
"""
NODE_LOCK_XATTR_PREFIX = b"system.blockstore.node_lock."
"""Followed by a CSI mount's random ID, which pods do not know, this names an unlisted, empty attribute.

Reading it acquires the node's lock, or fails with EAGAIN. A server of release 0.3.0 gives ENODATA. Setting an
attribute instead would block the root directory until the store has responded.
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
