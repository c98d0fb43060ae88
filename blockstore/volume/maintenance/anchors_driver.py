"""The task of a clone's base that reclaims what only anchors keep (`anchors.py`).

A *review* asks each clone about the anchored chunks that have garbage, and releases those that none needs.
For a chunk that is mostly garbage, the clones first move their values out. `foreign_chunks.py` answers.

A clone's promise is durable and holds forever, so a crash at any point only repeats the review. It does not
cover clones of that clone which existed when it answered. The base therefore lists its clones again after a
commit to the control plane, which makes its replica current.
"""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Mapping, Sequence
from itertools import count, islice
from operator import itemgetter

import trio

from blockstore.backoff import backoff_delay
from blockstore.codec.feature_level import LEVEL_WITH_CHUNK_RELEASES
from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.journal_record import UnanchoredRecord
from blockstore.codec.messages import MOVE_PACED, STAY, ReleaseChunks
from blockstore.errors import BlockStoreError, Busy, NotFound, NotOwner, Unavailable
from blockstore.ids import ChunkId, VolumeId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.census_driver import REST_FACTOR, SURVEY_POLL_SECONDS, is_worth_a_scan
lazy from blockstore.volume.maintenance.anchors import (
    ASKED_CHUNKS_MAX,
    CloneTally,
    find_candidates,
    plan_evacuations,
)
lazy from blockstore.volume.maintenance.owner_calls import call_owner

log = logging.getLogger("blockstore.volume")

ASK_SECONDS_MIN, ASK_SECONDS_MAX = 0.005, 0.25
"""The range of the pauses between two calls to a clone that is still working."""


class _ClonesChanged(Exception):
    """A clone was created, flattened or deleted during a review."""


