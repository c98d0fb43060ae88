"""An NBD export: one device or snapshot, shared by all connections to it.

An export starts as a reader and becomes the device's writer at its first write, so reading never displaces a
writer elsewhere. If the gateway's state holds a token at startup, the export becomes the writer immediately,
provided that the device still has that token. It becomes a reader again when its clients have left cleanly.

Once another writer has taken over, the export rejects all requests. That includes reads, because
the guest would see its file system change underneath it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from blockstore.client.session import VolumeSession
from blockstore.devices.allocation import AllocationCursor
from blockstore.devices.diff import RangeCursor
from blockstore.devices.fencing import DeviceWriterState
from blockstore.devices.reading import (
    BlockMapProvider,
    SnapshotMapProvider,
    fetch_data_runs,
    fetch_size,
    read_now,
    read_range,
)
from blockstore.devices.writing import DeviceWriter
from blockstore.errors import BlockStoreError, NoSpace, PermissionDenied, ReadOnlyVolume, TakenOver
from blockstore.gateway.nbd.claims import ClientTracker, NbdClient
from blockstore.gateway.nbd.claims_driver import ClaimDriver
from blockstore.gateway.nbd.leased_map import LeasedMapProvider
from blockstore.gateway.nbd.merging import BackgroundMerger, StartTask
from blockstore.gateway.nbd.retry import NbdRetry
from blockstore.gateway.nbd.write_ordering import NbdWriteQueue
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore

log = logging.getLogger("blockstore.nbd")


DATA_AND_HOLES: Final = (0, 3)
"""The states of data and holes in `base:allocation`. Holes also have the flag for zeros."""
DIRTY_AND_CLEAN: Final = (1, 0)


def extents_of(
    runs: Iterable[tuple[int, int]], start: int, end: int, states: tuple[int, int]
) -> list[tuple[int, int]]:
    """Return extents that cover [start, end) exactly.

    The sorted ranges `runs` get `states[0]`, and the gaps get `states[1]`. Adjacent extents with the same
    state are merged.
    """
    extents: list[tuple[int, int]] = []
    at = start

    def add(until: int, state: int) -> None:
        nonlocal at
        until = min(until, end)
        if until > at:
            previous_length = extents.pop()[0] if extents and extents[-1][1] == state else 0
            extents.append((previous_length + until - at, state))
            at = until

    for first, last in runs:
        add(first, states[1])
        add(last, states[0])
    add(end, states[1])
    return extents


class NbdExport:
    def __init__(
        self,
        session: VolumeSession,
        at: int,
        tokens: WriterTokenStore,
        start_task: StartTask,
        server: str = "",
    ) -> None:
        """Create an export of the snapshot with the sequence `at`, or of the live device if `at` is 0."""
        self.session, self.at, self.size = session, at, 0
        self.changes = NbdWriteQueue(self._apply)
        self.retry = NbdRetry(session.name)
        self.clients = ClientTracker()
        self._claims = ClaimDriver(session, tokens, server)
        self._start_task = start_task
        self._map_provider: BlockMapProvider = (
            SnapshotMapProvider() if at else LeasedMapProvider(session, start_task)
        )
        self._writer: DeviceWriterState | None = None
        self._merger = BackgroundMerger(session, start_task)
        self._takeover_lock = trio.Lock()
        self._is_lost = self._has_logged_refusal = False
        self._diff_cache: dict[int, tuple[int, int, list[tuple[int, int]]]] = {}
        self._allocation = AllocationCursor(session, at)

    async def prepare(self) -> None:
        """Refresh the size for a new connection. Raise TakenOver if another writer has taken over."""
        async with self._takeover_lock:
            if not self.at:
                await self._admit()
        self._check()
        if (writer := self._writer) is None:
            self.size = await self.retry(partial(fetch_size, self.session, self.at, None))
            return
        try:
            await self.retry(partial(writer.confirm, self.session, None))
            await self.retry(DeviceWriter(self.session, writer, None).refresh_size)
        except TakenOver:
            raise self._mark_taken_over() from None
        except ReadOnlyVolume:  # A refused write cannot be settled, but the device can still be read.
            writer.size = await self.retry(partial(fetch_size, self.session, 0, None))
        self.size = writer.size

    async def is_forgotten(self) -> bool:
        """Return True if the export was taken over and the operator has since run `nbd forget`."""
        return self._is_lost and not (await self._claims.read_saved()).tokens

    async def disconnect(self, client: NbdClient, *, is_clean: bool) -> None:
        """Unregister a connection whose requests have ended, and release the claim if no guest remains."""
        must_release = self.clients.close(client, is_clean=is_clean)
        if not (self.clients.n_open or self.at or self._writer):  # An unused export keeps no locations.
            self._map_provider = LeasedMapProvider(self.session, self._start_task)
        if not must_release:
            return
        async with self._takeover_lock:
            if self.clients.n_open or (writer := self._writer) is None:
                return
            self._writer = None  # A new connection's write now waits for the lock.
            self._map_provider = LeasedMapProvider(self.session, self._start_task)
            writer.mark_taken_over(self.session.name)
            try:
                self._is_lost = not await self.retry(partial(self._claims.release, writer.token))
            except BlockStoreError as error:
                log.warning("release_failed device=%s why=%r", self.session.name, str(error))
                return
            if not self._is_lost:
                self._merger.note_release(writer)
        if not self._is_lost:
            log.info("released device=%s", self.session.name)

    def read_now(self, start: int, end: int) -> bytes | None:
        """Return the byte range if it can be read without waiting, and otherwise None."""
        return None if self._is_lost else read_now(self.session, self._map_provider, start, end)

    async def read(self, start: int, end: int) -> bytes:
        """Read a byte range with retries, failing if the device was taken over."""
        self._check()
        data = await self.retry(
            lambda: read_range(self.session, self._map_provider, self.at, start, end, None)
        )
        self._check()
        return data

    async def flush(self) -> None:
        """Resolve failed writes whose outcome is unknown. Acknowledged writes are already durable."""
        self._check()
        if self._writer is not None:
            try:
                await self.retry(DeviceWriter(self.session, self._writer, None).flush)
            except TakenOver:
                raise self._mark_taken_over() from None

    async def status(self, since: int, start: int, end: int, *, only_one: bool) -> list[tuple[int, int]]:
        """Return the block status extents from `start` up to at most `end`.

        They describe the changes since the snapshot with the sequence `since`, or data and holes if `since`
        is 0. With `only_one`, the caller needs only the first extent.
        """
        self._check()
        if since:
            runs, covered_end = await self.retry(partial(self._fetch_changed, since, start, end))
        else:
            fetch = (
                self._allocation.fetch_next if only_one else partial(fetch_data_runs, self.session, self.at)
            )
            runs, covered = await self.retry(partial(fetch, start, end, None))
            covered_end = covered.stop
        return extents_of(runs, start, min(end, covered_end), DIRTY_AND_CLEAN if since else DATA_AND_HOLES)

    async def _fetch_changed(self, since: int, start: int, end: int) -> tuple[list[tuple[int, int]], int]:
        """Return the changed ranges and the offset up to which they are complete.

        qemu requests one extent at a time, so the last page of a comparison between two snapshots is cached.
        """
        first, covered_end, runs = self._diff_cache.get(since, (0, 0, []))
        if not first <= start < covered_end:
            cursor = RangeCursor.between(since, self.at, self.size, start)
            runs = [
                (changed.offset, changed.offset + changed.length)
                for changed in await cursor.fetch(self.session, None)
            ]
            first, covered_end = start, cursor.reached
            if self.at:
                self._diff_cache[since] = first, covered_end, runs
        return runs, covered_end

    async def ensure_writer(self) -> None:
        """Claim the device unless the export is already its writer."""
        if self._writer is None:
            async with self._takeover_lock:
                self._check()
                if self._writer is None:
                    await self._become_writer()

    async def _apply(self, start: int, end: int, data: memoryview | None) -> None:
        """Write `data`, or zeros if it is None, first becoming the writer if necessary."""
        if start == end:
            return
        await self.ensure_writer()
        assert self._writer is not None
        if end > self._writer.size:
            raise NoSpace(
                f"block device {self.session.name!r}: the device was shrunk, and the write is beyond its end"
            )
        writing = DeviceWriter(self.session, self._writer, None)
        change = partial(writing.zero, start, end) if data is None else partial(writing.write, start, data)
        if data is not None:
            self._merger.note_write(self._writer, start, end)
        try:
            await self.retry(change)
        except TakenOver:
            raise self._mark_taken_over() from None

    async def _admit(self) -> None:
        """Raise `TakenOver` unless a new connection may use the device. Resume writing after a restart."""
        try:
            must_resume = await self.retry(self._claims.admit)
        except TakenOver:
            if self._writer is not None or self.clients.n_open:
                self._is_lost = True
            raise self._refusal() from None
        if self._writer is not None and not must_resume:  # The operator has run `nbd forget`.
            self._is_lost = True
            raise self._claims.refusal()
        if must_resume and self._writer is None and not self._is_lost:
            self.clients.note_restart()
            with suppress(PermissionDenied):  # the gateway now has read-only access
                await self._become_writer()  # fences the previous process's writes in flight

    async def _become_writer(self) -> None:
        """Claim the device and take over as its writer."""
        try:
            writer = await self.retry(self._claims.claim)
        except TakenOver:
            raise self._mark_taken_over() from None
        self._writer = self._map_provider = writer
        self.size = writer.size
        log.info("opened_for_writing device=%s", self.session.name)

    def _check(self) -> None:
        """Raise `TakenOver` if another writer has taken over the device."""
        if self._is_lost or (self._writer is not None and self._writer.scheduler.is_lost):
            raise self._mark_taken_over()

    def _mark_taken_over(self) -> TakenOver:
        """Record and log the takeover, and return the error to raise."""
        self._is_lost = True
        return self._refusal()

    def _refusal(self) -> TakenOver:
        """Return the error for a refused device, and log the first one."""
        error = self._claims.refusal()
        if not self._has_logged_refusal:
            self._has_logged_refusal = True
            log.warning("taken_over device=%s next_step=%r", self.session.name, error.next_step)
        return error
