"""The driver that has all disks delete and wipe a volume's old fragments, and verifies that they did."""

from __future__ import annotations

from collections.abc import Callable

import trio

from blockstore.backoff import backoff_delay
from blockstore.codec.messages import InspectDisk, Remainder
from blockstore.codec.wire.general_messages import check_response
from blockstore.control.state.erasure_plan import list_disks
from blockstore.errors import BlockStoreError, Unavailable
from blockstore.ids import ChunkId, DiskId
from blockstore.models.disk_verification import INSPECTION_SECONDS, DiskVerification
from blockstore.runtime.deadlines import Attempt
from blockstore.volume.erasure.chunks import may_have_tail
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance.repair import RepairDriver
from blockstore.volume.maintenance.tasks import VolumeMaintenance

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.005, 1.0


class DiskCleaner:
    def __init__(self, context: OwnerContext, maintenance: VolumeMaintenance, repair: RepairDriver) -> None:
        self._services, self._state = context.services, context.state
        self._maintenance, self._repair = maintenance, repair

    async def run(
        self, boundary: ChunkId, on_inspected: Callable[[], None]
    ) -> tuple[Remainder, ...] | set[ChunkId]:
        """Wait until no disk has a chunk below the boundary that the table lacks, and return the obstacles.

        If some chunks turn out to need emptying because of their fragments' tails, return those instead.
        """
        with_tails: set[ChunkId] = set()
        clock, control = self._services.clock, self._services.control
        verification = DiskVerification(clock.now())
        n_rounds = 0
        while True:
            for disk, node, is_online in list_disks(control.views, control.may_live):
                if not is_online:
                    verification.add_failure(disk, node)
                    continue
                try:
                    verification.add(disk, node, *await self._inspect(disk, boundary, with_tails))
                except BlockStoreError as error:
                    verification.add_failure(disk, node, str(error))
                on_inspected()
            if with_tails:
                return with_tails
            if (obstacles := verification.finish_round(clock.now())) is not None:
                return obstacles
            await self._maintenance.release_dead_chunks()
            await trio.sleep(backoff_delay(n_rounds, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX))
            n_rounds += 1

    async def _inspect(
        self, disk: DiskId, boundary: ChunkId, with_tails: set[ChunkId]
    ) -> tuple[int, tuple[str, ...]]:
        """Queue the disk's old fragments for deletion. Return their number and the unreadable files."""
        services, table = self._services, self._state.chunks
        if (address := services.nodes.address_of_disk(disk)) is None:
            raise Unavailable("The address of its node is unknown.")
        n_fragments, after = 0, None
        while True:
            query = InspectDisk(disk, (self._state.volume,), after)
            attempt = Attempt(services.clock.now(), hold_seconds=INSPECTION_SECONDS)
            response = await services.caller.call(address, query, (), attempt)
            response.payload.release()
            contents = check_response(query, response.message)
            old = [chunk for chunk in contents.chunks if chunk < boundary and table.find(chunk) is None]
            with_tails.update(
                chunk
                for chunk, length in zip(contents.chunks, contents.lengths, strict=True)
                if chunk < boundary and (entry := table.find(chunk)) and may_have_tail(entry, length)
            )
            self._repair.queue_if_stray(disk, old)
            n_fragments += len(old)
            if not contents.more or contents.chunks[-1] >= boundary:
                return n_fragments, contents.unreadable
            after = contents.chunks[-1]
