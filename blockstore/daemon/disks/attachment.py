"""Attaching disks to a running node and withdrawing them from it.

`DiskSet` opens and closes the disks. This module keeps the node's services in step with it. Callers hold
`StorageNode.disk_lock`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from blockstore.control.service import ControlPlane
from blockstore.daemon.disks.disk_set import DiskSet, OpenDisk
from blockstore.daemon.generations import NodeGenerations
from blockstore.daemon.setup.node_directory import DiskLocation
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.ids import DiskId
from blockstore.node.repair import FragmentRepairer
from blockstore.node.scrub_driver import Scrubber
from blockstore.runtime.interfaces import Clock

log = logging.getLogger("blockstore.daemon")

DISK_CLOSE_SECONDS = 0.5
"""The time for pending I/O to finish before a disk is closed, because closing blocks until it has."""


class DiskAttachment:
    """Changes which disks a node's services use."""

    def __init__(
        self,
        disk_set: DiskSet,
        generations: NodeGenerations | None,
        scrubber: Scrubber,
        repairer: FragmentRepairer,
        control: ControlPlane,
        clock: Clock,
        nursery: trio.Nursery,
    ) -> None:
        self._disk_set, self._generations = disk_set, generations
        self._scrubber, self._repairer = scrubber, repairer
        self._control, self._clock, self._nursery = control, clock, nursery

    async def attach(self, location: DiskLocation) -> None:
        """Put a disk into service that was formatted after the node started."""
        if location.disk in self._disk_set.missing:
            raise InvalidRequest(
                f"{location.directory} is the directory of disk {location.disk}, which is missing. To "
                f"replace that disk, first run `blockstore node remove-disk {location.disk}`."
            )
        await self._attach(location, is_new=True)

    async def reattach(self, location: DiskLocation) -> None:
        """Put a missing disk back into service."""
        await self._attach(location, is_new=False)

    async def _attach(self, location: DiskLocation, *, is_new: bool) -> None:
        """Open a disk, bring its generation and fences up to date, and put it into service."""
        opened, generations = await self._disk_set.open(location), self._generations
        try:
            opened.store.create_spares()
            if generations is not None:
                await (generations.add if is_new else generations.reattach)(
                    location.disk, opened.io, opened.store
                )
            await self._disk_set.share_fences(opened.store)
        except BlockStoreError:
            if generations is not None:
                generations.detach(location.disk)
            await opened.close()
            raise
        self._disk_set.put_into_service(opened)
        self._nursery.start_soon(self._scrubber.run_for, opened.store, opened.io)

    def withdraw(self, disk: DiskId) -> OpenDisk:
        """Take a disk out of service immediately. The caller passes the result to `close`."""
        opened = self._disk_set.withdraw(disk)
        self._scrubber.stop(disk)
        self._repairer.abort(disk)
        if self._generations is not None:
            self._generations.detach(disk)
        self._control.heartbeats.invalidate_own_report()
        return opened

    async def close(self, opened: OpenDisk, erase: Callable[[], None] | None = None) -> None:
        """Let the I/O of a withdrawn disk finish, run `erase` while it is still locked, and close it."""
        await self._clock.sleep_until(self._clock.now() + DISK_CLOSE_SECONDS)
        try:
            if erase is not None:
                opened.store.close()
                await opened.io.offload(erase)
        except BlockStoreError as error:
            log.warning("disk_not_erased disk=%d why=%s", opened.store.disk_id, error)
        await opened.close()

    async def forget(self, disk: DiskId) -> None:
        """Stop waiting for a disk that was removed from the cluster."""
        self._disk_set.missing.pop(disk, None)
        if self._generations is not None:
            await self._generations.remove(disk)
