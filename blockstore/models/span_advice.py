"""An owner's advice on overridden spans, and a writer's copy of it. See docs/design/merging.md."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from blockstore.ids import ChunkId, VolumeId

ADVICE_SECONDS = 1.0
ADVISED_REWRITES_MAX = 8
"""A writer asks again after this many rewrites, which use up the owner's budget."""


class SpanAdvice(Enum):
    """What an owner wants done with overridden spans. Writers find it in the statistic `span_advice`."""

    USUAL = "usual"
    MERGE = "merge"  # Earlier than usual.
    SPLIT = "split"  # Replace bases by their visible blocks, which cannot be overridden.
    KEEP = "keep"  # Write no new base, because a snapshot would keep the old one.

    @classmethod
    def from_stats(cls, stats: Mapping[str, object]) -> SpanAdvice:
        """Return the advice in an owner's statistics."""
        return next((advice for advice in cls if advice.value == stats.get("span_advice")), cls.USUAL)

    @property
    def spares_blocks(self) -> bool:
        """Whether a span without a base must not get one."""
        return self in (SpanAdvice.SPLIT, SpanAdvice.KEEP)


class LastingViews(NamedTuple):
    """The snapshots and clones of a tree that would keep a replaced base for too long."""

    snapshot: int = 0  # The sequence of the newest such snapshot, or 0.
    anchored: tuple[int, int] = (0, 0)  # The epoch and number of the newest chunk that a clone keeps.
    is_clone: bool = False

    @classmethod
    def from_stats(cls, stats: Mapping[str, int | float | str]) -> LastingViews:
        names = "lasting_snapshot", "anchored_epoch", "anchored_chunk", "foreign_chunks"
        snapshot, epoch, number, n_foreign = (int(stats.get(name, 0)) for name in names)
        return cls(snapshot, (epoch, number), n_foreign > 0)

    def is_cloned(self, chunk: ChunkId, volume: VolumeId) -> bool:
        return chunk.volume != volume or (chunk.epoch, chunk.number) <= self.anchored


class CachedAdvice:
    def __init__(self) -> None:
        self.advice, self.lasting = SpanAdvice.USUAL, LastingViews()
        self.n_rewrites = self.n_blocks = 0  # Since the owner was last asked.
        self._asked_at = float("-inf")

    def try_renew(self, now: float) -> bool:
        """Return True if the caller must ask the owner. Concurrent writers keep the old advice meanwhile."""
        is_spent = self.n_rewrites >= ADVISED_REWRITES_MAX and self.advice is not SpanAdvice.USUAL
        if now - self._asked_at < ADVICE_SECONDS and not is_spent:
            return False
        self._asked_at, self.n_rewrites, self.n_blocks = now, 0, 0
        return True
