"""Size-tiered compaction: selecting and merging runs.

Tiers differ in size by `SIZE_RATIO`. When a tier has `RUNS_PER_SIZE` runs, they and all newer runs are merged
into one, which usually belongs to a higher tier. In a growing index, each key is thus rewritten once per
tier, each tier has fewer than `RUNS_PER_SIZE` runs, and most merged data is recent. An idle volume is
compacted further, which benefits reads after a bulk load.

A merge always takes the newest runs, so no other run overrides its result. Deleted keys are omitted only if
no older run has them. The driver also omits the dead entries of subscriptions. Nothing else is dropped:
 `VersionedMap.purge` removes unreachable versions as an
ordinary change, so that their bytes are freed exactly once.

After a crash before the next checkpoint, the merged run is garbage and its inputs remain valid. After the
checkpoint, the inputs are garbage.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter

from blockstore.codec.files.run_file import RunEntry, RunInfo

SIZE_RATIO = 8
RUNS_PER_SIZE = 8
"""Merging costs about 3 us per key, and each extra run costs 0.2 us per new key.

With a value of 4, loading ten million keys takes 10 % longer.
"""
RUNS_PER_SIZE_IDLE = 2
"""The limit for an idle volume. Ten million keys then occupy at most four runs."""
SMALL_KEYS = 100_000
"""Runs with up to this many keys are in the lowest tier."""
RUNS_MAX = 32
"""At this number of runs, all are merged unless a tier is due anyway."""

_key = itemgetter(0)


def n_to_merge(
    runs: Sequence[RunInfo], small: int = SMALL_KEYS, per_size: int = RUNS_PER_SIZE, *, is_idle: bool = False
) -> int:
    """Return how many of the newest runs to merge, or 0. `runs` is ordered oldest first."""
    per_size = min(per_size, RUNS_PER_SIZE_IDLE) if is_idle else per_size
    sizes = [_tier_of(run.n_keys, small) for run in reversed(runs)]
    chosen = 0
    for size in sorted(set(sizes)):
        n = next((index for index, run_size in enumerate(sizes) if run_size > size), len(sizes))
        if sizes[:n].count(size) >= per_size:
            chosen = n
    return len(runs) if not chosen and len(runs) >= RUNS_MAX else chosen


def n_to_merge_within(runs: Sequence[RunInfo], bytes_max: int, per_size: int = RUNS_PER_SIZE) -> int:
    """Return how many of the newest runs to merge within `bytes_max`, or 0 if too few fit."""
    n_bytes, n = 0, 0
    for run in reversed(runs):
        n_bytes += run.size
        if n_bytes > bytes_max:
            break
        n += 1
    return n if n >= per_size else 0


def _tier_of(n_keys: int, small: int) -> int:
    """Return the size tier of a run, which is 0 for at most `small` keys."""
    size = 0
    while n_keys > small:
        n_keys //= SIZE_RATIO
        size += 1
    return size


class RunMerge:
    """An incremental k-way merge of sources, which are numbered newest first.

    `needs` returns the source for which the caller must next call `push` or `end`. When it returns None,
    `take` returns the entries merged so far.
    """

    def __init__(self, n_sources: int, may_be_older: Callable[[bytes], bool]) -> None:
        """Create the merge. `may_be_older` must hold for every key of the runs that precede the sources."""
        self._pending: list[list[RunEntry]] = [[] for _ in range(n_sources)]
        self._ended = [False] * n_sources
        self._may_be_older = may_be_older

    def needs(self) -> int | None:
        """Return the index of a source that needs more entries, or None."""
        for source, (pending, is_ended) in enumerate(zip(self._pending, self._ended, strict=True)):
            if not pending and not is_ended:
                return source
        return None

    def push(self, source: int, entries: list[RunEntry]) -> None:
        """Supply the next entries of a source."""
        self._pending[source] = entries

    def end(self, source: int) -> None:
        """Mark a source as exhausted."""
        self._ended[source] = True

    @property
    def is_done(self) -> bool:
        """Whether all sources are exhausted and all entries were taken."""
        return all(self._ended) and not any(self._pending)

    def take(self) -> list[RunEntry]:
        """Return the merged entries up to the last key that every unfinished source has reached."""
        lasts = [
            pending[-1][0]
            for pending, is_ended in zip(self._pending, self._ended, strict=True)
            if not is_ended
        ]
        bound = min(lasts, default=None)
        merged: dict[bytes, RunEntry] = {}
        for source in range(len(self._pending) - 1, -1, -1):
            pending = self._pending[source]
            n = len(pending) if bound is None else bisect_right(pending, bound, key=_key)
            for entry in pending[:n]:
                merged[entry[0]] = entry
            self._pending[source] = pending[n:]
        entries = sorted(merged.values(), key=_key)
        return [entry for entry in entries if entry[1] is not None or self._may_be_older(entry[0])]
