"""The garbage that only a scan of a volume's index reveals. This module is pure.

The runs hold outdated and deleted entries. The result only guides the choice of work.
"""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.volume.lsm.sorted_run import RUN_BLOCK_BYTES, KeyState

ENTRY_BYTES = 16
"""The overhead of an entry in its block and in the filter."""
BLOCK_BYTES = 64
"""The overhead of a block, besides the copy of its first key."""


class IndexSurvey:
    def __init__(self, *, keeps_deletions: bool) -> None:
        """Start a survey. A clone `keeps_deletions`, because they override the runs of its parent."""
        self.merged_bytes = 0
        """An estimate of the run that merging all runs would write."""
        self._keeps_deletions = keeps_deletions

    def add(self, states: Iterable[tuple[bytes, KeyState]]) -> None:
        for key, (newest, older) in states:
            if newest is None and not self._keeps_deletions:
                continue
            n_bytes = ENTRY_BYTES + len(key) + len(newest or b"") + sum(map(len, older))
            n_blocks = min(1.0, n_bytes / RUN_BLOCK_BYTES)
            self.merged_bytes += n_bytes + round(n_blocks * (BLOCK_BYTES + len(key)))
