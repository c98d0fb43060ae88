"""Copying and renaming objects within a bucket, atomically and by reference."""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ChangeKeys, KeyMutation

PAIRS_MAX = 250
"""The number of copies or renames in one commit of a recursive operation."""


async def copy_keys(
    session: VolumeSession, pairs: Iterable[tuple[bytes, bytes]], timeout: TimeLimit, *, moves: bool = False
) -> None:
    """Copy or move each source to its target in one commit. No key may be in two pairs.

    Raises:
        NotFound: A source does not exist. Nothing was changed.
    """
    mutations: list[KeyMutation] = []
    for source, target in pairs:
        mutations.append(KeyMutation(target, source=source))
        if moves and source != target:
            mutations.append(KeyMutation(source))
    await session.request(ChangeKeys(tuple(mutations)), timeout)
