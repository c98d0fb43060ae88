"""The data disks of a running node: those that are open, and those that are missing.

A dead disk, an unmounted one and a directory with another disk's data look alike, and any of them may turn
into the right disk at any moment. A directory is therefore opened only after a read-only probe has found the
expected superblock. Not even a lock file is created before that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from functools import partial

import trio

from blockstore.control.transactions.disk_removal import MissingDisk
from blockstore.daemon.backends import NodeBackend
from blockstore.daemon.setup.node_directory import DiskLocation, NodeFile
from blockstore.errors import BlockStoreError, Corrupt, DiskFailed, NotAStore, NotFound
from blockstore.ids import DiskId, VolumeId
from blockstore.node.disk.clean_close import close_cleanly
from blockstore.node.disk.formatting import is_emptied, read_superblock
from blockstore.node.disk.fragment_store import FragmentStore, OnEvent, open_fragment_store
from blockstore.node.server import highest_epochs
from blockstore.runtime.interfaces import DiskIo

log = logging.getLogger("blockstore.daemon")

UNUSABLE = (NotAStore, NotFound, DiskFailed, Corrupt)
"""The errors that make a disk missing. Others, such as an unknown format, prevent the node from starting."""


def why_not_disk(disk: DiskIo, disk_id: DiskId, cluster: str) -> str:
    """Return why the directory is not the expected disk, or "" if it is. This blocks and writes nothing."""
    try:
        superblock = read_superblock(disk)
    except UNUSABLE as error:
        return describe_error(error)
    if superblock is None:
        return "the disk's files are not there"
    if superblock.cluster != cluster:
        return "it holds a disk of another cluster"
    return "" if superblock.disk == disk_id else f"it holds disk {superblock.disk}"


def is_gone(disk: DiskIo) -> bool:
    """Return True if an open directory was unmounted, moved or deleted. This reads no file."""
    try:
        disk.check_present()
    except DiskFailed:
        return True
    return False


def describe_error(error: BlockStoreError) -> str:
    """Return the error's message as a phrase."""
    return str(error).rstrip(".")


async def probe_disk(backend: NodeBackend, location: DiskLocation, cluster: str) -> str:
    """Return why the disk cannot be opened, or "" if it appears usable."""
    async with backend.inspect_disk(location.directory) as disk:
        if why := await disk.offload(partial(why_not_disk, disk, location.disk, cluster)):
            return why
        try:
            is_empty = await disk.offload(partial(is_emptied, disk, location.disk))
        except UNUSABLE as error:
            return describe_error(error)
        return "its fragment files were deleted" if is_empty else ""


async def may_start_without_disks(node_file: NodeFile, new_backend: Callable[[], NodeBackend]) -> bool:
    """Return True if the node has several disks, and at least one of them is present."""
    if len(node_file.disks) < 2:
        return False
    backend = new_backend()
    return not all([await probe_disk(backend, location, node_file.cluster) for location in node_file.disks])


class OpenDisk:
    """A locked and recovered disk."""

    def __init__(self, io: DiskIo, store: FragmentStore, stack: AsyncExitStack) -> None:
        self.io, self.store, self._stack = io, store, stack

    async def close(self) -> None:
        """Close all files and release the lock. Repeated calls do nothing."""
        await self._stack.aclose()


