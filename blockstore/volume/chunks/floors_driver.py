"""The driver that commits the floors of a node's open journal chunks. `floors.py` makes the decisions."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from blockstore.chunk.writer import ChunkWriter
from blockstore.codec.files.control_record import JournalFloorRecord
from blockstore.config import OPERATION_SECONDS
from blockstore.control.service import ControlPlane
from blockstore.errors import BlockStoreError, TransactionConflict
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import Clock
from blockstore.volume.chunks.floors import FLOOR_ROUND_SECONDS, FLOORS_PER_COMMIT, FloorSchedule, plan_floors

log = logging.getLogger("blockstore.volume")


class FloorRecorder:
    """The recorder that all owners of a node share. No write waits for it."""

    def __init__(self, control: ControlPlane, clock: Clock) -> None:
        self._control, self._clock = control, clock
        self._schedule = FloorSchedule()
        self._has_grown = trio.Event()

    def on_acknowledged(self, writer: ChunkWriter) -> None:
        """Note that all members have stored more of a journal chunk."""
        self._schedule.grown[writer.chunk.volume] = writer
        self._has_grown.set()

    async def run(self) -> None:
        """Record the due floors in rounds, and sleep while no journal grows."""
        while True:
            await self._has_grown.wait()
            await trio.sleep(FLOOR_ROUND_SECONDS)
            await self._record(self._schedule.find_due(self._clock.now()))
            if not self._schedule.grown:
                self._has_grown = trio.Event()

    async def flush(self) -> None:
        """Record all floors immediately, before the node stops."""
        await self._record(list(self._schedule.grown))

    async def _record(self, volumes: Sequence[VolumeId]) -> None:
        """Commit the volumes' floors. A failure is only logged, and leaves them due."""
        for first in range(0, len(volumes), FLOORS_PER_COMMIT):
            floors = self._schedule.find_floors(volumes[first : first + FLOORS_PER_COMMIT])
            try:
                await self._commit(floors)
            except BlockStoreError as error:
                log.info("journal_floors_not_recorded volumes=%d why=%s", len(volumes) - first, error)
                return
            self._schedule.on_recorded(floors, self._clock.now())

    async def _commit(self, floors: Sequence[JournalFloorRecord]) -> None:
        control, deadline = self._control, self._clock.now() + OPERATION_SECONDS
        while planned := plan_floors(control.views, floors, control.next_request()):
            revision = control.revision
            try:
                await control.transact(
                    planned.compares, planned.puts, request=planned.request, deadline=deadline
                )
            except TransactionConflict:
                with trio.move_on_after(FLOOR_ROUND_SECONDS):
                    await control.changed(revision)
