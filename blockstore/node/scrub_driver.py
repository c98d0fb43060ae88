"""Background scrubbing, which finds bit rot before the other copies decay too.

Every byte is read from the device, bypassing all caches, and compared with its checksum. Damage is reported
as for a client read: the chunk's owner learns of it with the next heartbeat and starts a repair
(`volume/maintenance/repair.py`). `scrub.py` chooses the order and the rate, and `throttle.py` gives
clients priority. The same loop looks for deleted files.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice

import trio

from blockstore.codec.messages import DiskScrub, Scrub, ScrubProgress
from blockstore.errors import BlockStoreError, DiskFailed, FileRefused
from blockstore.ids import ChunkId, DiskId, MiB
from blockstore.metrics import Metric, gauge, with_labels
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.node.disk.slots_driver import file_name
from blockstore.node.scrub import ScrubSchedule, decode_round, encode_round
from blockstore.node.throttle import BackgroundThrottle
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.interfaces import Clock, DiskIo, IncomingCall
from blockstore.runtime.roles import authorize_call
from blockstore.runtime.task_failures import TaskGuard

log = logging.getLogger("blockstore.node")

NAME = "scrub"
"""The file on each disk that stores the scrub progress."""
READ_BYTES = 4 * MiB
SAVE_SECONDS = 60.0
"""The interval between saves of the progress, which bounds the work repeated after a crash."""
IDLE_SECONDS = 60.0
"""The polling interval while there is nothing to scrub, which bounds the time between file checks."""


FILES_PER_BATCH = 512
FILE_CHECK_SECONDS = 10.0
"""The minimum interval between checks."""


class MissingFileDetector:
    """Quarantines the fragments of one disk whose files no longer exist.

    Reads do not notice such a loss while the file is still open, and an idle volume is not read at all. Each
    check looks up a bounded number of files by name, in round-robin order. Files are usually lost in bulk, so
    a check that finds one missing continues until a full pass over the disk finds no more.

    A deleted file that is still open keeps its space, and may be the last readable copy. It therefore stays
    open until its fragment is rebuilt, unless the disk lacks the space for a rebuild.
    """

    def __init__(self, store: FragmentStore, disk: DiskIo, clock: Clock) -> None:
        self._store, self._disk, self._clock = store, disk, clock
        self._after: ChunkId | None = None
        self._checked_at = clock.now()

    async def check_if_due(self) -> None:
        """Check the next files, unless the previous check was recent. An I/O error is only logged."""
        if self._clock.now() - self._checked_at < FILE_CHECK_SECONDS:
            return
        fragments = self._store.inventory.by_chunk
        n_left = min(FILES_PER_BATCH, len(fragments))
        try:
            while n_left > 0 and fragments:
                batch = self._next_batch()
                n_left -= len(batch)
                if self._store.reads.quarantine_missing(await self._confirmed_missing(batch)):
                    n_left = len(fragments)
            await self._release_space()
            await self._store.set_aside.forget_deleted()
        except BlockStoreError as error:
            log.info("file_check_failed disk=%d why=%s", self._store.disk_id, error)
        self._checked_at = self._clock.now()

    async def _release_space(self) -> None:
        """Close the deleted files of quarantined fragments if repair needs their space."""
        store = self._store
        if not store.reads.damaged or store.allocator.has_room_to_rebuild:
            return
        for chunk in sorted(store.reads.damaged):
            fragment = store.inventory.by_chunk.get(chunk)
            if fragment is not None and fragment.damaged and store.allocator.release_if_deleted(fragment):
                await trio.lowlevel.checkpoint()  # closing frees the file's blocks, which takes time

    def _next_batch(self) -> list[Fragment]:
        """Return the next fragments in order of chunk ID, and start over after the last one."""
        batch = list(islice(self._store.inventory.fragments_after(self._after), FILES_PER_BATCH))
        self._after = batch[-1].chunk if len(batch) == FILES_PER_BATCH else None
        return batch

    async def _confirmed_missing(self, batch: list[Fragment]) -> list[Fragment]:
        """Return the otherwise intact fragments whose files are missing from a disk that is present."""
        by_name = {
            file_name(fragment.slot): fragment
            for fragment in batch
            if fragment.durable and not fragment.damaged and fragment.failed is None
        }
        names = list(by_name)
        for _ in range(2):  # the disk may have been mounted again just after the first lookup
            names = await self._disk.missing_files(names)
            if not names or not await self._disk.offload(self._store.is_disk_present):
                return []
        return [by_name[name] for name in names]


class Scrubber:
    """The scrub service for all disks of a node."""

    def __init__(
        self,
        stores: Mapping[DiskId, FragmentStore],
        disks: Mapping[DiskId, DiskIo],
        clock: Clock,
        pace: BackgroundThrottle,
    ) -> None:
        self._disks = {disk: _DiskScrubber(store, disks[disk], clock, pace) for disk, store in stores.items()}
        self._clock, self._throttle = clock, pace

    async def run_for(self, store: FragmentStore, disk: DiskIo) -> None:
        """Scrub a disk that was added after `run` started."""
        scrubber = self._disks[store.disk_id] = _DiskScrubber(store, disk, self._clock, self._throttle)
        await scrubber.run()

    def stop(self, disk: DiskId) -> None:
        """Stop scrubbing a disk that is taken out of service."""
        scrubber = self._disks.pop(disk, None)
        if scrubber is not None:
            scrubber.scope.cancel()

    def metrics(self) -> Iterator[Metric]:
        """Yield the Prometheus metrics of scrubbing."""
        for disk, scrubber in self._disks.items():
            yield from with_labels(scrubber.metrics(), disk=disk)

    async def run(self) -> None:
        """Scrub all disks concurrently until cancelled."""
        async with trio.open_nursery() as nursery:
            for disk in self._disks.values():
                nursery.start_soon(disk.run)

    def handle(self, call: IncomingCall) -> bool:
        """Answer a `Scrub` request, or return False for any other message."""
        message = call.message
        if not isinstance(message, Scrub):
            return False
        if not authorize_call(call, ("node", "admin")):
            return True
        call.payload.release()
        if message.begin:
            for disk in self._disks.values():
                disk.reset()
        call.respond(ScrubProgress(tuple(disk.progress() for disk in self._disks.values())))
        return True


class _DiskScrubber:
    def __init__(self, store: FragmentStore, disk: DiskIo, clock: Clock, pace: BackgroundThrottle) -> None:
        self._store, self._disk, self._clock, self._throttle = store, disk, clock, pace
        self._core = ScrubSchedule(decode_round(None, clock.wall()))
        self._missing_files = MissingFileDetector(store, disk, clock)
        self.scope = trio.CancelScope()
        self._saved: bytes | None = None
        self._saved_at = clock.now()
        self._requested = trio.Event()
        self._unreadable: dict[ChunkId, int] = {}
        """The lengths of the chunks whose scrub failed with an I/O error."""

    def reset(self) -> None:
        """Start a new scrub round and wake the scrubber."""
        self._core.reset(self._clock.wall())
        self._requested.set()
        self._requested = trio.Event()

    def progress(self) -> DiskScrub:
        """Return the progress of this disk's current scrub round."""
        current, total = self._core.round, self._store.inventory.data_bytes
        n_damaged = self._store.stats().n_damaged
        read = min(current.read_bytes, total)
        disk, n_found, is_paced = self._store.disk_id, self._store.reads.n_found, not self._core.is_urgent
        return DiskScrub(disk, total, read, current.began, current.finished, n_damaged, n_found, is_paced)

    def metrics(self) -> Iterator[Metric]:
        """Yield the Prometheus metrics of scrubbing."""
        current, total = self._core.round, self._store.inventory.data_bytes
        debt = self._core.debt_bytes(total, self._clock.wall())
        yield gauge("scrub_debt_bytes", "Bytes by which the scrub is behind schedule.", debt)
        yield gauge(
            "scrub_finished_seconds",
            "Unix time at which the last full scrub finished, or 0 if none has.",
            current.finished,
        )

    async def run(self) -> None:
        """Scrub until the task or `scope` is cancelled."""
        with self.scope:
            await TaskGuard(self._clock, self._store.report_event).run("scrub", self._scrub)

    async def _scrub(self) -> None:
        """Resume from the saved progress and scrub the disk's fragments until cancelled."""
        with suppress(FileRefused):  # start a new round and write a new file
            self._saved = await self._disk.offload(partial(read_redundant_file, self._disk, NAME))
        self._core.load(decode_round(self._saved, self._clock.wall()))
        inventory = self._store.inventory
        while True:
            await self._missing_files.check_if_due()
            remaining = (
                fragment.chunk
                for fragment in inventory.fragments_after(self._core.round.after)
                if fragment.durable and not fragment.damaged and fragment.failed is None
            )
            chunk = self._core.next(remaining, self._clock.wall())
            if chunk is None:
                requested = self._requested  # a request that arrives during the save must not be missed
                await self._save_progress()
                with trio.move_on_after(IDLE_SECONDS):
                    await requested.wait()
                continue
            await self._read(chunk, inventory.by_chunk[chunk].durable, inventory.data_bytes)
            if self._clock.now() - self._saved_at > SAVE_SECONDS:
                await self._save_progress()

    async def _read(self, chunk: ChunkId, length: int, total_bytes: int) -> None:
        """Scrub one fragment, stopping at the first damage."""
        begun = self._core.round
        error = await self._check_all(chunk, length, total_bytes)
        if isinstance(error, DiskFailed):
            self._unreadable[chunk] = length
        elif error is None:
            await self._try_unreadable(total_bytes)
        self._core.on_read(begun, chunk, length)

    async def _try_unreadable(self, total_bytes: int) -> None:
        """Retry the unreadable fragments after a successful read, and quarantine those that fail again.

        The disk is working, so a repeated error indicates a bad sector.
        """
        unreadable, self._unreadable = self._unreadable, {}
        for chunk, length in unreadable.items():
            if isinstance(error := await self._check_all(chunk, length, total_bytes), DiskFailed):
                self._store.reads.quarantine_unreadable(chunk, error)

    async def _check_all(self, chunk: ChunkId, length: int, total_bytes: int) -> BlockStoreError | None:
        """Verify a whole fragment at a throttled rate and return the first error, or None."""
        clock = self._clock
        for start in range(0, length, READ_BYTES):
            end = min(start + READ_BYTES, length)
            began = clock.now()
            error = await self._check(chunk, start, end)
            if error is not None:
                log.info("scrub_failed disk=%d chunk=%s why=%s", self._store.disk_id, chunk, error)
                return error
            now = clock.now()
            rest = self._core.pause_after(end - start, now - began, total_bytes, clock.wall())
            await self._pause(max(rest, self._throttle.pause_after(now - began, now)))
            await self._missing_files.check_if_due()  # a large fragment takes a minute
        return None

    async def _check(self, chunk: ChunkId, start: int, end: int) -> BlockStoreError | None:
        """Verify a stored range of a fragment and return the error, or None."""
        done, errors = trio.Event(), list[BlockStoreError | None]()

        def on_done(error: BlockStoreError | None) -> None:
            """Store the outcome and wake the waiting task."""
            errors.append(error)
            done.set()

        self._store.reads.check_stored(chunk, start, end, on_done)
        await done.wait()
        return errors[0]

    async def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until an operator requests a scrub."""
        with trio.move_on_after(seconds):
            await self._requested.wait()

    async def _save_progress(self) -> None:
        """Write the round's progress to disk if it changed; only log a failure."""
        self._saved_at = self._clock.now()
        content = encode_round(self._core.round)
        if content == self._saved:
            return
        try:
            await self._disk.offload(partial(self._disk.replace_file, NAME, content))
            self._saved = content
        except BlockStoreError as error:
            log.info("scrub_progress_write_failed disk=%d why=%s", self._store.disk_id, error)
