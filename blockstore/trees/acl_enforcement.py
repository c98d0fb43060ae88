"""The setting that makes a tree's mounts enforce POSIX ACLs.

It is the DATA integer of the root directory, which has no data. Clones, backups and mirrors therefore copy it
together with the ACLs, and earlier releases preserve it.
"""

from __future__ import annotations

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SET
from blockstore.models.tree import DATA, ENFORCES_ACLS, ROOT, decode_inode, inode_key
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit


async def fetch_acl_enforcement(session: VolumeSession, timeout: TimeLimit) -> bool:
    """Return the setting of the live tree."""
    entry = await session.fetch_entry(inode_key(ROOT), 0, timeout)
    return bool(decode_inode(entry.meta, "the root directory").data & ENFORCES_ACLS)


async def change_acl_enforcement(session: VolumeSession, timeout: TimeLimit, *, enabled: bool) -> None:
    change = TreeTransaction()
    change.take(inode_key(ROOT), inode_key(ROOT), ((DATA, SET, ENFORCES_ACLS * enabled),))
    await commit(session, change, timeout)