class AnchorReviewer:
    def __init__(self, context: OwnerContext) -> None:
        self.advanced_at = -math.inf
        self._context, self._services, self._state = context, context.services, context.state
        self._table, self._volume = context.state.chunks, context.state.volume
        self._lock = trio.Lock()
        self._is_outdated = True
        # As of the last review. A clone's next owner does not know what its predecessor left unreported.
        self._clone_epochs: Mapping[VolumeId, int] = {}
        self._unused_bytes = 0
        self._paused_until = -math.inf
        self._rests_until = self._services.clock.now() + TIMERS.slowed

    # --- when a review is due

    def on_clone_changed(self) -> None:
        self._is_outdated = True

    def _find_clone_epochs(self) -> dict[VolumeId, int]:
        views = self._services.control.views
        records = filter(None, map(views.volume, views.clones_of(self._volume)))
        return {record.volume: record.epoch for record in records}

    def _is_due(self, *, is_urgent: bool) -> bool:
        services = self._services
        if not self._state.anchors or self._state.is_being_cloned or services.is_read_only:
            return False
        n_bytes = self._table.retained_for_clones()[1]
        total_bytes = n_bytes + self._table.count_live_bytes()
        self._unused_bytes = min(self._unused_bytes, n_bytes)
        return (
            is_worth_a_scan(n_bytes, total_bytes, is_urgent=is_urgent)
            and services.control.views.common_level() >= LEVEL_WITH_CHUNK_RELEASES
            and (
                self._is_outdated
                or is_worth_a_scan(n_bytes - self._unused_bytes, total_bytes, is_urgent=is_urgent)
                or self._find_clone_epochs() != self._clone_epochs
            )
        )

    @property
    def may_hide_garbage(self) -> bool:
        is_paused = self._services.clock.now() < self._paused_until
        return self._lock.locked() or (not is_paused and self._is_due(is_urgent=True))

    @property
    def has_work(self) -> bool:
        return self._lock.locked() or self._is_due(is_urgent=False)

    def forget_outdated(self) -> None:
        """Discard the last review's figures if there is a further clone, which would copy the data too."""
        clones = self._services.control.views.clones_of(self._volume) if self._state.clone_bytes else {}
        if not clones.keys() <= self._clone_epochs.keys():
            self._state.clone_bytes = {}

    # --- reviews

    async def run(self) -> None:
        """Review the anchors whenever that is due, until canceled."""
        clock = self._services.clock
        while True:
            await trio.sleep(SURVEY_POLL_SECONDS)
            if clock.now() >= self._rests_until and self.has_work:
                began = clock.now()
                await self.survey()
                self._rests_until = clock.now() + max(TIMERS.slowed, REST_FACTOR * (clock.now() - began))
                await self._evacuate_sparse()

    async def survey(self) -> None:
        """Release the chunks that no clone needs, and note what emptying the others would cost."""
        async with self._lock:
            if self._services.clock.now() < self._paused_until or not self._is_due(is_urgent=True):
                return
            self._is_outdated, self._unused_bytes = False, self._table.retained_for_clones()[1]
            clones, clone_bytes = set(self._find_clone_epochs()), dict[ChunkId, int]()
            try:
                candidates = await self._find_candidates()
                remaining = iter(candidates)
                while chunks := list(islice(remaining, ASKED_CHUNKS_MAX)):
                    clone_bytes |= await self._release(chunks, STAY)
                    if len(clone_bytes) > ASKED_CHUNKS_MAX:
                        clone_bytes = dict(
                            heapq.nsmallest(ASKED_CHUNKS_MAX, clone_bytes.items(), itemgetter(1))
                        )
            except _ClonesChanged:
                self._is_outdated = True
                return
            except BlockStoreError as error:
                self._note_failure(error)
                return
            epochs = self._find_clone_epochs()  # The questions may have started takeovers.
            self._clone_epochs = {clone: epochs[clone] for clone in clones & epochs.keys()}
            self._state.clone_bytes = clone_bytes

    def _note_failure(self, error: BlockStoreError) -> None:
        log.info("anchor_review_failed volume=%d why=%s", self._volume, error)
        self._is_outdated, self._paused_until = True, self._services.clock.now() + TIMERS.failed_victim
        self._state.clone_bytes = {}

    async def _find_candidates(self) -> ChunkSet:
        candidates, table = ChunkSet(), self._table
        await run_sliced(
            for_each_slice(table.walk(), lambda chunks: candidates.update(find_candidates(table, chunks)))
        )
        return candidates

    async def _evacuate_sparse(self) -> None:
        """Free mostly dead chunks. On short disks, the passes of reclaiming do that."""
        try:
            for batch in plan_evacuations(self._table, self._state.clone_bytes):
                if self._context.is_space_short():
                    return
                await self.evacuate(batch, MOVE_PACED)
        except BlockStoreError as error:
            self._note_failure(error)

    async def evacuate(self, chunks: Sequence[ChunkId], moving: int) -> None:
        """Have the clones move their values out of the chunks, and release those that none needs then."""
        async with self._lock:
            self.forget_outdated()
            if reviewed := [chunk for chunk in chunks if chunk in self._state.clone_bytes]:
                try:
                    await self._release(reviewed, moving)
                    self._is_outdated |= len(self._state.clone_bytes) == ASKED_CHUNKS_MAX  # There are more.
                except _ClonesChanged:
                    self._is_outdated = True

    async def _release(self, chunks: Sequence[ChunkId], moving: int) -> dict[ChunkId, int]:
        """Ask the clones and release what none needs. Return what they would copy out of the other chunks."""
        if self._state.is_being_cloned:
            raise _ClonesChanged
        through, views = self._table.retained_through, self._services.control.views
        tally, asked = CloneTally(self._table, chunks), list(views.clones_of(self._volume))
        for clone in asked:
            if tally.clone_bytes:
                tally.add(await self._ask(clone, ReleaseChunks(tuple(tally.clone_bytes), moving)))
        if unneeded := tally.find_unneeded():
            await self._context.control_record.change()
            clones = self._services.control.views.clones_of(self._volume)
            # A newer anchor retains the chunks in any case.
            if any(clones[clone] <= through for clone in clones.keys() - asked):
                raise _ClonesChanged
            await self._context.commit(UnanchoredRecord(unneeded, through + 1))
            log.info("chunks_unanchored volume=%d chunks=%d", self._volume, len(unneeded))
        return {chunk: n_bytes for chunk, n_bytes in tally.clone_bytes.items() if n_bytes}

    async def _ask(self, clone: VolumeId, op: ReleaseChunks) -> tuple[int, ...]:
        """Return the clone's answer, or raise if its owner fails or stops advancing."""
        clock, request = self._services.clock, self._context.core.journal.own_request()
        self.advanced_at, refused_at = clock.now(), math.inf
        for n_calls in count():
            if self._services.control.views.clone(clone) is None:
                raise _ClonesChanged
            try:
                needs = await call_owner(self._services, clone, request, op)
            except Busy, NotOwner, NotFound:
                refused_at = min(refused_at, clock.now())
            else:
                if needs.disk_bytes is not None:
                    self.advanced_at = clock.now()
                    return needs.disk_bytes
                self.advanced_at = max(self.advanced_at, clock.now() - needs.idle_seconds)
            if clock.now() - refused_at > TIMERS.pending_max:  # Each new attempt would count as progress.
                break
            if clock.now() - self.advanced_at > TIMERS.write_wait_max:
                break
            await trio.sleep(backoff_delay(n_calls, ASK_SECONDS_MIN, ASK_SECONDS_MAX))
        raise Unavailable(f"The owner of volume {clone} did not report which chunks that clone needs.")
