"""Detaching disks that vanish from a running node, and attaching missing disks that appear.

The node reports a missing disk as suspect in its heartbeats from the first moment, so nothing relies on it
before the control plane has recorded it as missing. A restart probes every disk again. The last disk in
service is detached only if its directory is gone, because a failing disk may still serve some reads. The
watcher also copies each disk's class from its record to its superblock.
"""

from __future__ import annotations

import logging
from functools import partial

import trio

from blockstore.codec.files.superblock import Superblock
from blockstore.config import OPERATION_SECONDS
from blockstore.control.state.views import disk_key
from blockstore.control.transactions.decommission import LOST
from blockstore.control.transactions.disk_removal import MissingDisk, record_presence
from blockstore.daemon.disks.disk_set import describe_error, is_gone, probe_disk, why_not_disk
from blockstore.daemon.node import StorageNode
from blockstore.daemon.setup.node_directory import DiskLocation
from blockstore.errors import BlockStoreError
from blockstore.ids import DiskId
from blockstore.node.disk.formatting import record_class
from blockstore.runtime.disk.presence import GONE

log = logging.getLogger("blockstore.daemon")

DISK_PROBE_SECONDS = 1.0
"""The interval between probes. An unreadable disk is detached after two consecutive failures."""

ATTACH_RETRY_SECONDS = 30.0
"""The pause after a disk passed the probe but could not be recovered, which reads all of its slots."""


async def watch_control_directory(node: StorageNode) -> None:
    """Raise DiskFailed when `control/` is gone, which an idle node would not notice otherwise."""
    clock = node.backend.clock
    while True:
        node.control_disk.check_present()
        await clock.sleep_until(clock.now() + DISK_PROBE_SECONDS)


class DiskWatcher:
    def __init__(self, node: StorageNode) -> None:
        self._node, self._disks, self._clock = node, node.disk_set, node.backend.clock
        self._failed_once: set[DiskId] = set()
        self._returned: set[DiskId] = set()
        self._classes: dict[DiskId, str] = {}
        """The class that was last compared with each disk's superblock."""
        self._retry_at: dict[DiskId, float] = {}

    async def run(self) -> None:
        """Probe the disks and keep their records current, until canceled."""
        node, control = self._node, self._node.control
        await control.started()  # Only now is it known whether the node was restored from a copy.
        while True:
            revision = control.revision
            async with node.disk_lock:
                await self._check_disks()
                await self._record()
                await self._record_classes()
            if len(node.node_file.disks) < 2 and len(control.views.disks_of(control.me)) < 2:
                await self._wait_for_change(revision)
            await self._clock.sleep_until(self._clock.now() + DISK_PROBE_SECONDS)

    async def _wait_for_change(self, revision: int) -> None:
        """Wait until a disk record changes, or the node's only disk needs attention."""
        control = self._node.control
        is_recorded_missing = any(disk.missing for disk in control.views.disks_of(control.me))
        if self._disks.missing or self._returned or is_recorded_missing:
            return
        while not any(map(is_gone, self._disks.ios.values())):
            with trio.move_on_after(DISK_PROBE_SECONDS):
                await control.changed(revision, "disk/")
                return

    async def _check_disks(self) -> None:
        """Probe each disk once, and detach or attach it."""
        views = self._node.control.views
        for location in self._node.node_file.disks:
            try:
                if location.disk in self._disks.stores:
                    await self._detach_if_gone(location)
                elif location.disk in self._disks.missing and views.disk(location.disk) is not None:
                    await self._attach_if_back(location)
            except BlockStoreError as error:  # For example, the process is out of file descriptors.
                log.info("disk_probe_failed disk=%d why=%s", location.disk, error)

    async def _detach_if_gone(self, location: DiskLocation) -> None:
        io, cluster = self._disks.ios[location.disk], self._node.node_file.cluster
        why = await io.offload(partial(why_not_disk, io, location.disk, cluster))
        if is_gone(io):
            await self._detach(location, GONE)
        elif not why:
            self._failed_once.discard(location.disk)
        elif location.disk not in self._failed_once:
            self._failed_once.add(location.disk)
        elif len(self._disks.stores) > 1:
            await self._detach(location, why)

    async def _detach(self, location: DiskLocation, why: str) -> None:
        self._failed_once.discard(location.disk)
        opened = self._node.attachment.withdraw(location.disk)
        self._disks.mark_missing(location, why)
        await self._node.attachment.close(opened)

    async def _attach_if_back(self, location: DiskLocation) -> None:
        node = self._node
        if self._clock.now() < self._retry_at.get(location.disk, float("-inf")):
            return
        if why := await probe_disk(node.backend, location, node.node_file.cluster):
            self._disks.mark_missing(location, why)
            return
        try:
            await node.attachment.reattach(location)
        except BlockStoreError as error:
            self._disks.mark_missing(location, describe_error(error))
            self._retry_at[location.disk] = self._clock.now() + ATTACH_RETRY_SECONDS
        else:
            self._returned.add(location.disk)

    async def _record_classes(self) -> None:
        """Copy changed disk classes to the superblocks. After a failure, a later round tries again."""
        views, cluster = self._node.control.views, self._node.node_file.cluster
        for disk in list(self._disks.stores):
            record, io = views.disk(disk), self._disks.ios[disk]
            if record is None or self._classes.get(disk) == record.disk_class:
                continue
            labeled = Superblock(disk, cluster, record.disk_class, views.modified(disk_key(disk)))
            try:
                await io.offload(partial(record_class, io, labeled))
            except BlockStoreError as error:
                log.info("disk_class_not_recorded disk=%d why=%s", disk, error)
            else:
                self._classes[disk] = record.disk_class

    async def _record(self) -> None:
        """Update the records of this node's disks. After a failure, the next round tries again."""
        control, now = self._node.control, self._clock.now()
        before = control.views.disks_of(control.me)
        listed = {location.disk for location in self._node.node_file.disks}
        for disk in before:
            if disk.disk not in listed:  # An interrupted replacement registered it.
                self._disks.missing.setdefault(disk.disk, MissingDisk("node.json does not list it", now))
        request = control.next_request()
        planned = record_presence(
            control.views, node=control.me, missing=self._disks.missing, returned=self._returned, now=now,
            is_urgent=bool(self._disks.missing) and control.is_endangered(), request=request,
        )  # fmt: skip
        if planned is None:
            return
        try:
            await control.transact(
                planned.compares, planned.puts, request=request, deadline=now + OPERATION_SECONDS
            )
        except BlockStoreError as error:
            log.info("disk_state_update_failed why=%s", error)
            return
        self._returned.clear()
        for old in before:
            new, name = control.views.disk(old.disk), f"Disk {old.disk} of node {old.node}"
            if new is None:
                continue
            if new.missing and not old.missing:
                control.event("disk-missing", f"{name} is missing: {new.missing}.")
            if new.missing and new.state == LOST != old.state:
                control.event("disk-lost", f"{name} is treated as lost. Its data needs repair.")
            if old.missing and not new.missing and new.state != LOST:  # The leader reports a lost one.
                control.event("disk-found", f"{name} is back.")
