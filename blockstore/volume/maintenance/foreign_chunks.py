"""The task of a clone that gives up the chunks of its bases which it no longer needs.

A record can refer to a foreign chunk only by copying an existing reference. A chunk in which a census finds
none therefore stays unneeded. The clone promises that to its base (`anchors_driver.py`) only if:

- A checkpoint's table lacks the chunk, so that no later owner or clone starts from an index that needs it.
- The chunk holds no part of that checkpoint, whose root is in the journal in case the control plane is lost.
- No clone of this clone is being created, because the base could not know of it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

import msgspec
import trio

from blockstore.codec.feature_level import LEVEL_WITH_CHUNK_RELEASES
from blockstore.codec.messages import (
    IS_PINNED,
    MOVE_TO_RESERVE,
    STAY,
    ChunkNeeds,
    Failed,
    ReleaseChunks,
    ReviewAnchors,
)
from blockstore.errors import BlockStoreError, Busy, InvalidRequest
from blockstore.ids import ChunkId, RequestId, VolumeId
from blockstore.placement.reclaim_timers import TIMERS
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.census_driver import SURVEY_POLL_SECONDS, CensusTaker, is_worth_a_scan
from blockstore.volume.maintenance.spans_driver import OwnerSpanMerger
lazy from blockstore.volume.maintenance.anchors import ASKED_CHUNKS_MAX
lazy from blockstore.volume.maintenance.owner_calls import call_owner

log = logging.getLogger("blockstore.volume")

MoveForeign = Callable[[Sequence[ChunkId], int], Awaitable[None]]
"""Moves the values out of foreign chunks, in the manner of `ReleaseChunks.moving`."""


class _Question(msgspec.Struct):
    request: RequestId
    op: ReleaseChunks
    asked_at: float
    answer: tuple[int, ...] | Failed | None = None


class ForeignChunkReleaser:
    def __init__(
        self, context: OwnerContext, checkpointer: Checkpointer, census: CensusTaker, spans: OwnerSpanMerger
    ) -> None:
        self._spans = spans
        self._context, self._services, self._state = context, context.services, context.state
        self._checkpointer, self._census, self._table = checkpointer, census, context.state.chunks
        self._questions: dict[VolumeId, _Question] = {}  # The latest of each base.
        self._asked = trio.Event()
        self._needs_checkpoint = False
        self._reported_bytes = 0
        self._paused_until = -math.inf

    @property
    def has_work(self) -> bool:
        return self._find_unanswered() is not None or self._has_news(is_urgent=False)

    def _find_unanswered(self) -> _Question | None:
        return next((question for question in self._questions.values() if question.answer is None), None)

    # --- answers

    def respond(self, request: RequestId, op: ReleaseChunks, advanced_at: float) -> ChunkNeeds:
        """Start the work for a new request, or report on it. `advanced_at` is the owner's last progress."""
        if not 0 < len(op.chunks) <= ASKED_CHUNKS_MAX or not STAY <= op.moving <= MOVE_TO_RESERVE:
            raise InvalidRequest("Invalid request from a node: no or too many chunks, or an unknown manner.")
        now, base = self._services.clock.now(), op.chunks[0].volume
        question = self._questions.get(base)
        if question is None or question.request != request:
            question = self._questions[base] = _Question(request, op, now)
            self._asked.set()
        if question.answer is not None:
            del self._questions[base]  # A repeated call starts again.
        if isinstance(question.answer, Failed):
            raise question.answer.to_error()
        return ChunkNeeds(question.answer, now - max(question.asked_at, advanced_at))

    async def answer_questions(self, move: MoveForeign, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Work on one request at a time, until canceled."""
        while True:
            while (question := self._find_unanswered()) is None:
                self._asked = trio.Event()
                await self._asked.wait()
            try:
                shared = [chunk for chunk in question.op.chunks if chunk in self._table.foreign]
                if shared and question.op.moving != STAY:
                    await move(shared, question.op.moving)
                question.answer = await self._promise(
                    question.op.chunks, await self._prune(shared), checkpoint
                )
            except BlockStoreError as error:
                log.info("chunk_release_failed volume=%d why=%s", self._state.volume, error)
                question.answer = Failed.of(error)

    async def _prune(self, chunks: Sequence[ChunkId]) -> dict[ChunkId, int]:
        """Remove the unreferenced chunks from the table, and return what leaving the others would copy."""
        n_bytes: dict[ChunkId, int] = {}
        await self._spans.survey()
        async with aclosing(self._census.count(chunks)) as parts:
            async for part, census in parts:
                self._check_not_being_cloned()  # The new clone's index may be older than the census.
                for chunk in part:
                    if chunk in census.referenced_bytes:
                        copied_bytes = census.find_distinct_bytes(chunk) - self._spans.find_split_bytes(chunk)
                        n_bytes[chunk] = max(1, copied_bytes)
                    elif self._table.foreign.pop(chunk, None) is not None:
                        self._needs_checkpoint = True
        return n_bytes

    async def _promise(
        self,
        chunks: Sequence[ChunkId],
        n_bytes: dict[ChunkId, int],
        checkpoint: Callable[[], Awaitable[None]],
    ) -> tuple[int, ...]:
        if self._needs_checkpoint:
            await checkpoint()
            self._needs_checkpoint = False
        pinned, policy = self._checkpointer.needed_chunks(), self._context.policy
        answer = tuple(
            IS_PINNED if chunk in pinned else -(-n_bytes.get(chunk, 0) * policy.n // policy.k)
            for chunk in chunks
        )
        if 0 in answer:
            await self._context.commit(self._context.control_record.note())
            self._check_not_being_cloned()
        return answer

    def _check_not_being_cloned(self) -> None:
        if self._state.is_being_cloned:
            raise Busy("a clone of the clone is being created")

    # --- notices

    def _count_freed_bytes(self) -> int:
        return self._table.freed_foreign_bytes + self._spans.found_split_bytes

    def _has_news(self, *, is_urgent: bool) -> bool:
        n_bytes = self._count_freed_bytes() - self._reported_bytes
        return (
            is_worth_a_scan(n_bytes, 0, is_urgent=is_urgent)
            and self._services.control.views.common_level() >= LEVEL_WITH_CHUNK_RELEASES
        )

    @property
    def may_hide_garbage(self) -> bool:
        return self._services.clock.now() >= self._paused_until and self._has_news(is_urgent=True)

    async def run(self) -> None:
        """Tell the bases whenever enough shared data has been deleted, until canceled."""
        while True:
            await trio.sleep(SURVEY_POLL_SECONDS)
            if self._has_news(is_urgent=bool(self._services.space.pressure.short)):
                await self.survey()

    async def survey(self) -> None:
        """Ask the bases to review their anchors."""
        if not self.may_hide_garbage:
            return
        n_bytes, clone = (
            self._count_freed_bytes(),
            self._services.control.views.clone(self._state.volume),
        )
        is_complete = True
        for base in () if clone is None else clone.bases:
            try:
                if self._services.control.views.volume(base.volume) is not None:
                    request = self._context.core.journal.own_request()
                    await call_owner(self._services, base.volume, request, ReviewAnchors())
            except BlockStoreError as error:
                log.info("anchor_notice_failed volume=%d why=%s", self._state.volume, error)
                is_complete, self._paused_until = False, self._services.clock.now() + TIMERS.failed_passes
        if is_complete:
            self._reported_bytes = n_bytes
