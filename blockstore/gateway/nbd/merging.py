"""The background task that merges the spans of one export. It exists only while merges are pending."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from blockstore.client.session import VolumeSession
from blockstore.config import StallSeconds
from blockstore.devices.fencing import DeviceWriterState
from blockstore.devices.merging import MergeOutcome, SpanMerger
from blockstore.errors import BlockStoreError, NotFound, PermissionDenied, TakenOver
from blockstore.models.device_claim import released_token
from blockstore.models.span_merge import MergeQueue

REQUEST_SECONDS: Final = StallSeconds(10.0)
"""The timeout of each request of a merge. Writes to the span may be waiting for it."""

StartTask = Callable[[Callable[[], Awaitable[None]]], None]
"""Starts a task that the server cancels when it stops."""

log = logging.getLogger("blockstore.nbd")


class BackgroundMerger:
    """Merges the spans that a writer has overridden, one at a time."""

    def __init__(self, session: VolumeSession, start_task: StartTask) -> None:
        self._session, self._start_task = session, start_task
        self._queue = MergeQueue()
        self._writer: DeviceWriterState | None = None
        self._is_running = False
        self._wake = trio.Event()

    def note_write(self, writer: DeviceWriterState, start: int, end: int) -> None:
        """Record that `writer` wrote data to the bytes [start, end)."""
        is_earlier = self._queue.note_write(start, end, trio.current_time())
        if is_earlier or writer is not self._writer:
            self._continue_as(writer)

    def note_release(self, writer: DeviceWriterState) -> None:
        """Continue with the token that the release of `writer` left in the device.

        That token carries no claim, and any takeover replaces it. The writer key's sequence is outdated, so
        the first batch is rejected, and is repeated only if the device has that token.
        """
        first_meta = self._session.cluster.rng.getrandbits(64)
        token = released_token(writer.token)
        self._continue_as(DeviceWriterState(token, first_meta, writer.sequence, writer.size, trio.Event))

    def _continue_as(self, writer: DeviceWriterState) -> None:
        self._writer = writer
        self._wake.set()
        if not self._is_running and self._queue.next_due() < math.inf:
            self._is_running = True
            self._start_task(self._run)

    async def _run(self) -> None:
        try:
            while self._writer is not None and (due := self._queue.next_due()) < math.inf:
                self._wake = trio.Event()
                with trio.move_on_at(due):
                    await self._wake.wait()
                if (span := self._queue.take_covered(trio.current_time())) is not None:
                    await self._merge(span, is_grace_over=True)
                elif (span := self._queue.take(trio.current_time())) is not None:
                    await self._merge(span, is_grace_over=False)
        except Exception:  # A bug must not stop the gateway.
            log.exception("merge_failed device=%s", self._session.name)
            self._queue = MergeQueue()
        finally:
            self._is_running = False

    async def _merge(self, span: int, *, is_grace_over: bool) -> None:
        """Merge one span. Back off after a failure, and stop until there is a new token after a takeover."""
        writer = self._writer
        assert writer is not None
        merger = SpanMerger(self._session, writer, REQUEST_SECONDS)
        try:
            outcome = await merger.merge(span, is_grace_over=is_grace_over)
        except TakenOver, NotFound, PermissionDenied:
            self._queue.put_back(span, trio.current_time())
            if writer is self._writer:
                self._writer = None
        except BlockStoreError as error:
            log.warning("merge_postponed device=%s why=%r", self._session.name, str(error))
            self._queue.note_failure(span, trio.current_time())
        else:
            if outcome is MergeOutcome.COVERED:
                self._queue.note_covered(span, trio.current_time())
            if outcome is not MergeOutcome.SKIPPED:
                self._queue.note_success()
