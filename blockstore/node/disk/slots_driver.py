"""Creating, opening and removing the slot files of a disk according to `slots.py`.

The last `reserve_bytes` of the file system are available only to `vital` fragments, which are needed to free
space because a delete is a journal record. A quarter of the reserve is closed to them too, since the control
plane's log may share the disk. If other programs take the entire reserve, vital fragments use the reserved
slots (`reserved_slots.py`). These are replenished first when space becomes available.

A file system that compresses gets no preallocations except theirs. The space that open fragments may still
write is then subtracted from its free space instead.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import NamedTuple

from blockstore.codec.files.fragment_file import (
    LOG_START,
    SLOT_MAX,
    FragmentHeader,
    SlotState,
    encode_header,
    file_bytes,
)
from blockstore.codec.files.superblock import NAME as SUPERBLOCK_NAME
from blockstore.config import CHUNK_BYTES_MAX, RESERVE_CHUNK_BYTES
from blockstore.errors import BlockStoreError, Busy, DiskFailed, NoSpace, NotFound
from blockstore.ids import DiskId
from blockstore.node.disk.allocation import (
    FIRST_BYTES,
    INITIAL_RANGES,
    LARGE_STEP_BYTES,
    LOG_STEP_BYTES,
    unused_ranges_when_free,
)
from blockstore.node.disk.fragment import Fragment
from blockstore.node.disk.reserved_slots import (
    N_RESERVED,
    RESERVED_RANGES,
    RESERVED_SLOT_BYTES,
    ReservedSlots,
    has_original_reservation,
)
from blockstore.node.disk.slots import SPARES, SlotPool, UnwipedSlots, slot_bytes_for
from blockstore.runtime.interfaces import DiskFile, DiskIo, FileWrite, Range

log = logging.getLogger("blockstore.node")

FOLDER = "fragments"
FILES_OPEN_MAX = 512
"""The limit on open files per disk. An embedded store has a lower one, `DiskIo.n_files_max`.

Each file uses one descriptor, or two after a large write or a scrub.
"""

OnSlot = Callable[[FragmentHeader | BlockStoreError], None]


def file_name(slot: int) -> str:
    """Return the path of a slot's file, relative to the disk."""
    return f"{FOLDER}/{slot:08d}"


def slot_number(name: str) -> int | None:
    """Return the number of the slot whose file has this name within `FOLDER`, or None for any other name."""
    is_slot = name.isdecimal() and int(name) <= SLOT_MAX and file_name(int(name)) == f"{FOLDER}/{name}"
    return int(name) if is_slot else None


def list_slots(disk: DiskIo) -> list[int]:
    """Return the numbers of the disk's slot files in ascending order. This call blocks."""
    return sorted(slot for slot in map(slot_number, disk.names(FOLDER)) if slot is not None)


class _SlotRequest(NamedTuple):
    on_slot: OnSlot
    vital: bool
    capacity: int


