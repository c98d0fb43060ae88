"""Generation counters that detect a node or disk restored from an older copy.

The counters are stored in the `generation` files in `control/` and on each disk (see
`control/generation_driver.py`). Disks are written first, so the counter in `control/` is never ahead of a
working disk. A disk whose file cannot be written gives no evidence from then on. A restored disk stays marked
until all its fragments have been rebuilt (`FragmentInventory.is_copy`).

A missing disk falls behind without being a copy. Before the counter advances without it, a file in `control/`
therefore records the generation that the disk must have when it returns. That file is removed once the disk
has caught up. If it is lost, the disk counts as a copy, which is safe.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from functools import partial

import msgspec
import trio

from blockstore.codec.files.generation_file import DirectoryGeneration, encode_generation
from blockstore.control.generation_driver import ALL_GENERATIONS
from blockstore.daemon.setup.generation_files import (
    absence_name,
    read_absence,
    read_generation,
    write_generation,
)
from blockstore.errors import BlockStoreError, NoSpace, NotFound
from blockstore.ids import DiskId, NodeId
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.runtime.interfaces import DiskIo

log = logging.getLogger("blockstore.daemon")


class _DiskGeneration(msgspec.Struct):
    number: DiskId
    disk: DiskIo
    store: FragmentStore
    generation: DirectoryGeneration
    writing: trio.Lock = msgspec.field(default_factory=trio.Lock)


class NodeGenerations:
    """The generation counters of a running node."""

    def __init__(
        self,
        node: NodeId,
        control: DiskIo,
        *,
        has_moved: bool = False,
        is_copy: bool = False,
        grows: bool = True,
    ) -> None:
        """Create the counters without reading them.

        `has_moved` and `is_copy` come from the operator's start options. `grows` is False for a preliminary
        start, after which the node starts again with all its disks before it serves.
        """
        self.has_moved = has_moved
        self._node, self._control, self._advances = node, control, grows
        self._generation = DirectoryGeneration(is_copy=is_copy)
        self._disks: list[_DiskGeneration] = []
        self._missing: set[DiskId] = set()
        self._absences: dict[DiskId, DirectoryGeneration] = {}
        self._changing = trio.Lock()
        self._disk_rebuilt = trio.Event()

    @property
    def generation(self) -> int:
        """The generation number of the node itself."""
        return self._generation.number

    @property
    def disk_generation(self) -> int:
        """The highest generation number on any of the node's disks, or 0 without disks."""
        return max((entry.generation.number for entry in self._disks), default=0)

    @property
    def is_copy(self) -> bool:
        """Whether the node's generation is marked as restored from a copy."""
        return self._generation.is_copy

    @property
    def disks(self) -> tuple[DiskId, ...] | None:
        """The IDs of the node's disks, or None if this node does not advance generations."""
        return (*(entry.number for entry in self._disks), *self._missing) if self._advances else None

    @property
    def restored_disks(self) -> tuple[DiskId, ...] | None:
        """The IDs of disks restored from a copy, or None if this node does not advance generations."""
        return (
            tuple(entry.number for entry in self._disks if entry.store.inventory.is_copy)
            if self._advances
            else None
        )

    async def read(
        self,
        disks: Mapping[DiskId, DiskIo],
        stores: Mapping[DiskId, FragmentStore],
        missing: Iterable[DiskId] = (),
    ) -> None:
        """Load the counters before the node serves requests.

        Raise `UnknownFormat` or `FileRefused` on failure.
        """
        stored = await self._control.offload(partial(read_generation, self._control, self._node))
        self._generation = DirectoryGeneration(stored.number, stored.is_copy or self._generation.is_copy)
        for number, disk in disks.items():
            generation = await disk.offload(partial(read_generation, disk, number))
            entry = _DiskGeneration(number, disk, stores[number], generation)
            self._disks.append(entry)
            if generation.is_copy:
                self._forget(entry)
        self._missing = set(missing)
        numbers = sorted({*disks, *self._missing})
        for number in numbers if len(numbers) > 1 else ():
            absence = await self._control.offload(partial(read_absence, self._control, number))
            if absence is not None:
                self._absences[number] = absence

    async def add(self, number: DiskId, disk: DiskIo, fragment_store: FragmentStore) -> None:
        """Register a newly formatted disk at the node's current generation."""
        entry = _DiskGeneration(number, disk, fragment_store, DirectoryGeneration())
        self._disks.append(entry)
        await self._write(entry, number=self.generation)

    def detach(self, number: DiskId) -> None:
        """Stop writing to a disk that is taken out of service."""
        self._disks = [entry for entry in self._disks if entry.number != number]
        self._missing.add(number)

    async def reattach(self, number: DiskId, disk: DiskIo, fragment_store: FragmentStore) -> None:
        """Bring a missing disk up to the current generation, and mark it if an older copy has returned."""
        async with self._changing:
            generation = await disk.offload(partial(read_generation, disk, number))
            entry = _DiskGeneration(number, disk, fragment_store, generation)
            if generation.is_copy:
                self._forget(entry)
            await self._mark_if_stale(entry, self.generation)
            await self._write(entry, number=self.generation)
            await self._clear_absence(number)
            self._missing.discard(number)
            self._disks.append(entry)

    async def remove(self, number: DiskId) -> None:
        """Forget a disk that is no longer part of the node."""
        async with self._changing:
            self._missing.discard(number)
            await self._clear_absence(number)

    async def mark_disks_stale(self, below: int) -> None:
        """Mark the disks whose generation is less than `below` as restored from a copy."""
        if below > self.generation:  # `control/` is a copy or was lost, so its files may be outdated.
            is_copy = below == ALL_GENERATIONS
            for number in sorted(self._missing.union(self._absences)):
                await self._write_absence(number, DirectoryGeneration(0 if is_copy else below, is_copy))
        for entry in self._disks:
            await self._mark_if_stale(entry, below)

    async def _mark_if_stale(self, entry: _DiskGeneration, below: int) -> None:
        """Mark the disk if it is older than `below` or, if it was missing, than it was then."""
        absence = self._absences.get(entry.number)
        if absence is not None:
            below = ALL_GENERATIONS if absence.is_copy else absence.number
        is_older = entry.generation.number < below and (
            entry.generation.number > 0 or below == ALL_GENERATIONS
        )
        if is_older and not entry.generation.is_copy:
            await self._write(entry, is_copy=True)
            self._forget(entry)
            entry.store.report_event(
                "disk-put-back",
                "the disk was restored from an older copy, and its missing fragments are being rebuilt",
            )

    async def _write_absence(self, number: DiskId, generation: DirectoryGeneration) -> None:
        """Record the generation that a missing disk must have. A full disk only makes the check stricter."""
        if len(self._disks) + len(self._missing) == 1:  # A start neither reads nor removes such a file.
            self._absences[number] = generation
            return
        control, name = self._control, absence_name(number)
        try:
            await control.offload(partial(control.replace_file, name, encode_generation(number, generation)))
        except NoSpace:
            await control.offload(partial(control.remove, name))
        self._absences[number] = generation

    async def _clear_absence(self, number: DiskId) -> None:
        if number in self._absences:
            await self._control.offload(partial(self._control.remove, absence_name(number)))
            del self._absences[number]

    async def advance(self, at_least: int) -> int:
        """Advance the generation on the disks, then in `control/`. Return it, or 0 if it was not stored."""
        if not self._advances:
            return self.generation
        async with self._changing:
            return await self._advance(at_least)

    async def _advance(self, at_least: int) -> int:
        for number in sorted(self._missing - self._absences.keys()):
            await self._write_absence(number, DirectoryGeneration(self.generation))
        generation = max(at_least, self.generation + 1, self.disk_generation + 1)
        async with trio.open_nursery() as nursery:
            for entry in self._disks:
                nursery.start_soon(partial(self._write, entry, number=generation))
        for number in sorted(self._absences.keys() - self._missing):
            await self._clear_absence(number)
        try:
            await self._control.offload(
                partial(write_generation, self._control, self._node, DirectoryGeneration(generation))
            )
        except NoSpace, NotFound:  # The disk is full and the file did not exist yet.
            return 0
        self._generation = DirectoryGeneration(generation)
        return generation

    async def clear_restore_marks(self) -> None:
        """Clear the mark of each restored disk once it has been rebuilt. Run until cancelled."""
        while True:
            await self._disk_rebuilt.wait()
            self._disk_rebuilt = trio.Event()
            for entry in self._disks:
                if entry.generation.is_copy and not entry.store.inventory.is_copy:
                    await self._write(entry, is_copy=False)

    async def _write(self, entry: _DiskGeneration, *, number: int = 0, is_copy: bool | None = None) -> None:
        """Update the given fields of a disk's file and preserve the others, which may change concurrently."""
        async with entry.writing:
            generation = DirectoryGeneration(
                number or entry.generation.number, entry.generation.is_copy if is_copy is None else is_copy
            )
            try:
                await entry.disk.offload(partial(write_generation, entry.disk, entry.number, generation))
            except BlockStoreError as error:
                log.warning("generation_write_failed disk=%d why=%s", entry.number, error)
            entry.generation = generation

    def _forget(self, entry: _DiskGeneration) -> None:
        """Mark the disk as restored from an older copy, and signal when it is complete again."""
        entry.store.inventory.forget()
        entry.store.on_complete = lambda: self._disk_rebuilt.set()