class DiskSet:
    """Opens and closes a node's disks. The node's services share `stores`, `ios` and `missing`."""

    def __init__(self, backend: NodeBackend, cluster: str, on_event: OnEvent) -> None:
        self.stores: dict[DiskId, FragmentStore] = {}
        """The disks that are in service."""
        self.ios: dict[DiskId, DiskIo] = {}
        self.missing: dict[DiskId, MissingDisk] = {}
        self._backend, self._cluster, self._on_event = backend, cluster, on_event
        self._records_close = False
        self._open: dict[DiskId, OpenDisk] = {}

    async def open_all(self, locations: Iterable[DiskLocation], *, allow_missing: bool) -> None:
        """Open the disks at startup. With `allow_missing`, one usable disk is enough."""
        failure: BlockStoreError | None = None
        for location in locations:
            log.info("disk_opening disk=%d directory=%s", location.disk, location.directory)  # It may hang.
            why = await probe_disk(self._backend, location, self._cluster) if allow_missing else ""
            if not why:
                try:
                    self.put_into_service(await self.open(location))
                    continue
                except UNUSABLE as error:
                    if not allow_missing:
                        raise
                    why, failure = describe_error(error), error
            failure = failure or NotAStore(location.directory, why)
            self.mark_missing(location, why)
        if failure is not None and not self.stores:
            raise failure

    async def open(self, location: DiskLocation) -> OpenDisk:
        """Lock and recover a disk, without putting it into service.

        Its open fragments accept no more appends. The disk may have lost a fence, or the only disk that
        stored the fence may be missing (invariant 2).
        """
        async with AsyncExitStack() as stack:
            io = await stack.enter_async_context(self._backend.open_disk(location.directory))
            store = await stack.enter_async_context(
                open_fragment_store(io, location.disk, self._cluster, self._on_event)
            )
            store.stop_open_fragments()
            opened = self._open[location.disk] = OpenDisk(io, store, stack.pop_all())
        return opened

    async def share_fences(self, store: FragmentStore) -> None:
        """Store the fences that were raised while a disk was away on that disk (invariant 2).

        The caller must put the disk into service before its next checkpoint.
        """
        while True:
            epochs = highest_epochs(self.stores.values())
            lacking = {
                volume: epoch for volume, epoch in epochs.items() if epoch > store.highest_epoch(volume)
            }
            if not lacking:
                break
            await _store_fences(store, lacking)
        own = store.all_highest()
        for other in self.stores.values():
            other.adopt_fences(own)

    def put_into_service(self, opened: OpenDisk) -> None:
        """Let the node's services use an open disk."""
        disk = opened.store.disk_id
        self.stores[disk], self.ios[disk] = opened.store, opened.io
        self.missing.pop(disk, None)

    def withdraw(self, disk: DiskId) -> OpenDisk:
        """Take a disk out of service. It accepts no more writes, and the caller must close it."""
        del self.ios[disk]
        self.stores.pop(disk).retire()
        return self._open[disk]

    def mark_missing(self, location: DiskLocation, why: str) -> None:
        """Record why a disk that is not in service cannot be used."""
        description, earlier = f"{location.directory} ({why})", self.missing.get(location.disk)
        if earlier is None or earlier.description != description:
            log.warning("disk_missing disk=%d directory=%s why=%r", location.disk, location.directory, why)
        since = self._backend.clock.now() if earlier is None else earlier.since
        self.missing[location.disk] = MissingDisk(description, since)

    def expect_clean_close(self) -> None:
        """Make `close_all` record the lengths of open fragments."""
        self._records_close = True

    async def close_all(self) -> None:
        """Close the disks in the reverse order of opening."""
        async with AsyncExitStack() as stack:
            for opened in self._open.values():
                stack.push_async_callback(opened.close)
            if self._records_close:
                async with trio.open_nursery() as nursery:
                    for disk, store in self.stores.items():
                        nursery.start_soon(close_cleanly, store, self.ios[disk])


async def _store_fences(store: FragmentStore, epochs: dict[VolumeId, int]) -> None:
    """Raise the disk's fences and wait until they are durable."""
    outcomes: list[object] = []
    done = trio.Event()

    def on_fenced(outcome: object) -> None:
        outcomes.append(outcome)
        if len(outcomes) == len(epochs):
            done.set()

    for volume, epoch in epochs.items():
        store.fence(volume, epoch, (), on_fenced)
    await done.wait()
    for outcome in outcomes:
        if isinstance(outcome, BlockStoreError):
            raise outcome