class SlotFiles:
    def __init__(self, disk: DiskIo, disk_id: DiskId, on_error: Callable[[BlockStoreError], None]) -> None:
        self.unsealed: list[Collection[Fragment]] = []
        """Live views of the open fragments and the unfinished rebuilds."""
        self.slots = SlotPool()
        self.reserved = ReservedSlots()
        self._disk = disk
        self._disk_id = disk_id
        self._on_error = on_error
        self.reserve_bytes = 0
        self.last_inherited = 0
        """The highest number of a slot from before this start."""
        self.releasing_bytes = 0
        """The space of deleted fragments that the file system has yet to free."""
        self._growing_bytes = 0
        self._is_creating_reserved = False
        self._waiting: dict[int, deque[_SlotRequest]] = {}
        self._n_removing = self._n_requests = 0
        self.unwiped = UnwipedSlots()
        self._files: OrderedDict[int, DiskFile] = OrderedDict()
        self._closed = False
        self.is_gone = False

    def start(self) -> None:
        """Begin preallocating full-size slots and the reserved slots."""
        self._create_slot(CHUNK_BYTES_MAX)
        self.replenish_reserve()

    def close(self) -> None:
        """Wait for pending I/O and close all files. No file is opened or created afterwards."""
        self._closed = True
        for file in self._files.values():
            file.close()
        self._files.clear()
        self.unwiped.fail_waiters(DiskFailed(self._disk.path, "it is being closed"))

    def file(self, slot: int) -> DiskFile:
        """Return the slot's open file from an LRU cache."""
        files = self._files
        file = files.get(slot)
        if file is not None:
            files.move_to_end(slot)
            return file
        if self._closed:
            raise DiskFailed(self._disk.path, "it is being closed")
        try:
            file = self._disk.open(file_name(slot))
        except Busy:  # out of file descriptors: close some files
            if not self._close_half():
                raise
            file = self._disk.open(file_name(slot))
        files[slot] = file
        n_max = min(FILES_OPEN_MAX, self._disk.n_files_max)
        while len(files) > n_max:  # the limit drops when another disk is opened
            _, oldest = files.popitem(last=False)
            oldest.close()
        return file

    def find_open(self, slot: int) -> DiskFile | None:
        """Return the slot's file if it is open, without changing anything."""
        return self._files.get(slot)

    def _close_half(self) -> bool:
        """Close the least recently used half of the files, and return False if none were open."""
        n = (len(self._files) + 1) // 2
        for _ in range(n):
            _, oldest = self._files.popitem(last=False)
            oldest.close()
        return n > 0

    def path(self, slot: int) -> str:
        """Return the path of the slot's file, for use outside the node."""
        return f"{self._disk.path}/{file_name(slot)}"

    def is_disk_present(self) -> bool:
        """Return False if the disk's directory was renamed or unmounted."""
        try:
            return self._disk.read_file(SUPERBLOCK_NAME) is not None
        except BlockStoreError:
            return False

    def drop(self, slot: int) -> None:
        """Close the slot's file, for example because an I/O error has made the handle unusable."""
        file = self._files.pop(slot, None)
        if file is not None:
            file.close()

    def close_if_deleted(self, slot: int) -> bool:
        """Close the slot's file if it is open and was unlinked, and return True if so."""
        file = self._files.get(slot)
        if file is None or not file.is_deleted:
            return False
        self.drop(slot)
        return True

    def free_bytes(self) -> int:
        """Return the free bytes, or 0 if the disk is gone, which is reported once."""
        try:
            n_bytes = self._disk.free_bytes()
        except DiskFailed as error:
            if not self.is_gone:
                self.is_gone = True
                self._on_error(error)
            return 0
        if self._disk.compresses:
            return max(0, n_bytes - sum(map(self.count_promised_bytes, chain(*self.unsealed))))
        return n_bytes

    def is_preallocated(self, slot: int) -> bool:
        return not self._disk.compresses or self.reserved.is_in_use(slot)

    def count_promised_bytes(self, fragment: Fragment) -> int:
        """Return the space that a fragment was granted, but that the file system still counts as free."""
        if fragment.sealed or self.is_preallocated(fragment.slot):
            return 0
        return max(0, fragment.allocation.data - fragment.durable)

    @property
    def is_full(self) -> bool:
        """True if only vital chunks should be opened here, because a first allocation step might fail."""
        return self._available_bytes(False) < LARGE_STEP_BYTES and not self.is_gone

    @property
    def has_room_to_rebuild(self) -> bool:
        """True if a fragment of any size fits without making the disk full."""
        return self._available_bytes(False) >= file_bytes(CHUNK_BYTES_MAX) + LARGE_STEP_BYTES

    def measure(self) -> tuple[int, int, int]:
        """Return the free bytes, those until the disk is full, and the further ones for vital fragments."""
        total = self.free_bytes()
        if self._disk.is_out_of_space:
            return total, -LARGE_STEP_BYTES, 0
        reserve = self._reserve_for(False) + LARGE_STEP_BYTES
        free = total - self.slots.creating_bytes - self._growing_bytes - reserve
        return total, free, reserve - self._reserve_for(True)

    def is_almost_full(self, n_appended: int) -> bool:
        """Return True if the disk is not full, but has no room for the append and a large step after it."""
        return 0 <= self._available_bytes(False) - LARGE_STEP_BYTES < n_appended + 2 * LOG_STEP_BYTES

    def begin_growing(self, n_bytes: int, vital: bool) -> bool:
        """Reserve `n_bytes` for a fragment until `end_growing`, or return False if there is no space."""
        if n_bytes > self._available_bytes(vital):
            return False
        self._growing_bytes += n_bytes
        return True

    def end_growing(self, n_bytes: int) -> None:
        """Release the bytes that were set aside for growing a file."""
        self._growing_bytes -= n_bytes

    def take(self, capacity: int, vital: bool, on_slot: OnSlot) -> None:
        """Pass the header of a free slot, `NoSpace` or `DiskFailed` to `on_slot`, immediately or later."""
        self._n_requests += 1
        size = slot_bytes_for(capacity)
        is_short = vital and (self._disk.is_out_of_space or self._available_bytes(True) < RESERVED_SLOT_BYTES)
        if is_short and (reserved := self._take_reserved(capacity)) is not None:
            on_slot(reserved)
            return
        free = self._take_free(size)
        if free is not None:
            on_slot(free)
        else:
            self._waiting.setdefault(size, deque()).append(_SlotRequest(on_slot, vital, capacity))
        self._create_slot(size)

    def _take_reserved(self, capacity: int) -> FragmentHeader | None:
        """Take a reserved slot whose file still exists, or return None."""
        return self._first_existing(lambda: self.reserved.take(capacity))

    def _take_free(self, size: int) -> FragmentHeader | None:
        """Take a free slot whose file still exists, or return None."""
        return self._first_existing(lambda: self.slots.take(size))

    def _first_existing(self, take: Callable[[], FragmentHeader | None]) -> FragmentHeader | None:
        """Return the first slot from `take` whose file still exists.

        Data written to a file that was deleted externally would be lost when this process exits.
        """
        while (free := take()) is not None:
            try:
                exists = not self.file(free.slot).is_deleted
            except NotFound:
                exists = False
            except BlockStoreError:
                exists = True  # the writer will encounter the same error
            if exists:
                return free
            log.warning("free_slot_lost disk=%d slot=%d", self._disk_id, free.slot)
            self.drop(free.slot)
            self.reserved.forget(free.slot)
        return None

    def free(self, header: FragmentHeader) -> None:
        """Hand a durably freed slot to a waiter, return it to its pool, or remove it."""
        if self.reserved.is_in_use(header.slot):  # it was never written
            self.reserved.put(header)
            return
        waiting = self._waiting.get(header.slot_bytes)
        if waiting:
            waiting.popleft().on_slot(header)
            return
        unneeded = self.slots.put(header)
        if unneeded is not None:
            self._remove(unneeded)

    def discard(self, header: FragmentHeader) -> None:
        """Remove a slot whose file is damaged."""
        self._remove(header)

    def remove_unwritable(self, slot: int, on_done: Callable[[BlockStoreError | None], None]) -> None:
        """Remove a slot that cannot get a free header, and report when that is durable."""

        def on_removed(error: BlockStoreError | None) -> None:
            self._on_removed(slot, partial(on_done, error), error)

        self.drop(slot)
        self.reserved.forget(slot)
        self._n_removing += 1
        self.unwiped.add(slot)
        self._disk.submit_remove(file_name(slot), on_removed)

    # --- reserved slots

    def replenish_reserve(self) -> None:
        """Create the missing reserved slots one at a time, with priority over other uses of free space."""
        if (
            self._closed
            or self._is_creating_reserved
            or not self.reserved.n_missing
            or self._disk.is_out_of_space
        ):
            return
        if self.free_bytes() < RESERVED_SLOT_BYTES + self._growing_bytes:
            return
        self._is_creating_reserved = True
        slot = self.slots.number()
        self._create_file(slot, RESERVE_CHUNK_BYTES, RESERVED_RANGES, partial(self._on_reserved_file, slot))

    def _create_file(
        self,
        slot: int,
        slot_bytes: int,
        ranges: Sequence[Range],
        on_file: Callable[[DiskFile | BlockStoreError], None],
    ) -> None:
        """Start creating a slot's file with these ranges allocated."""
        length = ranges[-1][1] if self._disk.has_short_slots else file_bytes(slot_bytes)
        is_sparse = self._disk.compresses and ranges != RESERVED_RANGES
        self._disk.submit_open(file_name(slot), length, on_file, () if is_sparse else ranges)

    def _on_reserved_file(self, slot: int, outcome: DiskFile | BlockStoreError) -> None:
        """Write a free header to a newly created reserved slot file."""
        if isinstance(outcome, BlockStoreError):
            self._is_creating_reserved = False
            if not isinstance(outcome, (NoSpace, Busy)):
                self._on_error(outcome)
            return
        if self._closed:
            outcome.close()  # the next start finds an unused slot
            return
        header = FragmentHeader(SlotState.FREE, 1, self._disk_id, slot, 0, RESERVE_CHUNK_BYTES)

        def on_made(error: BlockStoreError | None) -> None:
            """Add the slot to the reserve and continue replenishing it, or handle the error."""
            outcome.close()
            self._is_creating_reserved = False
            if error is None:
                self.reserved.put(header)
                self.replenish_reserve()
            elif not isinstance(error, NoSpace):
                self._on_error(error)

        outcome.submit((FileWrite(0, (encode_header(header),)),), on_made)

    def recover_reserved(self, header: FragmentHeader) -> bool:
        """Add a recovered free slot to the reserve if it qualifies, and return True if so.

        This call blocks.
        """
        if header.slot_bytes != RESERVE_CHUNK_BYTES:
            return False
        file = self._disk.open(file_name(header.slot))
        try:
            allocated_bytes = file.allocated_bytes()
            if self.reserved.should_reserve(header.slot_bytes) and allocated_bytes >= RESERVED_SLOT_BYTES:
                with suppress(NoSpace):
                    if not has_original_reservation(header, allocated_bytes):
                        file.allocate(RESERVED_RANGES)
                    self.reserved.put(header)
                    return True
            if file.allocated_bytes() > 2 * FIRST_BYTES:
                file.trim(unused_ranges_when_free(header.slot_bytes))
            return False
        finally:
            file.close()

    def retains_allocation(self, header: FragmentHeader) -> bool:
        """Return True if a sealed fragment's file must not be trimmed.

        The reserve needs its space, which other programs could otherwise take.
        """
        return self.reserved.is_in_use(header.slot) or self.reserved.should_reserve(header.slot_bytes)

    def free_allocated(self, header: FragmentHeader, file: DiskFile, on_freed: Callable[[], None]) -> None:
        """Release a durably freed slot that still has its fragment's allocation.

        The slot joins the reserve if that is incomplete. Otherwise it is trimmed. It is wiped before it can
        be taken again, because a later wipe would destroy new data, and removed if the wipe fails. A file
        from before this start may be a short or older copy, so it is removed instead unless the disk is full:
        putting the right file back would overwrite the slot's next fragment.
        """

        def remove() -> None:
            self.reserved.forget(header.slot)
            self._remove(header, on_freed)

        def on_wiped(is_reserved: bool, error: BlockStoreError | None) -> None:
            self.reserved.n_allocating -= is_reserved
            if error is not None:
                if isinstance(error, DiskFailed):
                    self._on_error(error)
                remove()
                return
            on_freed()
            self.unwiped.settle(header.slot, None)
            (self.reserved.put if is_reserved else self.free)(header)

        def trim() -> None:
            self.reserved.forget(header.slot)
            file.submit_trim(unused_ranges_when_free(header.slot_bytes), partial(wipe, False))

        def wipe(is_reserved: bool) -> None:
            if self._closed:
                return  # The next start wipes it.
            try:  # The cache may have closed `file`.
                self.file(header.slot).submit_wipe(LOG_START, partial(on_wiped, is_reserved))
            except BlockStoreError as error:
                on_wiped(is_reserved, error)

        def on_room(error: BlockStoreError | None) -> None:
            if error is None:
                wipe(True)
            else:
                self.reserved.n_allocating -= 1
                trim()

        if self.reserved.should_reserve(header.slot_bytes):
            self.reserved.n_allocating += 1
            file.submit_allocate(RESERVED_RANGES, on_room)
        elif header.slot <= self.last_inherited and not self.is_full:
            remove()
        else:
            trim()

    def _create_slot(self, size: int) -> None:
        """Start creating as many slots of this size as the pool needs and space allows."""
        if self._closed:
            return
        waiting = self._waiting.get(size, ())
        refused = False
        # An embedded store that writes only one journal stays small.
        n_spares = 1 if self._disk.has_short_slots and self._n_requests <= 1 else SPARES
        for _ in range(self.slots.begin_creating(size, len(waiting), n_spares)):
            # The available space accounts for the slots being created.
            if self._available_bytes(any(waiter.vital for waiter in waiting)) < 0:
                refused = True
                self.slots.end_creating(size)
                continue
            slot = self.slots.number()
            self._create_file(slot, size, INITIAL_RANGES, partial(self._on_file, slot, size))
        if refused:
            self._on_refused(size, NoSpace(self._disk.path))

    def _available_bytes(self, vital: bool) -> int:
        """Return the bytes available for allocation, which are negative if there are none.

        The space left under a quota is unknown, so only vital fragments may try while allocations are being
        refused.
        """
        if self._disk.is_out_of_space and not vital:
            return -1
        return self.free_bytes() - self.slots.creating_bytes - self._growing_bytes - self._reserve_for(vital)

    def _reserve_for(self, vital: bool) -> int:
        reserve = self.reserve_bytes // 4
        if not vital:  # the reserved slots are part of the reserve
            reserve = max(
                reserve, self.reserve_bytes - (N_RESERVED - self.reserved.n_missing) * RESERVED_SLOT_BYTES
            )
        return reserve

    def _on_file(self, slot: int, size: int, outcome: DiskFile | BlockStoreError) -> None:
        """Write a free header to a newly created slot file, or handle the failure to create it."""
        if isinstance(outcome, BlockStoreError):
            self.slots.end_creating(size)
            if isinstance(outcome, Busy) and self._close_half():
                self._create_slot(size)
            else:
                self._on_refused(size, outcome)
            return
        if self._closed:
            outcome.close()  # the next start finds an unused slot
            return
        # The header is durable before the slot is used, so its size and tenancy survive any crash.
        header = FragmentHeader(SlotState.FREE, 1, self._disk_id, slot, 0, size)
        outcome.submit((FileWrite(0, (encode_header(header),)),), partial(self._on_created, header, outcome))

    def _on_created(self, header: FragmentHeader, file: DiskFile, error: BlockStoreError | None) -> None:
        """Make a new slot available once its header is written, or report the failure."""
        file.close()
        self.slots.end_creating(header.slot_bytes)
        if error is None:
            self.free(header)
        else:
            self._on_refused(header.slot_bytes, error)

    def _on_refused(self, size: int, error: BlockStoreError) -> None:
        """Handle a failure to create a slot.

        Free slots of other sizes are removed to gain space. Failing that, each waiter gets a reserved slot,
        if eligible, or the error.
        """
        if not isinstance(error, NoSpace):
            self._on_error(error)
        waiting = self._waiting.get(size)
        if not waiting:
            return
        if isinstance(error, NoSpace):
            unneeded = self.slots.take_any()
            if unneeded is not None:
                self._remove(unneeded)
            if self._n_removing:
                return  # retried after the removal
        while waiting:
            waiter = waiting.popleft()
            reserved = (
                self._take_reserved(waiter.capacity) if waiter.vital and isinstance(error, NoSpace) else None
            )
            waiter.on_slot(error if reserved is None else reserved)

    def _remove(self, header: FragmentHeader, on_freed: Callable[[], None] = lambda: None) -> None:
        """Start deleting a slot's file."""
        self.drop(header.slot)
        self._n_removing += 1
        self.unwiped.add(header.slot)
        self._disk.submit_remove(file_name(header.slot), partial(self._on_removed, header.slot, on_freed))

    def _on_removed(self, slot: int, on_freed: Callable[[], None], error: BlockStoreError | None) -> None:
        """Retry slot creation for waiting requests after a slot file was deleted."""
        self._n_removing -= 1
        self.unwiped.settle(slot, error)
        on_freed()
        if error is not None:
            self._on_error(error)
        for size, waiting in list(self._waiting.items()):
            if waiting:
                self._create_slot(size)
