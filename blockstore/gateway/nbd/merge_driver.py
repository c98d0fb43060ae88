"""The background task that merges the spans of one export. It exists only while merges are pending."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from blockstore.api.devices.fencing import DeviceWriterState
from blockstore.api.devices.merging import SpanMerger
from blockstore.client.session import VolumeSession
from blockstore.errors import BlockStoreError, NotFound, PermissionDenied, TakenOver
from blockstore.models.span_merge import MergeQueue

REQUEST_SECONDS: Final = 10.0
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
        self._writer = writer
        if self._queue.note_write(start, end, trio.current_time()):
            self._wake.set()
            if not self._is_running:
                self._is_running = True
                self._start_task(self._run)

    async def _run(self) -> None:
        try:
            while (due := self._queue.next_due()) < math.inf:
                self._wake = trio.Event()
                with trio.move_on_at(due):
                    await self._wake.wait()
                if (span := self._queue.take(trio.current_time())) is not None:
                    await self._merge(span)
        except Exception:  # A bug must not stop the gateway.
            log.exception("merge_failed device=%s", self._session.name)
            self._queue = MergeQueue()
        finally:
            self._is_running = False

    async def _merge(self, span: int) -> None:
        """Merge one span, and back off after a failure."""
        writer = self._writer
        assert writer is not None
        try:
            if await SpanMerger(self._session, writer, REQUEST_SECONDS).merge(span):
                self._queue.note_success()
        except BlockStoreError as error:
            if not isinstance(error, TakenOver | NotFound | PermissionDenied):
                log.warning("merge_postponed device=%s why=%r", self._session.name, str(error))
                self._queue.note_failure(span, trio.current_time())
            elif writer is self._writer:
                self._queue = MergeQueue()
