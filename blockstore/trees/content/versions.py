"""The format version of a file tree, which determines whether its files may have blocks.

A client converts a tree of version 1 before it first writes into a file (`ensure_upgraded`). Snapshots,
mirrors and backups keep version 1, so it is still read. The root directory's inode carries the version too,
so that a forgotten client without block support fails on its first change there.
"""

from __future__ import annotations

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SET
from blockstore.errors import InvalidRequest, UnknownFormat, in_use
from blockstore.models.tree import (
    FORMAT_VERSION,
    ROOT,
    TREE_KEY,
    TREE_NUMBERS,
    VERSION_WITH_BLOCKS,
    decode_inode,
    inode_key,
)
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import LOOKUP_ATTEMPTS_MAX, try_commit


async def fetch_version(session: VolumeSession, timeout: TimeLimit) -> int:
    """Return the tree's format version.

    Raises:
        InvalidRequest: The creation of the tree was interrupted.
        UnknownFormat: This release does not support the version.
    """
    [looked] = await session.look_up_many([TREE_KEY], [(0, 0)], 0, timeout, 1, want_meta=True)
    if looked is None:
        from blockstore.client.first_copy import refuse_if_mirror

        await refuse_if_mirror(session, f"file tree {session.name!r}", timeout)
        raise InvalidRequest(
            f"The creation of file tree {session.name!r} was interrupted. Create it again, or delete it."
        )
    version: int = TREE_NUMBERS.unpack(looked.meta)[0]
    if not FORMAT_VERSION <= version <= VERSION_WITH_BLOCKS:
        raise UnknownFormat(f"File tree {session.name!r}", version, VERSION_WITH_BLOCKS)
    return version


async def is_upgraded(session: VolumeSession, timeout: TimeLimit) -> bool:
    """Return True if the tree's files may have blocks."""
    return await fetch_version(session, timeout) == VERSION_WITH_BLOCKS


async def upgrade(session: VolumeSession, timeout: TimeLimit) -> bool:
    """Allow the tree's files to have blocks. Return False if the tree was already upgraded."""
    root = inode_key(ROOT)
    for _ in range(LOOKUP_ATTEMPTS_MAX):
        if await is_upgraded(session, timeout):
            return False
        [looked] = await session.look_up_many([root], [(0, 0)], 0, timeout, 1, want_meta=True)
        assert looked is not None, "it comes with the version"
        change = TreeTransaction()
        change.take(TREE_KEY, TREE_KEY, ((0, SET, VERSION_WITH_BLOCKS),))
        inode = decode_inode(looked.meta, "the root directory")
        change.take(root, root, (), looked.sequence, inode._replace(has_blocks=True))
        if await try_commit(session, change, timeout):
            return True
    raise in_use(
        f"Could not upgrade file tree {session.name!r} because other clients kept changing its root "
        "directory."
    )
