"""Periodic parity checks, which compare the fragments of each chunk once per scrub period.

Scrubbing verifies each fragment against its own checksums. That detects bit rot, but not a fragment that was
written with wrong contents. For this check, one member reads all fragments and identifies the inconsistent
one (`codec/parity_check.py`), which is then rebuilt from the others.

Each owner uses a random order, so that all chunks are eventually checked even if no owner lasts a full
period.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable

import trio

from blockstore.codec.messages import CompareFragments
from blockstore.codec.wire.general_messages import check_response
from blockstore.config import OPERATION_SECONDS, SCRUB_SECONDS
from blockstore.errors import BlockStoreError
from blockstore.ids import ChunkId
from blockstore.runtime.deadlines import Attempt
from blockstore.volume.chunks.disk_selection import NO_DISK
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.chunks.repair import RepairPlanner
from blockstore.volume.chunks.table import ChunkEntry, ChunkTable

log = logging.getLogger("blockstore.volume")

FIRST_SECONDS = 60.0
"""Delay after the takeover, when the owner has more urgent work."""


class ParityCheckTask:
    def __init__(
        self,
        world: OwnerServices,
        table: ChunkTable,
        repairs: RepairPlanner,
        rng: random.Random,
        on_fault: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the task. `on_fault` is called after an inconsistency was reported to `repairs`."""
        self._on_fault = on_fault
        self._services, self._table, self._repairs, self._rng = world, table, repairs, rng

    async def run(self) -> None:
        """Compare the fragments of every sealed chunk once per scrub period, in random order."""
        await trio.sleep(FIRST_SECONDS)
        while True:
            began = self._services.clock.now()
            volume_bytes = self._table.totals()["disk_bytes"]
            for chunk in self._table.shuffled(self._rng):
                now = self._services.clock.now()
                await trio.sleep(self._services.parity_pace.reserve(self._n_bytes(chunk), volume_bytes, now))
                if (entry := self._table.find(chunk)) is not None:
                    await self._compare(chunk, entry)
            await trio.sleep(max(FIRST_SECONDS, began + SCRUB_SECONDS - self._services.clock.now()))

    def _n_bytes(self, chunk: ChunkId) -> int:
        """Return the total length of the chunk's fragments."""
        entry = self._table.find(chunk)
        return 0 if entry is None else entry.length * len(entry.placement.disks)

    async def _compare(self, chunk: ChunkId, entry: ChunkEntry) -> None:
        """Compare the chunk's fragments. Skip the chunk if a member is unresponsive or damaged."""
        placement, world = entry.placement, self._services
        address = world.nodes.address_of_disk(placement.disks[-1])
        if NO_DISK in placement.disks or address is None or len(placement.disks) == 1:
            return
        message = CompareFragments(chunk, placement.k, placement.m, entry.length, placement.disks)
        try:
            attempt = Attempt(world.clock.now(), seconds=OPERATION_SECONDS)
            response = await world.caller.call(address, message, (), attempt)
        except BlockStoreError as error:
            log.info("fragment_comparison_failed chunk=%s why=%s", chunk, error)
            return
        response.payload.release()
        inconsistent = check_response(message, response.message).differing
        if self._table.find(chunk) is not entry or entry.placement != placement or not inconsistent:
            return
        if len(inconsistent) == 1:
            self._repairs.on_differing((chunk, inconsistent[0]))
            text = (
                f"Fragment {inconsistent[0]} of chunk {chunk} is inconsistent with the other fragments and "
                "will be rebuilt."
            )
        else:
            self._repairs.inconsistent.add(chunk)
            text = (
                f"The fragments of chunk {chunk} are inconsistent, and the faulty one cannot be identified."
            )
        self._on_fault()
        world.control.event("fragments-differ", text)
