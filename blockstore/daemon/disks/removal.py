"""Removing a disk from a running daemon: draining a usable disk, or giving up a missing one.

A drain only marks the disk's record, and the volumes' owners move the fragments. It therefore resumes after
any crash. It ends when the disk is empty. A failing disk may be unable to delete, so its drain ends when
nothing is left to move and no volume depends on it. The last steps are the same in all cases:

1. node.json marks the disk as `removing`. After a crash, the disk is opened as before.
2. The disk is taken out of service, in the same step as the check that it is empty.
3. The control plane deletes the record. After a crash, the mark tells this disk from one that is being added.
4. The node erases its own files if the disk is empty, and closes it. A disk with data is left untouched.
5. node.json drops the disk.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Protocol

import trio

from blockstore.codec.files.control_record import DiskRecord, Transaction
from blockstore.codec.wire.disk_messages import DiskDependents, DiskRemoval, FetchDiskDependents, RemoveDisk
from blockstore.codec.wire.general_messages import check_response
from blockstore.config import OPERATION_SECONDS
from blockstore.control.health.disk_loss import DiskLoss, assess_disk_loss, check_no_loss, describe_volumes
from blockstore.control.transactions.disk_removal import (
    check_drain_fits,
    check_not_last,
    delete_disk,
    has_open_journal,
    mark_removing,
)
from blockstore.daemon.disks.disk_set import OpenDisk, describe_error
from blockstore.daemon.disks.replacement import erase_disk
from blockstore.daemon.node import StorageNode
from blockstore.daemon.reports import locate_disks
from blockstore.daemon.setup.node_directory import DiskLocation, NodeFile
from blockstore.errors import BlockStoreError, Busy, InvalidRequest, NotFound, TransactionConflict, of_path
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.placement.fit import count_live_bytes
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import IncomingCall
from blockstore.runtime.loop.slices import for_each_slice, run_sliced

log = logging.getLogger("blockstore.daemon")

REMOVAL_CALLS_MAX = 8
DRAIN_CHECK_SECONDS = 0.5
FAILING_DRAIN_SECONDS = 5.0
"""The time that owners get to notice the drain of a failing disk, and the interval between queries."""


class DiskDirectories(Protocol):
    """The files of a node that a removal changes. `NodeDirectory` implements this."""

    def write(self, node_file: NodeFile) -> None: ...

    def disk_path(self, location: DiskLocation) -> str: ...

    def remove_leftovers(self, location: DiskLocation) -> None: ...


class RemoveDiskService:
    def __init__(self, node: StorageNode, directories: DiskDirectories) -> None:
        self._node, self._directories = node, directories
        self._control, self._disks, self._clock = node.control, node.disk_set, node.backend.clock
        self._send, self._calls = trio.open_memory_channel[IncomingCall](REMOVAL_CALLS_MAX)
        self._query_at: dict[DiskId, float] = {}

    def take(self, call: IncomingCall) -> None:
        """Queue a RemoveDisk call, or fail it with Busy if too many are waiting."""
        try:
            self._send.send_nowait(call)
        except trio.WouldBlock:
            call.fail(Busy("another disk is being removed"))

    async def run(self) -> None:
        """Serve calls and finish drains once the node has started, until canceled."""
        await self._control.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._finish_drains)
            async for call in self._calls:
                assert isinstance(call.message, RemoveDisk)
                try:
                    async with self._node.disk_lock:
                        call.respond(await self._serve(call.message, call))
                except TransactionConflict:
                    call.fail(Busy("the cluster's disks have just changed"))
                except BlockStoreError as error:
                    call.fail(error)

    # --- requests

    async def _serve(self, message: RemoveDisk, call: IncomingCall) -> DiskRemoval:
        """Carry out a request and return the disk's state afterwards."""
        if message.action not in ("find", "plan", "remove", "keep"):
            raise InvalidRequest(f"{message.action!r} is not a valid action for a disk.")
        if self._clock.now() >= call.deadline:  # The caller has reported a failure.
            raise Busy("another disk was being changed")
        await self._control.catch_up(call.deadline)
        disk = self._resolve(message)
        location, record = self._location(disk), self._control.views.disk(disk)
        loss = DiskLoss()
        if record is None:
            if message.action == "keep":
                raise NotFound(f"disk {disk}, because it has been removed", "disk", str(disk))
            if message.action == "remove" and location is not None:
                await self._release(disk)
        elif message.action == "keep":
            await self._mark(record, str(call.peer), is_removing=False)
        elif message.action == "plan":
            loss = await self._plan(record)
        elif message.action == "remove":
            loss = await self._remove(record, str(call.peer), accept_loss=message.accept_loss)
        return self._describe(disk, location, loss)

    def _resolve(self, message: RemoveDisk) -> DiskId:
        """Return the ID of the requested disk, which is one of this node's or has been removed."""
        views, me = self._control.views, self._control.me
        if message.disk:
            if views.node_of_disk(message.disk) in (me, 0) and 0 < message.disk < views.next_id("disk"):
                return message.disk
            where = f"on node {me}" if views.disk(message.disk) else "in this cluster"
            raise NotFound(f"disk {message.disk} {where}", "disk", str(message.disk))
        for location in self._node.node_file.disks:
            if self._directories.disk_path(location) == os.path.normpath(message.directory):
                return location.disk
        paths = ", ".join(map(self._directories.disk_path, self._node.node_file.disks))
        raise NotFound(
            f"disk in {message.directory} on node {me}, whose disks are {paths}", "disk", message.directory
        )

    def _location(self, disk: DiskId) -> DiskLocation | None:
        return next((location for location in self._node.node_file.disks if location.disk == disk), None)

    def _describe(self, disk: DiskId, location: DiskLocation | None, loss: DiskLoss) -> DiskRemoval:
        views, store, listed = self._control.views, self._disks.stores.get(disk), self._location(disk)
        record = views.disk(disk)
        if record is None and listed is None:
            state = "removed"
        elif record is None and listed is not None and listed.removing:
            state = "removing"
        elif store is None:
            state = "missing"
        else:
            state = "removing" if record is not None and record.is_removing else "active"
        return DiskRemoval(
            self._control.me,
            disk,
            "" if location is None else self._directories.disk_path(location),
            state,
            0 if store is None else store.inventory.used_bytes,
            describe_volumes(views, loss.losing),
            describe_volumes(views, loss.unknown),
        )

    async def _plan(self, record: DiskRecord) -> DiskLoss:
        """Raise the error that would prevent the removal, and return what giving up the disk would lose."""
        store = self._disks.stores.get(record.disk)
        if store is not None and not record.is_removing:
            await self._check_drain(record, store)
        return await self._assess(record.disk) if store is None or store.suspect else DiskLoss()

    async def _remove(self, record: DiskRecord, by: str, *, accept_loss: bool) -> DiskLoss:
        """Start draining a usable disk. Give up a missing one, or a failing one whose drain is stuck."""
        store = self._disks.stores.get(record.disk)
        if store is None or (store.suspect and record.is_removing and accept_loss):
            deletion = self._deletion(record.disk)  # It conflicts if a disk changes during the assessment.
            loss = await self._assess(record.disk)
            if not accept_loss:
                check_no_loss(self._control.views, record.disk, loss)
            await self._delete(record.disk, deletion, f"was given up by {by}")
            return loss
        if not record.is_removing:
            await self._mark(record, by, is_removing=True, store=store)
        return DiskLoss()

    async def _mark(
        self, record: DiskRecord, by: str, *, is_removing: bool, store: FragmentStore | None = None
    ) -> None:
        """Start or cancel a drain. If `store` is given, first check that its fragments fit elsewhere."""
        control = self._control
        planned = mark_removing(
            control.views, disk=record, is_removing=is_removing, request=control.next_request()
        )
        if store is not None:
            await self._check_drain(record, store)
        if planned is not None:
            await self._commit(planned)
            self._query_at.pop(record.disk, None)
            change = "started" if is_removing else "canceled"
            text = f"The removal of disk {record.disk} of node {record.node} was {change} by {by}."
            control.event("disk-changed", text)

    async def _check_drain(self, record: DiskRecord, store: FragmentStore) -> None:
        """Raise InvalidRequest if the node needs the disk, or if its live data does not fit elsewhere."""
        control = self._control
        check_not_last(control.views, record, self._disks.missing)
        contents = Counter[tuple[VolumeId, int]]()
        await run_sliced(for_each_slice(list(store.inventory.by_chunk.values()), partial(_count, contents)))
        usages = (await control.fetch_health()).space  # In a large cluster, only the leader hears all owners.
        used, full = control.used_bytes(), control.full_disks()
        live = count_live_bytes(used.items(), usages)
        garbage_bytes = used.get(record.disk, 0) - live.get(record.disk, 0)
        writable = {disk: n_bytes for disk, n_bytes in live.items() if disk not in full}
        check_drain_fits(control.views, record.disk, contents, writable, garbage_bytes)

    async def _assess(self, disk: DiskId) -> DiskLoss:
        """Ask the owners which volumes depend on the disk."""
        control, message = self._control, FetchDiskDependents(disk)
        answers: dict[NodeId, DiskDependents] = {}

        async def ask(node: NodeId) -> None:
            address = control.address_of(node)
            if address is None:
                return
            try:
                channel = self._node.network.channel(address)
                response = await channel.call(message, (), Attempt(self._clock.now()))
                response.payload.release()
                answers[node] = check_response(message, response.message)
            except BlockStoreError as error:
                log.info("disk_dependents_unknown node=%d why=%s", node, error)

        async with trio.open_nursery() as nursery:
            for node in sorted(control.views.owner_counts()):
                nursery.start_soon(ask, node)
        return assess_disk_loss(control.views, locate_disks(control), disk, answers)

    # --- the end of a removal

    async def _finish_drains(self) -> None:
        """Remove each drained disk, and release those whose removal a crash interrupted."""
        control = self._control
        while True:
            revision, views = control.revision, control.views
            pending = {disk.disk for disk in views.disks_of(control.me) if disk.is_removing}
            marked = (location.disk for location in self._node.node_file.disks if location.removing)
            pending.update(disk for disk in marked if views.disk(disk) is None)
            for disk in sorted(pending):
                try:
                    async with self._node.disk_lock:
                        await self._finish_if_drained(disk)
                except BlockStoreError as error:
                    log.info("disk_removal_retry disk=%d why=%s", disk, error)
            if pending:
                await self._clock.sleep_until(self._clock.now() + DRAIN_CHECK_SECONDS)
            else:
                await control.changed(revision, "disk/")

    async def _finish_if_drained(self, disk: DiskId) -> None:
        views, store = self._control.views, self._disks.stores.get(disk)
        record, now = views.disk(disk), self._clock.now()
        if record is None:
            await self._release(disk)
        elif not record.is_removing:
            return
        elif store is not None and not store.suspect:
            await self._mark_location(disk)
            if store.is_empty and not has_open_journal(views, disk):
                await self._delete(disk, self._deletion(disk), "was drained and removed", is_marked=True)
        elif now >= self._query_at.setdefault(disk, now + FAILING_DRAIN_SECONDS):
            del self._query_at[disk]
            deletion = self._deletion(disk)
            if await self._assess(disk) == DiskLoss():
                await self._delete(disk, deletion, "was removed, because no data depends on it")

    def _deletion(self, disk: DiskId) -> Transaction:
        return delete_disk(self._control.views, disk=disk, request=self._control.next_request())

    async def _delete(
        self, disk: DiskId, deletion: Transaction, how: str, *, is_marked: bool = False
    ) -> None:
        """Take the disk out of service, delete its record and release it.

        With `is_marked`, there is no checkpoint before the disk is out of service.
        """
        if not is_marked:
            await self._mark_location(disk)
        if not self._disks.stores.keys() - {disk}:
            raise InvalidRequest(f"Disk {disk} has become the last usable disk of node {self._control.me}.")
        location = self._location(disk)
        opened = self._node.attachment.withdraw(disk) if disk in self._disks.stores else None
        try:
            await self._commit(deletion)
        except BlockStoreError as error:
            if opened is not None and location is not None:  # It is attached again if its record remains.
                self._disks.mark_missing(location, describe_error(error))
                await self._node.attachment.close(opened)
            raise
        self._control.event("disk-removed", f"Disk {disk} of node {self._control.me} {how}.")
        await self._release(disk, opened)

    async def _mark_location(self, disk: DiskId) -> None:
        location = self._location(disk)
        if location is not None and not location.removing:
            await self._write_disks(
                lambda entry: replace(entry, removing=True) if entry == location else entry
            )

    async def _release(self, disk: DiskId, opened: OpenDisk | None = None) -> None:
        """Close a disk that has no record, and drop it from node.json."""
        location = self._location(disk)
        if disk in self._disks.stores:
            opened = self._node.attachment.withdraw(disk)
        if opened is not None and location is not None:
            is_empty = opened.store.is_empty
            erase = partial(erase_disk, opened.io, disk, self._node.node_file.cluster)
            await self._node.attachment.close(opened, erase if is_empty else None)
            if is_empty:
                await self._node.offload(partial(self._directories.remove_leftovers, location))
        await self._node.attachment.forget(disk)
        if location is not None:
            await self._write_disks(lambda entry: None if entry.disk == disk else entry)
            log.warning("disk_removed directory=%s disk=%d", location.directory, disk)

    async def _write_disks(self, change: Callable[[DiskLocation], DiskLocation | None]) -> None:
        """Replace or drop each disk in node.json."""
        node_file = self._node.node_file
        node_file = replace(node_file, disks=tuple(filter(None, map(change, node_file.disks))))
        try:
            await self._node.offload(partial(self._directories.write, node_file))
        except BlockStoreError:
            raise
        except OSError as error:
            raise of_path(error, "node.json") from error
        self._node.node_file = node_file

    async def _commit(self, planned: Transaction) -> None:
        deadline = self._clock.now() + OPERATION_SECONDS
        await self._control.transact(
            planned.compares, planned.puts, planned.deletes, request=planned.request, deadline=deadline
        )


def _count(contents: Counter[tuple[VolumeId, int]], fragments: list[Fragment]) -> None:
    """Add the fragments' lengths to `contents`, by volume and number of fragments per chunk."""
    for fragment in fragments:
        contents[fragment.chunk.volume, fragment.header.k + fragment.header.m] += fragment.durable
