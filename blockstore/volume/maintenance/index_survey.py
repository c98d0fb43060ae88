"""The garbage that only a scan of a volume's index reveals. This module is pure.

The runs hold outdated and deleted entries. And a chunk's live bytes count a value once for each version that
refers to it, which hides the chunk's garbage: every write to a file's span makes such a version. The results
only guide the choice of work.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from blockstore.codec.files.run_file import decode_version
from blockstore.ids import ChunkId
from blockstore.volume.lsm.sorted_run import RUN_BLOCK_BYTES, KeyState

ENTRY_BYTES = 16
"""The overhead of an entry in its block and in the filter."""
BLOCK_BYTES = 64
"""The overhead of a block, besides the copy of its first key."""


class IndexSurvey:
    def __init__(self, *, keeps_deletions: bool, has_history: bool) -> None:
        """Start a survey. A clone `keeps_deletions`, because they override the runs of its parent."""
        self.merged_bytes = 0
        """An estimate of the run that merging all runs would write."""
        self._keeps_deletions, self._has_history = keeps_deletions, has_history
        self._distinct_bytes = Counter[ChunkId]()
        self._repeated: set[ChunkId] = set()

    def add(self, states: Iterable[tuple[bytes, KeyState]]) -> None:
        for key, (newest, older) in states:
            if newest is None and not self._keeps_deletions:
                continue
            n_bytes = ENTRY_BYTES + len(key) + len(newest or b"") + sum(map(len, older))
            n_blocks = min(1.0, n_bytes / RUN_BLOCK_BYTES)
            self.merged_bytes += n_bytes + round(n_blocks * (BLOCK_BYTES + len(key)))
            if self._has_history and newest is not None:
                self._count_values((newest, *older))

    def _count_values(self, versions: Iterable[bytes]) -> None:
        for extents, n_versions in Counter(decode_version(each).extents for each in versions).items():
            for extent in extents:
                self._distinct_bytes[extent.chunk] += extent.length
                if n_versions > 1:
                    self._repeated.add(extent.chunk)

    def find_distinct_bytes(self) -> dict[ChunkId, int]:
        """Return what emptying a chunk would write, for the chunks whose live bytes overstate that."""
        return {chunk: self._distinct_bytes[chunk] for chunk in self._repeated}
