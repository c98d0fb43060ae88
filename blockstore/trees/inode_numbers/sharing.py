"""Finding and separating files that share an inode number.

Releases before 0.3.0 handed out the numbers of a restored tree a second time. Two such files overwrite each
other beyond their first MiB, and deleting one deletes that data of both.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing
from typing import NamedTuple

from blockstore.client.equality import iterate_entries
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SET
from blockstore.models.tree import DATA, INO, Inode, decode_inode
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit, copy_parts


class NumberUser(NamedTuple):
    """A directory entry whose file has a shared number."""

    key: bytes
    sequence: int
    inode: Inode


def numbers_of(inode: Inode) -> set[int]:
    """Return the numbers that no other file may have: the inode's own, and that of its data keys."""
    return {inode.ino, inode.data} - {0}


async def find_users(
    session: VolumeSession, at: int, numbers: Collection[int], timeout: TimeLimit
) -> dict[int, list[NumberUser]]:
    """Return, for each of the numbers, the directory entries that use it."""
    users: dict[int, list[NumberUser]] = {number: [] for number in numbers}
    async with aclosing(iterate_entries(session, b"e", at, timeout)) as entries:
        async for entry in entries:
            inode = decode_inode(entry.meta, repr(entry.key))
            for number in numbers_of(inode) & users.keys():
                users[number].append(NumberUser(entry.key, entry.sequence, inode))
    return users


async def renumber(session: VolumeSession, user: NumberUser, number: int, timeout: TimeLimit) -> None:
    """Give a file with one name a new number. Its content stays as it reads now, and the old data keys stay.

    Raises:
        PreconditionFailed: The file has changed since it was found. It keeps its number.
    """
    if user.inode.has_parts:
        await copy_parts(session, user.inode.data, number, 0, timeout)
    change = TreeTransaction()
    change.take(user.key, user.key, ((INO, SET, number), (DATA, SET, number)), user.sequence)
    await commit(session, change, timeout)
