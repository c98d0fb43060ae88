"""Allocation of inode numbers.

A client claims a range of 2^20 numbers by committing a change: the change's sequence is the range's index, so
concurrent clients never conflict. That is safe as long as the volume's sequence is above every range in use.
A tree that is restored from a backup brings ranges of another volume, so the sequence must skip past them.

A restore does that before it writes. Releases before 0.3.0 did not, so every client also checks the tree's
*watermark*, the highest range ever claimed, which is stored in the tree and therefore in its backups. A tree
without a watermark is assumed to use all ranges up to `UNTRACKED_RANGES`.
See docs/decisions/0030-restored-trees-skip-sequences.md.
"""

from __future__ import annotations

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import RAISE, SkipSequences
from blockstore.models.tree import (
    HAS_WATERMARK,
    TREE_KEY,
    WATERMARK,
    decode_watermark,
)
from blockstore.models.tree_rules import TreeTransaction
from blockstore.trees.storage import commit

UNTRACKED_RANGES = 1 << 32
"""More journal records than any volume of a release before 0.3.0 is expected to have."""


async def claim_range(session: VolumeSession, timeout: TimeLimit, highest_used: int = 0) -> int:
    """Return the index of a range that no file of the tree has ever used, above `highest_used`."""
    watermark = await fetch_watermark(session, timeout)
    floor = max(highest_used, UNTRACKED_RANGES if watermark is None else watermark)
    index = await _commit_above(session, floor, timeout)
    await _raise_watermark(session, HAS_WATERMARK + index, timeout)
    return index


async def fetch_watermark(session: VolumeSession, timeout: TimeLimit) -> int | None:
    """Return the highest range that was ever claimed, or None if the tree does not record it."""
    return decode_watermark((await session.fetch_entry(TREE_KEY, 0, timeout)).meta)


async def _commit_above(session: VolumeSession, floor: int, timeout: TimeLimit) -> int:
    """Commit a change without effect whose sequence is above `floor`, and return that sequence."""
    while (sequence := await _raise_watermark(session, 0, timeout)) <= floor:
        await session.request(SkipSequences(floor), timeout)
    return sequence


async def _raise_watermark(session: VolumeSession, value: int, timeout: TimeLimit) -> int:
    """Raise the tree's watermark to at least `value` and return the commit's sequence number."""
    change = TreeTransaction()
    change.take(TREE_KEY, TREE_KEY, ((WATERMARK, RAISE, value),))
    return await commit(session, change, timeout)
