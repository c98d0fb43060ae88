"""Durable storage for the fences and tombstones of `fence.py`.

Records are appended to preallocated space in the active file, so a full disk can still fence and delete. When
that space is used up, and at every start, the live records are rewritten to the other file with space for as
many again. A running disk does that in a thread, after the pending appends have finished. New records wait in
memory meanwhile, because a record in the old file would be lost when the new file's header is written.

After a failure (`failed`), the disk cannot guarantee its fences and accepts no writes. That is permanent,
unless the disk only lacked space or file descriptors: `retry` then stores all live records, including those
whose write was refused. A file whose write or sync has failed is never written again (invariant 6). A new
file of the same generation replaces it atomically, so a crash leaves either one, and both have every
acknowledged record.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial

from blockstore.codec.files.fence_file import (
    FILE_BYTES,
    HEADER_BYTES,
    NAMES,
    RECORD_BYTES,
    FenceFile,
    FenceKind,
    FenceRecord,
    decode_fence_file,
    encode_header,
    encode_records,
    find_end_of_generation,
    n_records_in,
    record_offset,
)
from blockstore.errors import BlockStoreError, Busy, NoSpace, disk_gone
from blockstore.ids import ChunkId, DiskId, KiB, VolumeId
from blockstore.node.disk.fence import FenceTable
from blockstore.node.disk.slots_driver import FOLDER
from blockstore.runtime.disk.bad_sectors import read_redundant_file
from blockstore.runtime.interfaces import DiskFile, DiskIo, FileWrite

OnDone = Callable[[BlockStoreError | None], None]
_Append = tuple[tuple[FenceRecord, ...], OnDone]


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


def _is_temporary(error: BlockStoreError | None) -> bool:
    return isinstance(error, NoSpace | Busy)


class FenceStore:
    def __init__(self, disk: DiskIo, disk_id: DiskId, on_error: Callable[[BlockStoreError], None]) -> None:
        self.fences = FenceTable()
        self.failed: BlockStoreError | None = None
        self.was_closed_early = False
        """True if `close` found records that were waiting for a rewrite."""
        self._disk = disk
        self._disk_id = disk_id
        self._on_error = on_error
        self._queue: list[_Append] = []
        """The appends that wait for a rewrite."""
        self._n_appending = 0
        self._is_rewriting = False
        self._is_closed = False
        self._lock = threading.Lock()
        """Held by the thread that rewrites. Until it reports back, only it uses the file and its counters."""
        self._failed_generation: int | None = None
        """The generation of the file that must be replaced, because a write to it has failed."""
        self._file: DiskFile | None = None
        self._generation = 0
        self._n_records = 0
        self._n_records_max = 0
        """The number of records that fit in the file's allocated space."""
        self._n_durable = 0
        self._n_leftovers = 0
        """The records that an interrupted rewrite has left. The next one must overwrite them all."""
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
        contents = {name: read_redundant_file(self._disk, name) for name in NAMES}
        for name, content in contents.items():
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
        upcoming = self._generation + 1
        self._n_leftovers = find_end_of_generation(contents[_file_name(upcoming)] or b"", upcoming)
        return not (best.damaged or is_lost or _file_name(best.generation) in self._truncated)

    def rewrite(self) -> None:
        """Write all live records to the other file and make it the active one. This call blocks."""
        live_records = self.fences.live_records()
        self._write_file(live_records)
        self._mark_durable(live_records)

    def _write_file(self, live_records: list[FenceRecord]) -> None:
        """Durably start a file with these records, and make it the active one. This call blocks."""
        failed_generation = self._failed_generation
        must_replace, generation = failed_generation is not None, failed_generation or self._generation + 1
        name = _file_name(generation)
        header = encode_header(self._disk_id, generation)
        records = encode_records(self._disk_id, generation, 0, len(live_records), live_records)
        # Leftovers of the same generation would verify, and a gap before them would look like damage.
        records = records.ljust(self._n_leftovers * RECORD_BYTES, b"\0")
        if must_replace:
            self._replace_file(name, header + records)
        elif name in self._truncated:
            self._disk.remove(name)
        self._truncated.discard(name)
        file = self._disk.open(name, FILE_BYTES, ())
        try:
            n_bytes = _allocate(file, len(live_records))
            if not must_replace:
                self._failed_generation = generation  # until both writes have succeeded
                file.write((FileWrite(record_offset(0), (records,)),))
                file.write((FileWrite(0, (header,)),))  # activates the file
            file.trim(((n_bytes, max(n_bytes, FILE_BYTES)),))
        except BlockStoreError:
            file.close()
            raise
        self._close_file()
        self._file, self._generation, self._failed_generation = file, generation, None
        self._n_records_max, self._n_leftovers = n_records_in(n_bytes), 0
        self._n_records = self._n_durable = len(live_records)

    def _replace_file(self, name: str, content: bytes) -> None:
        """Atomically put a new file in the place of a failed one. A missing file would count as damage."""
        content = content.ljust(FILE_BYTES, b"\0")
        if len(content) > self._disk.free_bytes():  # Each attempt would briefly fill the disk.
            raise NoSpace(self._disk.path)
        self._disk.replace_file(name, content)

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def close(self) -> None:
        """Wait for the I/O in progress, and close the file. A rewrite that has not begun never will."""
        with self._lock:
            self._is_closed = True
            self._close_file()
        self.was_closed_early |= self._is_rewriting or bool(self._queue)

    def retire(self, error: BlockStoreError) -> None:
        """Refuse all further records permanently."""
        if self.failed is None or _is_temporary(self.failed):
            self.failed = error

    def retry(self) -> None:
        """Try to recover from a lack of space or file descriptors. Call this periodically."""
        if _is_temporary(self.failed) and not (self._is_rewriting or self._n_appending or self._is_closed):
            self._start_rewrite()

    def remember(self, new_records: tuple[FenceRecord, ...], on_done: OnDone) -> None:
        """Store records durably, in no particular order relative to other writes.

        `fences` must already contain them, because a rewrite may take the place of the append.
        """
        self._queue.append((new_records, on_done))
        self._advance()

    def _advance(self) -> None:
        """Append or refuse the queued records, or start the rewrite that they need."""
        if self._is_rewriting or not self._queue:
            return
        if self._is_closed:
            self.retire(disk_gone(self._disk.path, "it is being closed"))
        if (error := self.failed) is not None:
            refused, self._queue = self._queue, []
            for _, on_done in refused:
                on_done(error)
            return
        while self._queue and self._n_records + len(self._queue[0][0]) <= self._n_records_max:
            self._append(*self._queue.pop(0))
        if self._queue and not self._n_appending:
            self._start_rewrite()

    def _append(self, new_records: tuple[FenceRecord, ...], on_done: OnDone) -> None:
        first = self._n_records
        self._n_records += len(new_records)
        self._n_appending += 1
        records = encode_records(self._disk_id, self._generation, first, self._n_durable, new_records)
        assert self._file is not None
        self._file.submit(
            (FileWrite(record_offset(first), (records,)),),
            partial(self._on_appended, new_records, self._generation, self._n_records, on_done),
        )

    def _on_appended(
        self,
        records: tuple[FenceRecord, ...],
        generation: int,
        n: int,
        on_done: OnDone,
        error: BlockStoreError | None,
    ) -> None:
        """Mark the records durable or record the failure, then continue with what waits."""
        self._n_appending -= 1
        if generation != self._generation:
            pass  # A blocking rewrite has followed `close`.
        elif error is None:
            self._n_durable = max(self._n_durable, n)
        else:
            self._failed_generation = generation
        self._complete(records, [on_done], error)

    def _start_rewrite(self) -> None:
        """Write all live records, which include the queued ones, in a thread."""
        live_records = self.fences.live_records()
        callbacks = [on_done for _, on_done in self._queue]
        self._queue, self._is_rewriting = [], True

        def write() -> BlockStoreError | None:
            with self._lock:
                if self._is_closed:
                    return disk_gone(self._disk.path, "it is being closed")
                try:
                    self._write_file(live_records)
                except BlockStoreError as error:
                    return error
                return None

        def on_rewritten(error: BlockStoreError | None) -> None:
            self._is_rewriting = False
            if error is None and _is_temporary(self.failed):
                self.failed = None
            elif error is not None and self._is_closed:
                self.retire(error)  # This is not reported as a failure of the disk.
            self._complete(live_records, callbacks, error)

        self._disk.submit_metadata_job(lambda: partial(on_rewritten, write()))

    def _complete(
        self, records: Sequence[FenceRecord], callbacks: list[OnDone], error: BlockStoreError | None
    ) -> None:
        """Report the outcome of a write, continue with the queue, and recheck the waiting callbacks."""
        if error is None:
            self._mark_durable(records)
        else:
            self._fail(error)
        for on_done in callbacks:
            on_done(error)
        self._advance()
        waiting, self._waiting = self._waiting, []
        for volume, epoch, callback in waiting:
            self.after(volume, epoch, callback)

    def _mark_durable(self, records: Sequence[FenceRecord]) -> None:
        for record in records:
            self.fences.on_durable(record.volume, record.epoch)

    def _fail(self, error: BlockStoreError) -> None:
        """Record and report the first error, and a permanent one that follows a temporary one."""
        if self.failed is None or (_is_temporary(self.failed) and not _is_temporary(error)):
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
