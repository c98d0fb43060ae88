"""Background flattening, which makes a clone independent of its base volumes.

It runs on request, or when an older release has deleted a base and left it without an owner.

1. Values in foreign chunks are moved into the clone's own, as in `packing.py`. This repeats until a full pass
   finds none and no restore has added a foreign reference in the meantime. None can reappear after that, so a
   journal record discards the foreign chunks.
2. Foreign runs are merged into an own run, and a checkpoint is written. The checkpoint is needed even without
   foreign runs, because a clone's first head is in a chunk of its parent.
3. The control plane removes the clone record. The bases then release their anchors or, if they were deleted,
   disappear.

After an interruption, the next owner restarts at step 1, and each step handles only what remains.

The clones of a node take turns and copy only if there is enough free space (`flatten_admission.py`). A turn
ends after the last step, after `STUCK_SECONDS` without progress, or when the owner stops.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing

import trio

from blockstore.codec.files.chunk_set import ChunkSet
from blockstore.codec.files.journal_record import FlattenedRecord
from blockstore.config import OPERATION_SECONDS
from blockstore.control.state.views import is_to_flatten
from blockstore.control.transactions import commands
from blockstore.errors import BlockStoreError, LimitExceeded, TransactionConflict
from blockstore.ids import ChunkId
from blockstore.runtime.cycles import weak_callback
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.chunks.flatten_admission import count_missing_bytes, has_space_to_flatten
from blockstore.volume.journal.checkpoint_driver import Checkpointer
from blockstore.volume.journal.control_record import wait_for_catch_up
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.census_driver import CensusTaker
from blockstore.volume.maintenance.packing_driver import ValuePacker

log = logging.getLogger("blockstore.volume")

POLL_SECONDS = 1.0
TURN_POLL_SECONDS = 0.1
"""Polling interval for the queue and for the progress of merges and checkpoints."""
RETRY_SECONDS = 10.0
"""Delay after an incomplete turn. Unreadable data or free space may be available later."""
MEASURE_SECONDS = 3600.0
MEASURE_PAUSE_FACTOR = 50
"""A waiting clone that has changed is measured again after this many times the duration of the last scan."""
STUCK_SECONDS = 60.0
"""Time without progress after which the next clone gets its turn."""


class CloneFlattener:
    def __init__(
        self,
        tenure: OwnerContext,
        checkpointer: Checkpointer,
        new_packer: Callable[[Callable[[], bool]], ValuePacker],
        wait_for_space: Callable[[int], Awaitable[None]],
        census: CensusTaker,
    ) -> None:
        """Create the task. `new_packer` builds a packer that continues while the given predicate is true."""
        self._services, self._control_record, self._core = tenure.services, tenure.control_record, tenure.core
        self._policy, self._checkpointer, self._commit = tenure.policy, checkpointer, tenure.commit
        self._packer = new_packer(weak_callback(self._should_continue))
        self._packer.wait_for_space = wait_for_space
        self._volume, self._state = tenure.state.volume, tenure.state
        self._census = census
        self._unshared_at: int | None = None  # `n_foreign_restored` when no extent had two references.
        self._waits_for = ""
        self._shared_bytes, self._measured_at = 0, float("-inf")
        self._measured_sequence, self._scan_seconds = 0, 0.0
        self._progress: tuple[int, ...] = ()
        self._progress_at = 0.0

    def needed_chunks(self) -> frozenset[ChunkId]:
        """Return the chunks with copied data that is not referenced yet."""
        return self._packer.needed_chunks()

    def stats(self) -> dict[str, int | str]:
        """Return what this owner has copied, and whether it waits for "room", its "turn" or a "limit"."""
        return {
            "flattened_values": self._packer.moved_values,
            "flattened_bytes": self._packer.moved_bytes,
            "flatten_waits_for": self._waits_for,
        }

    def has_work(self) -> bool:
        """Return True if the volume is a clone that must be flattened."""
        return self._should_flatten()

    def _should_flatten(self) -> bool:
        views = self._services.control.views
        clone = views.clone(self._volume)
        return clone is not None and is_to_flatten(views, clone)

    async def run(self) -> None:
        """Poll until cancelled, and flatten the volume whenever that is due."""
        try:
            while True:
                await trio.sleep(POLL_SECONDS)
                if self._should_flatten() and not await self._try_turn():
                    await trio.sleep(RETRY_SECONDS)
        finally:
            self._services.flatten_queue.missing_bytes.pop(self._volume, None)

    async def _try_turn(self) -> bool:
        """Wait for a turn and flatten the clone. Return False if work remains."""
        missing_bytes = self._services.flatten_queue.missing_bytes
        try:
            self._services.check_limits(self._volume)
            await self._measure()
            missing_bytes.pop(self._volume, None)
            if not self._shared_bytes:
                self._waits_for = ""
                return await self._take_turn()  # With nothing to copy, there is no need to queue.
            while self._has_space(self._shared_bytes):
                if self._services.flatten_queue.try_acquire(self._volume):
                    self._waits_for = ""
                    return await self._take_turn()
                self._waits_for = "turn"
                await trio.sleep(TURN_POLL_SECONDS)
            self._waits_for = "room"
            disks = self._services.disk_headroom(self._policy.disk_class)
            missing_bytes[self._volume] = count_missing_bytes(disks, self._policy, self._shared_bytes)
            return False
        except LimitExceeded:
            self._waits_for = "limit"
            return False
        except BlockStoreError as error:
            log.warning("flatten_failed volume=%d why=%s", self._volume, error)
            return False
        finally:
            self._services.flatten_queue.release(self._volume)

    async def _measure(self) -> None:
        """Measure the bytes to copy. This scans every key, so it is rarely repeated while space is short."""
        clock, sequence = self._services.clock, self._state.sequence
        now, has_changed = clock.now(), sequence != self._measured_sequence
        pause = MEASURE_PAUSE_FACTOR * self._scan_seconds if has_changed else MEASURE_SECONDS
        if self._waits_for != "room" or now - self._measured_at > pause:
            n_bytes, self._unshared_at = 0, self._state.n_foreign_restored
            async with aclosing(self._census.count(await self._foreign_chunks())) as parts:
                async for _, census in parts:
                    n_bytes += census.referenced_bytes.total() - census.repeated_bytes.total()
                    self._unshared_at = None if census.repeated_bytes else self._unshared_at
            self._shared_bytes, self._measured_at = n_bytes, now
            self._measured_sequence, self._scan_seconds = sequence, clock.now() - now

    async def _foreign_chunks(self) -> ChunkSet:
        """Return the chunks of other volumes that values may refer to."""
        foreign = ChunkSet()
        await run_sliced(for_each_slice(self._state.chunks.foreign.copy(), foreign.update))
        return foreign

    def _has_space(self, n_bytes: int) -> bool:
        """Return True if the disks have room to flatten `n_bytes` under the volume's policy."""
        return has_space_to_flatten(
            self._services.disk_headroom(self._policy.disk_class), self._policy, n_bytes
        )

    def _should_continue(self) -> bool:
        """Return True unless the disks have filled up or copying has stalled."""
        return self._has_space(0) and not self._is_stuck()

    def _is_stuck(self) -> bool:
        """Note any progress, and return True if there was none for `STUCK_SECONDS`."""
        now, checkpointer = self._services.clock.now(), self._checkpointer
        progress = (
            self._packer.moved_values, len(self._state.chunks.foreign),
            *checkpointer.merging, checkpointer.n_foreign_runs, checkpointer.needs_own_head,
        )  # fmt: skip
        if progress != self._progress:
            self._progress, self._progress_at = progress, now
        return now - self._progress_at > STUCK_SECONDS

    async def _take_turn(self) -> bool:
        """Run flattening steps until done; return False if a step fails or progress stalls."""
        self._progress = ()
        while self._should_flatten():
            if self._is_stuck() or not await self._step():
                return False
            await trio.sleep(TURN_POLL_SECONDS)
        return True

    async def _step(self) -> bool:
        """Perform the next step. Return False if foreign references remain."""
        chunks = self._state.chunks
        if chunks.foreign:
            foreign = await self._foreign_chunks()
            await self._packer.empty(foreign, may_share=self._unshared_at != self._state.n_foreign_restored)
            n_restored = self._state.n_foreign_restored
            if not await self._packer.is_empty(foreign) or n_restored != self._state.n_foreign_restored:
                return False
            await self._commit(FlattenedRecord())
            if chunks.foreign:
                return False  # A clone of this clone is being created.
            log.info("values_flattened volume=%d values=%d", self._volume, self._packer.moved_values)
        self._checkpointer.flatten_runs = True
        if self._checkpointer.n_foreign_runs == 0 and not self._checkpointer.needs_own_head:
            await self._end()
        return True

    async def _end(self) -> None:
        """Finish flattening: journal the current root, then remove the clone record."""
        control, clock = self._services.control, self._services.clock
        # Journal the current root first. Once the clone record is gone, the bases may drop chunks that the
        # previous root needed.
        await self._commit(self._control_record.note())
        request = control.next_request()
        deadline = clock.now() + OPERATION_SECONDS
        while True:
            revision = control.revision
            self._control_record.current()
            planned = commands.end_clone(control.views, volume=self._volume, request=request)
            if planned is None:
                return
            try:
                await control.transact(
                    planned.compares, planned.puts, planned.deletes, request=request, deadline=deadline
                )
            except TransactionConflict:
                await wait_for_catch_up(control, revision)
                continue
            log.info("flattened volume=%d", self._volume)
            control.event(
                "volume-flattened",
                f"Volume {self._volume} was flattened and no longer depends on other volumes.",
            )
            return
