"""Copying and renaming objects within a bucket, atomically and by reference."""

from __future__ import annotations

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import (
    ChangeKeys,
    KeyMutation,
)


async def copy(session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit) -> None:
    """Copy `source` to `target`. Raise `NotFound` if the source does not exist."""
    await session.request(ChangeKeys((KeyMutation(target, source=source),)), timeout)


async def rename(session: VolumeSession, source: bytes, target: bytes, timeout: TimeLimit) -> None:
    """Rename `source` to `target`. Raise `NotFound` if the source does not exist."""
    mutations = (KeyMutation(target, source=source), KeyMutation(source))
    await session.request(ChangeKeys(mutations[:1] if source == target else mutations), timeout)
