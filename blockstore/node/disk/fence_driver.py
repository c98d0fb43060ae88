"""Durable storage for the fences and tombstones of `fence.py`.

Records are appended to preallocated space in the active file, so a full disk can still fence and delete. When
that space is used up, and at every start, the live records are rewritten to the other file with space for as
many again. A write failure is permanent (`failed`): the disk can no longer guarantee its fences and accepts
no writes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from blockstore.codec.files.fence_file import (
    FILE_BYTES,
    HEADER_BYTES,
    NAMES,
    FenceFile,
    FenceKind,
    FenceRecord,
    decode_fence_file,
    encode_header,
    encode_records,
    n_records_in,
    record_offset,
)
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.ids import ChunkId, DiskId, KiB, VolumeId
from blockstore.node.disk.fence import FenceTable
from blockstore.node.disk.slots_driver import FOLDER
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.interfaces import DiskFile, DiskIo, FileWrite

OnDone = Callable[[BlockStoreError | None], None]


ALLOCATION_BYTES = 64 * KiB
"""The minimum allocation, enough for 960 records. A disk needs one per volume, plus recent tombstones."""

SPARE_RECORDS = 64
"""On a full disk, a file with space for this many more records need not grow."""


def format_fences(disk: DiskIo, disk_id: DiskId) -> None:
    """Create both fence files of a new disk. This call blocks."""
    for name in NAMES:
        disk.open(name, FILE_BYTES, ((0, ALLOCATION_BYTES),)).close()
    file = disk.open(NAMES[0])
    file.write((FileWrite(0, (encode_header(disk_id, 1),)),))
    file.close()


def _file_name(generation: int) -> str:
    return NAMES[(generation - 1) % 2]


def _allocate(file: DiskFile, n_records: int) -> int:
    """Allocate space for twice `n_records`, and return the allocated length of the file.

    On a full disk, space for a few more records suffices.
    """
    n_bytes = max(ALLOCATION_BYTES, record_offset(2 * n_records))
    n_bytes = -(-n_bytes // ALLOCATION_BYTES) * ALLOCATION_BYTES
    n_allocated = file.allocated_bytes() // ALLOCATION_BYTES * ALLOCATION_BYTES
    if n_allocated < n_bytes:  # on a full disk, even reallocating existing space fails
        try:
            file.allocate(((0, n_bytes),))
        except NoSpace:
            if n_allocated < record_offset(n_records + SPARE_RECORDS):
                raise
            return n_allocated
    return n_bytes


class FenceStore:
    def __init__(self, disk: DiskIo, disk_id: DiskId, on_error: Callable[[BlockStoreError], None]) -> None:
        self.fences = FenceTable()
        self.failed: BlockStoreError | None = None
        self._disk = disk
        self._disk_id = disk_id
        self._on_error = on_error
        self._file: DiskFile | None = None
        self._generation = 0
        self._n_records = 0
        self._n_records_max = 0
        """The number of records that fit in the file's allocated space."""
        self._n_durable = 0
        self._truncated: set[str] = set()
        """The files that are too short. They are recreated when they are next written."""
        self._waiting: list[tuple[VolumeId, int, Callable[[], None]]] = []
        self._submitted_epochs: dict[VolumeId, int] = {}
        """The highest epoch per volume that `observe_epoch` has written or is writing."""

    def recover(self) -> bool:
        """Load the stored records, and return False if some may be lost. This call blocks."""
        best: FenceFile | None = None
        is_lost = False  # one of the files, possibly the newer, is damaged
        is_blank = False
        for name in NAMES:
            content = read_redundant_file(self._disk, name)
            if content is not None and len(content) < FILE_BYTES:
                self._truncated.add(name)
            decoded = None if content is None else decode_fence_file(content, self._disk_id)
            if decoded is None:
                is_blank = content is not None and content[:HEADER_BYTES] == bytes(HEADER_BYTES)
                is_lost = is_lost or not is_blank
            elif best is None or decoded.generation > best.generation:
                best = decoded
        if best is None:
            return False
        # The second file is blank only until the first start, which writes it before it creates any slot.
        if is_blank and (best.generation > 1 or self._disk.names(FOLDER)):
            is_lost = True
        self.fences.load(best.facts)
        # Skip the lost generation, or its records would be mistaken for those of the next file.
        self._generation = best.generation + (2 if is_lost else 0)
        return not (best.damaged or is_lost or _file_name(best.generation) in self._truncated)

    def rewrite(self) -> None:
        """Write all live records to the other file and make it the active one. This call blocks."""
        generation = self._generation + 1
        live_records = self.fences.live_records()
        name = _file_name(generation)
        if name in self._truncated:
            self._disk.remove(name)
            self._truncated.remove(name)
        file = self._disk.open(name, FILE_BYTES, ())
        try:
            n_bytes = _allocate(file, len(live_records))
        except BlockStoreError:
            file.close()
            raise
        records = encode_records(self._disk_id, generation, 0, len(live_records), live_records)
        file.write((FileWrite(record_offset(0), (records,)),))
        file.write((FileWrite(0, (encode_header(self._disk_id, generation),)),))  # activates the file
        file.trim(((n_bytes, max(n_bytes, FILE_BYTES)),))
        self.close()
        self._file, self._generation = file, generation
        self._n_records_max = n_records_in(n_bytes)
        self._n_records = self._n_durable = len(live_records)
        for record in live_records:
            self.fences.on_durable(record.volume, record.epoch)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def remember(self, new_records: tuple[FenceRecord, ...], on_done: OnDone) -> None:
        """Append records durably, in no particular order relative to other writes."""
        if self.failed is None and self._n_records + len(new_records) > self._n_records_max:
            try:
                self.rewrite()  # stalls for two syncs, once in thousands of records
            except BlockStoreError as error:
                self._fail(error)
        if self.failed is not None:
            on_done(self.failed)
            return
        first, generation = self._n_records, self._generation
        self._n_records += len(new_records)
        records = encode_records(self._disk_id, generation, first, self._n_durable, new_records)
        assert self._file is not None
        self._file.submit(
            (FileWrite(record_offset(first), (records,)),),
            partial(self._on_written, new_records, generation, self._n_records, on_done),
        )

    def _on_written(
        self,
        records: tuple[FenceRecord, ...],
        generation: int,
        n: int,
        on_done: OnDone,
        error: BlockStoreError | None,
    ) -> None:
        """Mark the records durable or record the failure, then recheck the waiting callbacks."""
        if error is not None:
            self._fail(error)
        else:
            if generation == self._generation:
                self._n_durable = max(self._n_durable, n)
            for record in records:
                self.fences.on_durable(record.volume, record.epoch)
        on_done(error)
        waiting, self._waiting = self._waiting, []
        for volume, epoch, callback in waiting:
            self.after(volume, epoch, callback)

    def _fail(self, error: BlockStoreError) -> None:
        """Record and report the first error."""
        if self.failed is None:
            self.failed = error
            self._on_error(error)

    def observe_epoch(self, chunk: ChunkId, epoch: int) -> None:
        """Raise the fence to the epoch of an accepted request.

        A chunk's own epoch is stored in its header. A higher one needs a fence record, for which `after`
        waits.
        """
        volume = chunk.volume
        self.fences.raise_to(volume, epoch)
        if (
            epoch > chunk.epoch
            and epoch > self._submitted_epochs.get(volume, 0)
            and not self.fences.is_durable(volume, epoch)
        ):
            self._submitted_epochs[volume] = epoch
            self.remember((FenceRecord(FenceKind.FENCE, volume, epoch),), lambda _: None)

    def after(self, volume: VolumeId, epoch: int, callback: Callable[[], None]) -> None:
        """Call `callback` once `epoch` is durable or the fence file has failed."""
        if self.failed is not None or self.fences.is_durable(volume, epoch):
            callback()
        else:
            self._waiting.append((volume, epoch, callback))
