"""The driver that surveys a volume's index, and merges its runs in order to free space.

`index_survey.py` counts, and `chunks/victims.py` decides whether a merge pays. The merge is an ordinary one,
so a crash at any point needs no special recovery.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from blockstore.chunk.client import DataWriter
from blockstore.codec.messages import Placement
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.volume.chunks.victims import GAIN_SHARE_MIN
from blockstore.volume.journal.block_fetcher import with_blocks
from blockstore.volume.journal.checkpoint import omit_dead_entries
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.packing_driver import KEYS_PER_REQUEST
lazy from blockstore.volume.maintenance.index_survey import IndexSurvey

log = logging.getLogger("blockstore.volume")

CHANGED_SHARE_MIN = 1 / 64
"""The fraction of the keys that must change between two surveys."""
FAILURES_MAX = 4


class IndexReclaimer:
    def __init__(self, context: OwnerContext, checkpointer: Checkpointer) -> None:
        self.surveyed_at = -math.inf
        """When a survey last advanced."""
        self._context, self._checkpointer = context, checkpointer
        self._services, self._state = context.services, context.state
        self._lock = trio.Lock()
        self._merged_bytes: int | None = None  # As of the last survey, less the bytes written until then.
        self._basis: tuple[int, int, int] | None = None
        self._paused_until = -math.inf
        self._n_failures = 0  # Since the last merge.

    # --- surveys

    def find_run_chunks(self) -> dict[Placement, Counter[ChunkId]]:
        """Return the size of each chunk that merging all runs would free, by placement."""
        table, by_placement = self._state.chunks, dict[Placement, Counter[ChunkId]]()
        for chunk in sorted(self._checkpointer.needed_chunks()):
            if (entry := table.find(chunk)) is not None and entry.opened > table.retained_through:
                by_placement.setdefault(entry.placement, Counter())[chunk] = max(
                    entry.length, entry.committed
                )
        return by_placement

    def _count_run_bytes(self) -> int:
        return sum(sizes.total() for sizes in self.find_run_chunks().values())

    def _find_basis(self) -> tuple[int, int, int]:
        n_keys = self._checkpointer.n_written_keys + self._state.map.n_changed
        n_keys += self._state.feeds.n_dead if self._state.feeds else 0
        return n_keys, self._context.core.journal.written_records, self._state.changed

    def _has_changed(self) -> bool:
        if self._services.clock.now() < self._paused_until:
            return False
        if self._basis is None:
            return True
        keys = self._state.map
        n_keys, n_records, changed = (
            now - then for now, then in zip(self._find_basis(), self._basis, strict=True)
        )
        n_stored = keys.n_changed + sum(run.info.n_keys for run in keys.runs)
        return max(n_keys, n_records if changed else 0) > CHANGED_SHARE_MIN * n_stored

    @property
    def may_hide_garbage(self) -> bool:
        """Whether a new survey could find something to reclaim."""
        return self._has_changed() and self._count_run_bytes() >= GAIN_SHARE_MIN * CHUNK_BYTES_MAX

    async def survey(self) -> None:
        """Scan the keys, unless a concurrent scan makes that unnecessary."""
        async with self._lock:
            if self.may_hide_garbage:
                try:
                    await self._scan()
                except BlockStoreError as error:
                    log.warning("index_survey_failed volume=%d why=%s", self._state.volume, error)
                    self._note_failure()

    def _note_failure(self) -> None:
        """Survey again, but pause after repeated failures, so that no write waits forever."""
        self._merged_bytes = self._basis = None
        self._n_failures += 1
        if self._n_failures >= FAILURES_MAX:
            self._n_failures, self._paused_until = 0, self._services.clock.now() + TIMERS.failed_victim

    async def _scan(self) -> None:
        services, state, checkpointer = self._services, self._state, self._checkpointer
        basis, written_bytes = self._find_basis(), checkpointer.written_bytes
        survey = IndexSurvey(keeps_deletions=checkpointer.n_foreign_runs > 0)
        start = b""
        while True:
            scan = partial(state.map.states_from, start, KEYS_PER_REQUEST)
            states, start = await with_blocks(services.reader, services.clock, state.map.cache, scan)
            survey.add(omit_dead_entries(state, states))
            self.surveyed_at = services.clock.now()
            if not start:
                break
            await trio.lowlevel.checkpoint()
        self._basis, self._merged_bytes = basis, survey.merged_bytes - written_bytes
        state.dead_index_bytes = max(
            0, self._count_run_bytes() - survey.merged_bytes - checkpointer.head_bytes
        )

    # --- merges

    def find_merged_bytes(self) -> int | None:
        """Return about the most that `merge` would write, or None without a survey."""
        if self._merged_bytes is None:
            return None
        return self._merged_bytes + self._checkpointer.written_bytes + self._checkpointer.head_bytes

    async def merge(self, writer: DataWriter, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Replace the volume's own runs by one in new chunks, which `writer` allocates."""
        self._merged_bytes = self._basis = None
        try:
            await self._checkpointer.rewrite_runs(writer, checkpoint)
        except BlockStoreError:
            self._note_failure()
            raise
        self._n_failures = 0
