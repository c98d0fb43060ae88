"""A test write to each disk of a node, on request. Nothing else reveals that an idle disk hangs.

The write stays in flight on such a disk, so the peers' probes then find the hang too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from blockstore.control.health.impairments import STALLED_SECONDS
from blockstore.errors import BlockStoreError
from blockstore.runtime.disk_latency import stalled_seconds
from blockstore.runtime.interfaces import Clock, DiskFile, DiskIo

NAME = "write-check"
FILE_BYTES = 4096
POLL_SECONDS = 0.02


class WriteCheck:
    """Creates and removes one file per disk. Concurrent requests share the writes."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pending: set[DiskIo] = set()

    async def run(self, disks: Collection[DiskIo], on_done: Callable[[str], None]) -> None:
        """Pass the path of a disk that hangs, or "", to `on_done`. A busy or failing disk does not count."""
        self._pending.intersection_update(disks)  # A detached disk finishes nothing.
        for disk in disks:
            if disk not in self._pending:
                self._pending.add(disk)
                disk.submit_open(NAME, FILE_BYTES, partial(self._on_created, disk))
        until = self._clock.now() + STALLED_SECONDS
        while self._pending and self._clock.now() < until:
            await self._clock.sleep_until(self._clock.now() + POLL_SECONDS)
        stalls = {disk.path: stalled_seconds(disk.sync_times, disk.metadata_times) for disk in disks}
        on_done(next((path for path, seconds in stalls.items() if seconds > STALLED_SECONDS - 1), ""))

    def _on_created(self, disk: DiskIo, outcome: DiskFile | BlockStoreError) -> None:
        if not isinstance(outcome, BlockStoreError):
            outcome.close()
        disk.submit_remove(NAME, lambda _: self._pending.discard(disk))
