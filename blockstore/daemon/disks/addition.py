"""Adding a disk to a running daemon.

The control plane registers the disk last, once it is in service. Clients are therefore never sent to a
missing disk, and a crash never leaves such a disk in a placement group. Repeating the request resumes from
the last completed step:

- After an ID was allocated, that ID stays unused.
- After the disk was formatted, it is empty and unregistered, and is formatted again.
- After node.json lists it, the disk is in service but receives no data until it is registered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

import trio

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.files.fence_file import NAMES as FENCE_NAMES
from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.codec.messages import AddDisk, CheckDisk, DiskAdded, DiskWarnings
from blockstore.config import HEARTBEAT_SECONDS, OPERATION_SECONDS
from blockstore.control.capacities import update_capacities
from blockstore.control.transactions.decommission import register_disk, reserve_disk
from blockstore.daemon.node import StorageNode
from blockstore.daemon.setup.disk_identity import (
    CHECK_BEFORE_WIPING,
    describe_membership,
    identify_disk,
    read_valid_superblock,
)
from blockstore.daemon.setup.node_directory import DiskLocation, NodeDirectory, list_names
from blockstore.daemon.setup.shared_file_systems import describe_shared_file_systems, name_disk
from blockstore.errors import BlockStoreError, Busy, InvalidRequest, TransactionConflict, of_path
from blockstore.ids import DiskId, RequestId
from blockstore.node.disk.formatting import format_disk, read_superblock
from blockstore.placement.policy import describe_class, normalize_class
from blockstore.runtime.interfaces import DiskIo, IncomingCall
from blockstore.runtime.machine.file_systems import warn_if_unreliable

log = logging.getLogger("blockstore.daemon")

CALLS_MAX = 4
"""The limit on queued requests. Operators add disks one at a time."""

_FORMAT_FILES = {"lock", SUPERBLOCK_NAME, *FENCE_NAMES}


class AddDiskService:
    def __init__(self, node: StorageNode, directory: NodeDirectory) -> None:
        self._node, self._directory = node, directory
        self._send, self._calls = trio.open_memory_channel[IncomingCall](CALLS_MAX)

    def take(self, call: IncomingCall) -> None:
        """Queue an AddDisk or CheckDisk call, or fail it with Busy if another disk is being added."""
        try:
            self._send.send_nowait(call)
        except trio.WouldBlock:
            call.fail(Busy("another disk is being added"))

    async def run(self) -> None:
        """Serve the queued calls one at a time once the node has started."""
        await self._node.control.started()
        async for call in self._calls:
            assert isinstance(call.message, AddDisk | CheckDisk)
            path = Path(call.message.directory)
            try:
                async with self._node.disk_lock:
                    if isinstance(call.message, AddDisk):
                        call.respond(await self._add(path, call.message.disk_class))
                    else:
                        call.respond(await self._check(path))
            except BlockStoreError as error:
                call.fail(error)
            except OSError as error:
                call.fail(of_path(error, call.message.directory))

    async def _check(self, path: Path) -> DiskWarnings:
        """Return the warnings about a new disk at `path`. There are none if it is a disk already."""
        if await trio.to_thread.run_sync(self._find, path) is not None:
            return DiskWarnings(())
        disks, cluster = self._node.control.views.disks(), self._node.node_file.name
        registered_disks = [(name_disk(disk.disk, disk.node, cluster), disk.file_system) for disk in disks]
        describe = partial(describe_shared_file_systems, [path], self._directory.path, registered_disks)
        return DiskWarnings(tuple(await trio.to_thread.run_sync(describe)))

    async def _add(self, path: Path, class_name: str) -> DiskAdded:
        """Prepare, attach and register the disk at `path`, skipping steps that are already done."""
        node = self._node
        disk_class = normalize_class(class_name)
        location = await trio.to_thread.run_sync(self._find, path) or await self._prepare_disk(path)
        if location.disk not in node.disks:
            await node.attachment.attach(location)
        capacity = node.disks[location.disk].stats().capacity_bytes
        me = node.node_file.node
        existing = node.control.views.disk(location.disk)
        if existing is not None and class_name and existing.disk_class != disk_class:
            raise InvalidRequest(
                f"{path} is already disk {location.disk}, a disk {describe_class(existing.disk_class)}. To "
                f"change that, run `blockstore node set-class {location.disk} {class_name}`."
            )
        if existing is None:
            await self._commit(
                lambda request: register_disk(
                    node.control.views,
                    node=me,
                    disk=location.disk,
                    capacity=capacity,
                    request=request,
                    disk_class=disk_class,
                )
            )
            node.control.event("disk-added", f"{path} was added to node {me} as disk {location.disk}.")
        await self._commit(
            lambda request: update_capacities(
                node.control.views, node=me, capacities=node.disk_spaces(), request=request
            )
        )
        record = node.control.views.disk(location.disk)
        return DiskAdded(me, location.disk, capacity if record is None else record.capacity)

    def _find(self, path: Path) -> DiskLocation | None:
        """Return the node's disk at `path`, or None if a new disk can be created there. This blocks."""
        if "\0" in str(path) or not path.is_absolute() or not path.is_dir():
            raise InvalidRequest(
                f"The directory {path} does not exist on node {self._node.node_file.node}. Mount the disk "
                "there first."
            )
        real = path.resolve()
        for location in self._node.node_file.disks:
            disk_path = (self._directory.path / location.directory).resolve()
            if disk_path == real:
                return location
            if real.is_relative_to(disk_path):
                raise InvalidRequest(
                    f"{path} is inside the directory of disk {location.disk}. Choose a different directory."
                )
        if unrelated := list_names(path) - _FORMAT_FILES:
            if SUPERBLOCK_NAME in list_names(path):
                trio.from_thread.run(self._refuse_used_disk, path)
            raise InvalidRequest(f"A new disk must be empty, but {path} contains {min(unrelated)!r}.")
        return None

    async def _refuse_used_disk(self, path: Path) -> NoReturn:
        """Raise an InvalidRequest that identifies the disk in `path`."""
        node = self._node
        superblock = await trio.to_thread.run_sync(read_valid_superblock, path)
        if superblock is not None and superblock.cluster == node.node_file.cluster:
            # An outdated replica could report a member as removed, and the operator would wipe it.
            await node.control.catch_up(node.backend.clock.now() + OPERATION_SECONDS)
            raise InvalidRequest(describe_membership(path, superblock, node.control.views))
        disk = await trio.to_thread.run_sync(identify_disk, path, self._directory.path)
        raise InvalidRequest(
            f"Cannot add {path} to the cluster with ID {node.node_file.cluster}: it holds "
            f"{disk or 'other files'}. {CHECK_BEFORE_WIPING}"
        )

    async def _prepare_disk(self, path: Path) -> DiskLocation:
        """Allocate a disk ID, format the disk and record it in node.json."""
        node, ids = self._node, list[DiskId]()

        def reserve(request: RequestId) -> Transaction:
            planned, new = reserve_disk(node.control.views, node=node.node_file.node, request=request)
            ids.append(new)
            return planned

        async with node.backend.open_disk(str(path)) as disk:
            superblock = await disk.offload(partial(read_superblock, disk))
            if superblock is not None and (
                superblock.cluster != node.node_file.cluster or node.control.views.disk(superblock.disk)
            ):
                await self._refuse_used_disk(path)
            await self._commit(reserve)
            await disk.offload(partial(_format, disk, ids[-1], node.node_file.cluster))
        location = DiskLocation(ids[-1], str(path))
        node_file = replace(node.node_file, disks=(*node.node_file.disks, location))
        await trio.to_thread.run_sync(self._directory.write, node_file)
        node.node_file = node_file
        warn_if_unreliable([path])
        log.warning("disk_added directory=%s disk=%d", path, location.disk)
        return location

    async def _commit(self, plan: Callable[[RequestId], Transaction | None]) -> None:
        """Commit the transaction that `plan` builds, if any, rebuilding it after each conflict."""
        control = self._node.control
        deadline = self._node.backend.clock.now() + OPERATION_SECONDS
        while True:
            request, revision = control.next_request(), control.revision
            planned = plan(request)
            if planned is None:
                return
            try:
                await control.transact(
                    planned.compares, planned.puts, planned.deletes, request=request, deadline=deadline
                )
                return
            except TransactionConflict:
                with trio.move_on_after(HEARTBEAT_SECONDS):
                    await control.changed(revision)


def _format(disk: DiskIo, disk_id: DiskId, cluster: str) -> None:
    """Remove any old superblock and fence files from the disk and format it."""
    for name in (SUPERBLOCK_NAME, *FENCE_NAMES):
        if name in disk.names():
            disk.remove(name)
    format_disk(disk, disk_id, cluster)
